"""Python runs this first in all processes that tests start. With STEP_PAUSE_S, the reference loop rests after each step, so
that a test can act while it trains. With TESTS_FORK_SERVER, a script or the reference loop runs as a fork; see
`fork_server.py`. Nothing else is changed: these processes run the libraries that users run."""

import os
import sys

# Only the rank itself rests: the command lines of the processes above it end alike.
if "STEP_PAUSE_S" in os.environ and sys.orig_argv[1:] == ["-m", "p2pcodistill.training.trainer.main"]:
    import time

    from p2pcodistill.training.trainer.loop import Training

    _advance = Training.advance

    def _advance_and_rest(self: Training) -> None:
        _advance(self)
        time.sleep(float(os.environ["STEP_PAUSE_S"]))

    Training.advance = _advance_and_rest  # type: ignore[method-assign]

elif "TESTS_FORK_SERVER" in os.environ and os.environ.get("OMP_NUM_THREADS") == "1":  # as in the server
    _arguments = sys.orig_argv[2:] if sys.orig_argv[1:2] == ["-u"] else sys.orig_argv[1:]
    if _arguments == ["-m", "p2pcodistill.training.trainer.main"] or "".join(_arguments[:1]).endswith(".py"):
        from fork_server import hand_over

        hand_over(_arguments)
