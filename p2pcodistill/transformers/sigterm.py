"""What keeps a `Trainer` from stopping in order at SIGTERM (see `distributed.preemption`), and is changed under a node."""

from __future__ import annotations

import functools
import signal
from collections.abc import Callable
from typing import Any

from p2pcodistill.core.distributed.preemption import outlast_sigterm


def replace_jit_checkpoint(trainer: Any) -> None:
    """Take SIGTERM away from `enable_jit_checkpoint`, in favour of the ranks' agreed stop, which also writes a checkpoint.

    The trainer's ranks would each stop at a step of their own, and the site would seem to have finished.
    """
    for callback in list(trainer.callback_handler.callbacks):
        if (manager := getattr(callback, "jit_manager", None)) is not None:
            trainer.remove_callback(callback)
            if getattr(signal.getsignal(signal.SIGTERM), "__self__", None) is manager:
                signal.signal(signal.SIGTERM, signal.SIG_DFL)


def protect_workers(loader: Any) -> None:
    """Let the worker processes of a loader, which accelerate may have wrapped, outlast a scheduler's SIGTERM."""
    loader = getattr(loader, "base_dataloader", loader)
    if getattr(loader, "num_workers", 0):
        loader.worker_init_fn = functools.partial(_begin_worker, loader.worker_init_fn)


def _begin_worker(begin: Callable[[int], None] | None, worker_id: int) -> None:
    outlast_sigterm(worker_id)
    if begin is not None:
        begin(worker_id)
