"""With STEP_PAUSE_S, the reference loop rests after each step, so that a test can act while it trains."""

import os
import time

REFERENCE_LOOP = ["-m", "p2pcodistill.training.trainer.main"]


def pace(arguments: list[str]) -> None:
    """Prepare this process, which is about to run `python ARGUMENTS`."""
    if "STEP_PAUSE_S" not in os.environ or arguments != REFERENCE_LOOP:
        return
    from p2pcodistill.training.trainer.loop import Training

    advance = Training.advance

    def advance_and_rest(self: Training) -> None:
        advance(self)
        time.sleep(float(os.environ["STEP_PAUSE_S"]))

    Training.advance = advance_and_rest  # type: ignore[method-assign]
