"""Gradient accumulation: one update from several batches, of which only one is in memory at a time."""

from __future__ import annotations

import contextlib
from collections.abc import Callable

from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel


def accumulate_gradient(student: nn.Module, num_batches: int, next_loss: Callable[[], Tensor]) -> None:
    """Add the gradient of the mean loss of `num_batches` batches to the parameters of `student`.

    Args:
        student: The model. If it is wrapped in DDP, the ranks average their gradients once, after the last batch.
        num_batches: How often `next_loss` is called.
        next_loss: Runs `student` on the next batch, and returns a scalar.
    """
    for index in range(num_batches):
        with contextlib.ExitStack() as stack:
            if index < num_batches - 1 and isinstance(student, DistributedDataParallel):
                stack.enter_context(student.no_sync())  # DDP decides in the forward pass
            (next_loss() / num_batches).backward()  # type: ignore[no-untyped-call]
