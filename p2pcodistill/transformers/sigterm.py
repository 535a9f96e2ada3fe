"""What keeps a `Trainer` from stopping in order at SIGTERM (see `distributed.preemption`), and is changed under a node."""

from __future__ import annotations

import signal
from typing import Any


def replace_jit_checkpoint(trainer: Any) -> None:
    """Take SIGTERM away from `enable_jit_checkpoint`, in favour of the ranks' agreed stop, which also writes a checkpoint.

    The trainer's ranks would each stop at a step of their own, and the site would seem to have finished.
    """
    for callback in list(trainer.callback_handler.callbacks):
        if (manager := getattr(callback, "jit_manager", None)) is not None:
            trainer.remove_callback(callback)
            if getattr(signal.getsignal(signal.SIGTERM), "__self__", None) is manager:
                signal.signal(signal.SIGTERM, signal.SIG_DFL)
