"""What a thread beside training has to set before it computes anything."""

from __future__ import annotations

from collections.abc import Callable

import torch


def thread_initializer() -> Callable[[], None]:
    """Call this where a thread is made, and the result on that thread.

    CUDA's current device is a setting of each thread. Left at GPU 0, it would cost every rank a context there. And
    denormals are kept even if the script flushes them, since all sites must compute the same bits.
    """
    gpu = torch.cuda.current_device() if torch.cuda.is_initialized() else 0  # type: ignore[no-untyped-call]

    def initialize() -> None:
        torch.set_flush_denormal(False)
        if gpu:
            torch.cuda.set_device(gpu)

    return initialize
