"""Recovers from the autograd graph how a tensor has been reshaped, permuted or sliced, so that a teacher's outputs can be
rearranged like the student's.

The graph does not show where the model ends and the training loop begins. So `rearrangements_of` returns every tail of
these operations, and the caller picks one by the shape of the model's outputs.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor

from p2pcodistill.core.models.logit_transforms import (
    RESHAPING,
    Edge,
    is_elementwise,
    operation_of,
    route_inputs,
)


class Permute(NamedTuple):
    """A permutation of the axes, as by `transpose` or `permute`."""

    axes: tuple[int, ...]

    def __call__(self, tensor: Tensor) -> Tensor:
        """Raises RuntimeError if `tensor` has another number of axes."""
        return tensor.permute(self.axes)

    def source_axis(self, axis: int) -> int:
        """The axis of the input that becomes this `axis`."""
        return self.axes[axis]


class Reshape(NamedTuple):
    """A change of shape that keeps the order of the elements, as by `view`, `flatten` or `squeeze`."""

    before: torch.Size
    after: torch.Size

    def __call__(self, tensor: Tensor) -> Tensor:
        """For another shape than `before`, the axes that this step keeps take their lengths from `tensor`, and the first
        of the others takes the rest."""
        if tensor.shape == self.before:
            return tensor.reshape(self.after)
        num_first, num_last = self._kept_axes(at_most=len(self.after) - 1)
        others = self.after[num_first + 1 : len(self.after) - num_last]
        return tensor.reshape(*tensor.shape[:num_first], -1, *others, *tensor.shape[tensor.ndim - num_last :])

    def source_axis(self, axis: int) -> int:
        """The axis of the input that becomes this `axis`; the last one if there is none."""
        num_first, num_last = self._kept_axes(at_most=len(self.after))
        axis %= len(self.after)
        return (
            axis if axis < num_first else axis - len(self.after) if axis >= len(self.after) - num_last else -1
        )

    def _kept_axes(self, *, at_most: int) -> tuple[int, int]:
        """How many of the first and of the last axes keep their lengths."""
        at_most = min(at_most, len(self.before))
        num_last = next((i for i in range(at_most) if self.before[~i] != self.after[~i]), at_most)
        at_most -= num_last
        return next((i for i in range(at_most) if self.before[i] != self.after[i]), at_most), num_last


class Index(NamedTuple):
    """A slice of one axis, or a single position on it."""

    axis: int
    key: slice | int
    num_axes: int

    def __call__(self, tensor: Tensor) -> Tensor:
        """Raises IndexError if `tensor` is too small."""
        return tensor[(*(slice(None),) * self.axis, self.key)]

    def source_axis(self, axis: int) -> int:
        """The axis of the input that becomes this `axis`."""
        if isinstance(self.key, slice):
            return axis
        axis %= self.num_axes - 1
        return axis + (axis >= self.axis)


class Rearrangement(NamedTuple):
    """The `steps` that have led from a tensor of the shape `start` to the logits. The default changes nothing."""

    start: torch.Size = torch.Size()
    steps: tuple[Permute | Reshape | Index, ...] = ()

    def __call__(self, outputs: Any) -> Any:
        """A model's `outputs` after these steps. They may be those of a batch of another size."""
        for step in self.steps:
            outputs = step(outputs)
        return outputs

    def to_shape(self, outputs: Tensor, shape: torch.Size | None) -> Tensor:
        """The rearranged `outputs` if these have the `shape`, and otherwise the `outputs` as they are."""
        if self.steps and outputs.ndim == len(self.start):
            with contextlib.suppress(RuntimeError, IndexError):
                rearranged: Tensor = self(outputs)
                return rearranged if rearranged.shape == shape else outputs
        return outputs

    def source_axis(self, axis: int) -> int:
        """The axis of the model's outputs that becomes this `axis` of the logits."""
        for step in reversed(self.steps):
            axis = step.source_axis(axis)
        return axis

    def for_all_examples(self) -> Rearrangement:
        """Without the slices of the first axis, which pick examples of one batch."""
        kept = (
            step
            for step in self.steps
            if not (isinstance(step, Index) and step.axis == 0 and isinstance(step.key, slice))
        )
        return self._replace(steps=tuple(kept))

    @property
    def permutations(self) -> tuple[Permute, ...]:
        """The steps that change the order of the elements."""
        return tuple(step for step in self.steps if isinstance(step, Permute))


def rearrangements_of(logits: Tensor) -> Iterator[Rearrangement]:
    """All that end in `logits`, from the shortest on. They pass through elementwise operations, and leave them out."""
    return (tail for _, tail in _tails(logits))


def argument_mover(logits: Tensor) -> Callable[[Any, Tensor], Tensor | None]:
    """A function that takes the autograd node of an elementwise operation behind the `logits`, and a further argument of
    it, such as a factor for each class. It rearranges that argument like the logits, or returns None if it cannot."""

    def move(node: Any, argument: Tensor) -> Tensor | None:
        tail = next((tail for each, tail in _tails(logits) if each is node), None)
        return None if tail is None else tail(argument.expand(tail.start))

    return move


def _tails(logits: Tensor) -> Iterator[tuple[Any, Rearrangement]]:
    """The autograd nodes from the `logits` back, each with the rearrangement that follows it."""
    found, edge = Rearrangement(logits.shape), (logits.grad_fn, logits.output_nr)
    yield edge[0], found
    while edge[0] is not None:
        inputs = [before for _, before in route_inputs(edge)]
        if is_elementwise(edge[0]):  # a smaller operand is broadcast, such as a bias
            inputs = [before for before in inputs if _shape_at(before) == found.start]
        elif inputs and (step := _step_of(edge[0], _shape_at(inputs[0]), found.start)) is not None:
            found = Rearrangement(_shape_at(inputs[0]), (step, *found.steps))
        else:
            return
        if len(inputs) != 1:
            return
        (edge,) = inputs
        yield edge[0], found


def _shape_at(edge: Edge) -> torch.Size:
    node, number = edge
    return torch.Size(node._input_metadata[number].shape)


def _step_of(node: Any, before: torch.Size, after: torch.Size) -> Permute | Reshape | Index | None:
    """What the forward pass of this autograd `node` has done; None if that cannot be repeated."""
    name, axes = operation_of(node), [*range(len(before))]
    if name in RESHAPING:
        return Reshape(before, after)
    if name == "T":
        return Permute(tuple(reversed(axes)))
    if name == "Permute":
        return Permute(tuple(axes[_signed(axis)] for axis in node._saved_dims))
    if name == "Transpose" and axes:
        first, second = _signed(node._saved_dim0), _signed(node._saved_dim1)
        axes[first], axes[second] = axes[second], axes[first]
        return Permute(tuple(axes))
    if name == "Select":
        return Index(axes[_signed(node._saved_dim)], _signed(node._saved_index), len(axes))
    if name == "Slice":
        start, end = (
            None if each is None else _signed(each) for each in (node._saved_start, node._saved_end)
        )
        return Index(axes[_signed(node._saved_dim)], slice(start, end, node._saved_step), len(axes))
    return None


def _signed(saved: int) -> int:
    """Autograd returns its saved integers without a sign."""
    return saved - (1 << 64) if saved >= 1 << 63 else saved
