"""Helpers for trial forward passes of a model: they classify an error as transient (such as running out of memory) or as
the script's fault, and list the autograd nodes that a pass has created."""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch import Tensor

_PASSING = (torch.OutOfMemoryError, torch.AcceleratorError, MemoryError)
_PASSING_TEXTS = (
    "gloo",  # another rank has failed
    "NCCL",
    "CUDA",
    "CUBLAS",
    "cuDNN",
    "CUDNN",
    "unable to find an engine",  # also without memory for a workspace
)


def is_transient_error(error: Exception) -> bool:
    """Whether this may not happen again after a restart, because the script is not at fault."""
    of_device = isinstance(error, RuntimeError) and any(text in str(error) for text in _PASSING_TEXTS)
    return of_device or isinstance(error, _PASSING)


def in_one_line(error: Exception) -> str:
    """Its kind, and the first line of what it says."""
    reason = str(error).partition("\n")[0]
    return f"{type(error).__name__}: {reason}"


def autograd_nodes_between(result: Tensor, given: list[Tensor]) -> Iterator[torch.autograd.graph.Node]:
    """The autograd graph from `result` back to the `given` tensors."""
    waiting, seen = [result.grad_fn], {tensor.grad_fn for tensor in given}
    while waiting:
        function = waiting.pop()
        if function is not None and function not in seen:
            yield function
            seen.add(function)
            waiting.extend(before for before, _ in function.next_functions)
