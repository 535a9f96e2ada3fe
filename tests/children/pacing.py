"""Slows the reference loop down, so that a test can act while it trains.

With STEP_PAUSE_S, it rests after each step. With STEPS_PER_LAUNCH, it halts after so many steps until it is killed.
"""

import itertools
import os
import threading
import time

REFERENCE_LOOP = ["-m", "p2pcodistill.training.trainer.main"]


def pace(arguments: list[str]) -> None:
    """Prepare this process, which is about to run `python ARGUMENTS`."""
    if os.environ.keys().isdisjoint(("STEP_PAUSE_S", "STEPS_PER_LAUNCH")) or arguments != REFERENCE_LOOP:
        return
    from p2pcodistill.training.trainer.loop import Training

    advance, num_steps = Training.advance, itertools.count(1)

    def advance_and_rest(self: Training) -> None:
        advance(self)
        time.sleep(float(os.environ.get("STEP_PAUSE_S", 0)))
        if str(next(num_steps)) == os.environ.get("STEPS_PER_LAUNCH"):
            threading.Event().wait()

    Training.advance = advance_and_rest  # type: ignore[method-assign]
