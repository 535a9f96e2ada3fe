"""Python runs this first in all processes that tests start. With STEP_PAUSE_S, the reference loop rests after each step, so
that a test can act while it trains. Nothing else is changed: these processes run the libraries that users run."""

import os
import sys

# Only the rank itself rests: the command lines of the processes above it end alike.
if "STEP_PAUSE_S" in os.environ and sys.orig_argv[1:] == ["-m", "p2pcodistill.trainer.main"]:
    import time

    from p2pcodistill.trainer.loop import Training

    _advance = Training.advance

    def _advance_and_rest(self: Training) -> None:
        _advance(self)
        time.sleep(float(os.environ["STEP_PAUSE_S"]))

    Training.advance = _advance_and_rest  # type: ignore[method-assign]
