"""Stacks small tensors of equal shape, so that one operation processes all of them.

For a small tensor, dispatching an operation costs more than the computation, and a mixture of experts has thousands.
"""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Callable, Hashable, Mapping, Sequence

import torch
from torch import Tensor

SMALL_NUMBERS = 1 << 14
"""Copying more than these takes longer than a few calls."""
_STACK_NUMBERS, _STACK_SHARE = 1 << 18, 1 / 8
"""A stack has at most so many numbers, and this share of all: it must never amount to a copy of a model."""


def stackable_groups[K](
    tensors: Mapping[K, Tensor], kind: Callable[[K], Hashable] | None = None
) -> list[list[K]]:
    """All keys, in groups that can be stacked and are of one `kind`. A tensor that is large, empty, sharded or packed is
    on its own. The first key leads the first group."""
    layouts: dict[Hashable, list[K]] = defaultdict(list)
    for key, each in tensors.items():
        layouts[type(each), each.layout, each.shape, each.dtype, each.device, kind and kind(key)].append(key)
    total = sum(len(keys) * tensors[keys[0]].numel() for keys in layouts.values())
    groups: list[list[K]] = []
    for keys in layouts.values():
        tensor, count = tensors[keys[0]], 1
        if type(tensor) is Tensor and tensor.layout is torch.strided and 0 < tensor.numel() <= SMALL_NUMBERS:
            count = max(1, int(min(_STACK_NUMBERS, _STACK_SHARE * total) // tensor.numel()))
        groups += (keys[at : at + count] for at in range(0, len(keys), count))
    return groups


def without_autocast() -> contextlib.AbstractContextManager[object]:
    """For joining tensors within a script's autocast, which on the host refuses the other of the two 16-bit dtypes."""
    return (
        torch.autocast("cpu", enabled=False) if torch.is_autocast_enabled("cpu") else contextlib.nullcontext()
    )


def stacked(tensors: list[Tensor]) -> Tensor:
    """`torch.stack`, also within autocast."""
    with without_autocast():
        return torch.stack(tensors)


def stack[K](tensors: Mapping[K, Tensor], keys: Sequence[K]) -> Tensor:
    """These `tensors` along a new first axis. It must not be changed: a single tensor is not copied."""
    return tensors[keys[0]][None] if len(keys) == 1 else stacked([tensors[key] for key in keys])


def stack_flattened[K](tensors: Mapping[K, Tensor], keys: Sequence[K]) -> Tensor:
    """The same with a flat row for each."""
    return stack(tensors, keys).reshape(len(keys), -1)


def copy_each(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    """Copy each source into its target, which is on the same device, in one call."""
    if targets:
        torch._foreach_copy_([*targets], [*sources])


def mean_squares[K](tensors: Mapping[K, Tensor]) -> dict[K, float]:
    """Of each of these small tensors."""
    found = dict.fromkeys(tensors, 0.0)
    for keys in stackable_groups(tensors):
        found.update(zip(keys, stack_flattened(tensors, keys).square().mean(1).tolist(), strict=True))
    return found
