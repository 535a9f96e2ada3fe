"""Logits that are never materialised at once, for models whose own loss is fused with the last linear layer.

Axes of tensors:

    ...   any leading axes (batch, time); P when they are flattened
    H     the width of hidden states
    C     classes, or words
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from p2pcodistill.core.distributed.shards import full_tensor, is_sharded
from p2pcodistill.errors import ConfigError

_CHUNKS_PER_MODEL = 24
"""A chunk takes some ten bytes for each of its logits and each model that is compared, and all logits take two or four."""
_MIN_CHUNK_LOGITS = 1 << 16


@dataclass(frozen=True, eq=False)
class HeadLogits:
    """A lazy form of the logits `transform(hidden @ weight.T + bias)`, for models with a fused loss or a large
    vocabulary.

    The distillation loss computes these logits chunk by chunk, so they are never all in memory. Pass it to
    `Codistiller.loss` instead of logits, and return it from the `forward` of `join` for the teachers. It only has
    the few tensor attributes that the library needs.

    Args:
        hidden: The input of the model's last linear layer, with the features on the last axis.
        weight: That layer's weight, with one row per class. It may be sharded.
        bias: That layer's bias, if it has one.
        transform: An elementwise function that the model applies to the logits, such as scaling or soft-capping.

    Raises:
        ConfigError: The shapes do not match.

    Examples:
        ```python
        loss = fused_loss + codistiller.loss(p2pcodistill.HeadLogits(hidden, model.lm_head.weight), input_ids)
        ```
    """

    hidden: Tensor
    weight: Tensor
    bias: Tensor | None = None
    transform: Callable[[Tensor], Tensor] | None = None
    _is_kept: Tensor | None = field(default=None, repr=False)

    def __post_init__(self) -> None:
        if self.hidden.ndim < 2 or self.weight.ndim != 2 or self.hidden.shape[-1] != self.weight.shape[1]:
            raise ConfigError(
                f"HeadLogits got hidden states of the shape {tuple(self.hidden.shape)} and a weight of the shape "
                f"{tuple(self.weight.shape)}: pass (..., width) and (classes, width), as for nn.Linear"
            )

    # --- as a tensor -------------------------------------------------------------------------------------------------

    @property
    def shape(self) -> torch.Size:
        """That of the logits."""
        return torch.Size((*self.hidden.shape[:-1], self.weight.shape[0]))

    def __getattr__(self, name: str) -> Any:
        if name in ("ndim", "device", "requires_grad", "grad_fn"):
            return getattr(self.hidden, name)
        raise AttributeError(f"HeadLogits has no {name!r}: it only stands for logits in Codistiller.loss")

    def __len__(self) -> int:
        return len(self.hidden)

    def __getitem__(self, rows: slice | Tensor) -> HeadLogits:
        return replace(self, hidden=self.hidden[rows])

    def numel(self) -> int:
        """How many logits there are."""
        return math.prod(self.shape)

    def flatten(self, start: int, end: int) -> HeadLogits:
        """With these axes of positions joined."""
        return replace(self, hidden=self.hidden.flatten(start, end))

    def detach(self) -> HeadLogits:
        """Without any gradient."""
        bias = None if self.bias is None else self.bias.detach()
        return replace(self, hidden=self.hidden.detach(), weight=self.weight.detach(), bias=bias)

    def requires_grad_(self) -> HeadLogits:
        """With a gradient for the hidden states."""
        self.hidden.requires_grad_()
        return self

    def masked_fill(self, mask_1: Tensor, value: float) -> HeadLogits:
        """With `value` as the hidden states of these positions, whose logits then owe nothing to what was there."""
        return replace(self, hidden=self.hidden.masked_fill(mask_1, value))

    def where(self, is_kept: Tensor, zero: float) -> HeadLogits:
        """The same if the scalar `is_kept`, and otherwise all 0."""
        assert zero == 0, "only zeros stand in"
        return replace(self, _is_kept=is_kept)

    # --- computing ---------------------------------------------------------------------------------------------------

    def gathered(self) -> HeadLogits:
        """With whole tensors, in the dtype in which the last layer computes. If that is sharded, all ranks call this."""
        kind = self.hidden.device.type
        dtype = torch.get_autocast_dtype(kind) if torch.is_autocast_enabled(kind) else self.hidden.dtype
        device = self.device if is_sharded(self.weight) else self.weight.device
        hidden = full_tensor(self.hidden).to(device, dtype)
        bias = None if self.bias is None else _gather(self.bias, dtype)
        return replace(self, hidden=hidden, weight=_gather(self.weight, dtype), bias=bias)

    def project(self) -> Tensor:
        """The outputs of the last layer, before `transformed`."""
        return functional.linear(self.hidden, self.weight, self.bias)

    def transformed(self, projected_C: Tensor) -> Tensor:
        """The logits, given what `project` has returned."""
        logits_C = projected_C if self.transform is None else self.transform(projected_C)
        return logits_C if self._is_kept is None else logits_C.where(self._is_kept, 0.0)

    def bound(self) -> Tensor:
        """A float32 scalar that no output of the last layer exceeds (Cauchy-Schwarz); NaN if any of them is."""
        longest = [
            torch.linalg.vector_norm(rows, dim=-1).float().amax() if rows.numel() else rows.new_zeros(())
            for rows in (self.hidden, self.weight)
        ]
        bound: Tensor = longest[0] * longest[1]
        return bound if self.bias is None else bound + self.bias.amax().abs()


def as_head_logits(logits: object) -> HeadLogits | None:
    """For code that takes `HeadLogits` for a tensor: `logits` if that is what they are."""
    return logits if isinstance(logits, HeadLogits) else None


def graph_output(logits: Any) -> Any:
    """The tensor at which the autograd graph of these logits ends: for `HeadLogits`, the hidden states."""
    return logits.hidden if isinstance(logits, HeadLogits) else logits


def _gather(weight: Any, dtype: torch.dtype) -> Tensor:
    """All of a weight. The gradient of a sharded one becomes the mean over its ranks, as all others of the model do."""
    if not (is_sharded(weight) and weight.requires_grad and torch.is_grad_enabled()):
        return full_tensor(weight.to(dtype))
    from torch.distributed.tensor import Partial

    mesh = weight.device_mesh
    gathered: Tensor = weight.to(mesh.device_type, dtype).full_tensor(grad_placements=[Partial()] * mesh.ndim)
    gathered.register_hook(lambda gradient: gradient / mesh.size())  # type: ignore[no-untyped-call]
    return gathered


def materialize(logits: Tensor | HeadLogits) -> Tensor:
    """These logits as a tensor. `HeadLogits` have to be `gathered`."""
    return logits.transformed(logits.project()) if isinstance(logits, HeadLogits) else logits


def gather_logits(logits: Any, *, keeps_head: bool) -> Any:
    """Logits that are not sharded. `HeadLogits` are computed, unless whoever takes them `keeps_head`."""
    if not isinstance(logits, HeadLogits):
        return full_tensor(logits)
    return logits.gathered() if keeps_head else materialize(logits.gathered())


def gather_like(theirs: Any, own: Tensor | HeadLogits) -> Any:
    """A teacher's logits in a form that can be compared with the student's `own`."""
    return gather_logits(theirs, keeps_head=isinstance(own, HeadLogits))


def chunks_of(logits_PC: HeadLogits, num_models: int = 1) -> Iterator[slice]:
    """The positions in chunks, for so many models at a time."""
    num_positions, num_classes = logits_PC.shape
    size = max(num_positions // (_CHUNKS_PER_MODEL * num_models), _MIN_CHUNK_LOGITS // num_classes, 1)
    return (slice(start, start + size) for start in range(0, max(1, num_positions), size))
