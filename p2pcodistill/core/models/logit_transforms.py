"""Recovers from the autograd graph which elementwise operations a script has applied to its logits, so that they can be
applied to a teacher's.

The graph keeps factors, divisors and limits, but not added constants or overwritten values. Nothing here synchronises
with the device, or runs the hooks of saved tensors: those of activation checkpointing would recompute their region before
the backward pass.
"""

from __future__ import annotations

import collections
import functools
import re
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, TypeAlias

import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pcodistill.core.distributed.shards import is_sharded

Edge: TypeAlias = tuple[Any, int]
"""A node of the graph, and which of its outputs is meant."""
MoveArgument: TypeAlias = Callable[[Any, Tensor], Tensor | None]
"""See `rearrangement.argument_mover`."""

_PASSING = {"_DDPSink", "BackwardHookFunction"}
"""Each of their outputs is the input of the same number."""
_KEEPING = {"Alias", "Clone", "ToCopy", "LogSoftmax", *_PASSING}
"""They leave each prediction as it is, and where it is."""
_PICKING = {"Index", "IndexSelect"}
_SPLITTING = {"Split", "SplitWithSizes", "Unbind"}
RESHAPING = {"View", "UnsafeView", "ReshapeAlias", "Squeeze", "Unsqueeze"}
_MOVING = {*RESHAPING, "AsStrided", "Permute", "Transpose", "T", "Select", "Slice", *_SPLITTING, *_PICKING}
_SHIFTING = {
    *(
        "Add",
        "Sub",
        "Rsub",
        "ScatterAdd",
        "IndexAdd",
        "Where",
        "MaskedFill",
        "IndexFill",
        "IndexPut",
        "Scatter",
    ),
    "CopySlices",
}
_FUNCTIONS: dict[str, tuple[Callable[..., Tensor], tuple[str, ...]]] = {
    "Mul": (torch.mul, ("other",)),
    "Div": (torch.div, ("other",)),
    "Clamp": (torch.clamp, ("min", "max")),
    "ClampMin": (torch.clamp_min, ("min",)),
    "ClampMax": (torch.clamp_max, ("max",)),
    "Hardtanh": (torch.clamp, ("min_val", "max_val")),
    "Softplus": (functional.softplus, ("beta", "threshold")),
    "Acos": (lambda cosines: cosines.clamp(-1, 1).acos(), ()),
    **{name: (getattr(torch, name.lower()), ()) for name in ("Neg", "Tanh", "Sigmoid", "Relu", "Exp", "Cos")},
}
"""Each with the names under which its node saves the further arguments."""
_SYMMETRIC = {"Mul", "Add", "Sub", "Where"}
"""The tensor may be either of their inputs."""
_OFFSETTING = {"Add", "Sub", "Rsub", "LogSoftmax"}
"""They may shift all numbers, so that these no longer show a factor."""
_LAYERS = {"Addmm", "Mm", "Bmm", "Convolution"}
COMPILED = "CompiledFunction"


class ElementwiseOp(NamedTuple):
    """An elementwise function, with its further arguments."""

    function: Callable[..., Tensor]
    arguments: tuple[Any, ...] = ()

    def __call__(self, values: Tensor) -> Tensor:
        """`values` may be just the first rows."""
        cut = (
            each[: len(values)] if isinstance(each, Tensor) and each.ndim == values.ndim > 0 else each
            for each in self.arguments
        )
        return self.function(values, *cut)

    def suiting(self, values: Tensor) -> ElementwiseOp:
        """For `values` of another batch, whose last axis may have another length. Its arguments' means then count."""
        arguments = (
            each.float().mean()
            if isinstance(each, Tensor) and each.numel() > 1 and each.shape[-1:] != values.shape[-1:]
            else each
            for each in self.arguments
        )
        return ElementwiseOp(self.function, tuple(arguments))

    @property
    def tensors(self) -> list[Tensor]:
        """Those among its arguments."""
        return [each for each in self.arguments if isinstance(each, Tensor)]


def apply_ops(steps: tuple[ElementwiseOp, ...], values: Tensor) -> Tensor:
    """The `values` after all these steps."""
    for step in steps:
        values = step(values)
    return values


class LogitTransform(NamedTuple):
    """The operations that have produced a tensor from the one at `start`."""

    start: Edge
    steps: tuple[ElementwiseOp, ...]
    is_shifted: bool
    """Whether something was also added, or written over some of its numbers."""
    is_picked: bool
    """Whether indices have chosen among its numbers."""
    lacks_factor: bool
    """Whether the steps are followed by a factor that a hook has packed away. Most numbers then show it."""


def edge_of(tensor: Tensor) -> Edge:
    """Where the graph has a tensor that needs a gradient, as it is now."""
    node, number, *_ = torch.autograd.graph.get_gradient_edge(tensor)
    return node, number


def last_operations(tensor: Tensor) -> tuple[str, ...]:
    """The names of those that change predictions, from the last one back to the first that no route can pass."""
    return tuple(_changes_back(tensor))


def is_from_layer(tensor: Tensor) -> bool:
    """Whether it has the very predictions of a linear layer or a convolution."""
    return next(_changes_back(tensor), "") in _LAYERS


def is_elementwise(node: Any) -> bool:
    """Whether this autograd node leaves each number where it is."""
    return any(operation_of(node) in known for known in (_KEEPING, _SHIFTING, _FUNCTIONS))


def is_compiled(edge: Edge) -> bool:
    """Whether this is an output of compiled code."""
    return operation_of(edge[0]) == COMPILED


def _changes_back(tensor: Tensor) -> Iterator[str]:
    edge: Edge | None = (tensor.grad_fn, tensor.output_nr) if tensor.grad_fn else None
    while edge is not None:
        if (name := operation_of(edge[0])) not in _KEEPING and name not in _MOVING:
            yield name
        edge = next((before for _, before in route_inputs(edge)), None)


class BackwardNode(NamedTuple):
    """An autograd `node` on a `backward_path`, with the indices of its `output` and `input` on that path. The last one
    has no `input`."""

    node: Any
    output: int
    input: int | None

    @property
    def name(self) -> str:
        """That of the operation."""
        return operation_of(self.node)

    @property
    def keeps_size(self) -> bool:
        """Whether a gradient comes out as large as it went in."""
        return self.name in _KEEPING or self.name in _MOVING


def backward_path(tensor: Tensor) -> Iterator[BackwardNode]:
    """The nodes that all of the tensor's gradient passes, as far as a route could. It ends before a parameter, whose node
    may outlast the batch."""
    edge = edge_of(tensor)
    while len(inputs := [*route_inputs(edge)]) == 1 and operation_of(edge[0]) not in _SPLITTING:
        ((index, before),) = inputs
        if isinstance(getattr(before[0], "variable", None), nn.Parameter):
            break
        yield BackwardNode(*edge, index)
        edge = before
    yield BackwardNode(*edge, None)


def trace_transform(
    tensor: Tensor, is_start: Callable[[Edge], bool], move: MoveArgument = lambda *_: None
) -> LogitTransform | None:
    """The shortest one from any start; None if there is none that could be repeated."""
    try:
        return None if (way := _way_to(tensor, is_start)) is None else _route(*way, tensor.shape, move)
    except RuntimeError:  # a backward pass has freed the arguments
        return None


def origin_of(tensor: Tensor, is_start: Callable[[Edge], bool]) -> Edge | None:
    """The start of that route, whether it could be repeated or not."""
    return None if (way := _way_to(tensor, is_start)) is None else way[0]


def _way_to(tensor: Tensor, is_start: Callable[[Edge], bool]) -> tuple[Edge, tuple[Edge, ...]] | None:
    """The nearest start, and what `_route` takes as `passed`."""
    if not tensor.requires_grad:
        return None
    waiting: collections.deque[tuple[Edge, tuple[Edge, ...]]] = collections.deque([(edge_of(tensor), ())])
    seen = set()
    while waiting:
        edge, passed = waiting.popleft()
        if is_start(edge):
            return edge, passed
        if edge not in seen:
            seen.add(edge)
            waiting.extend((before, (*passed, (edge[0], index))) for index, before in route_inputs(edge))
    return None


def operation_of(node: Any) -> str:
    """The name of the operation that has made this autograd node, such as `Transpose`."""
    return _operation_named(node.name())


@functools.lru_cache(maxsize=256)
def _operation_named(node_name: str) -> str:
    return re.sub(r"^.*::|Backward\d*$", "", node_name)


def route_inputs(edge: Edge) -> Iterator[tuple[int, Edge]]:
    """The inputs of this output by which a route may come, with their numbers."""
    node, number = edge
    name = operation_of(node)
    if any(name in known for known in (_KEEPING, _MOVING, _SHIFTING, _FUNCTIONS)):
        indices = (number,) if name in _PASSING else (0, 1) if name in _SYMMETRIC else (0,)
        for index, before in enumerate(node.next_functions):
            if index in indices and before[0] is not None:
                yield index, before


def _route(
    start: Edge, passed: tuple[Edge, ...], shape: torch.Size, move: MoveArgument
) -> LogitTransform | None:
    """`passed` are the nodes from the last one back, each with the number of the input by which the route comes."""
    steps: list[ElementwiseOp] = []
    names: set[str] = set()
    lacks_factor = False
    for node, index in passed:
        name = operation_of(node)
        if name != "View" or node._saved_self_sym_sizes != shape:
            names.add(name)
        if name == "Rsub" or (name == "Sub" and index):
            steps.append(ElementwiseOp(torch.neg))
        elif name in _FUNCTIONS:
            function, keys = _FUNCTIONS[name]
            try:
                step = ElementwiseOp(function, _arguments(node, keys, index))
            except _PackedError:
                if steps or name not in ("Mul", "Div"):
                    return None
                lacks_factor = True
                continue
            if any(map(is_sharded, step.tensors)):
                return None
            if names & _MOVING:  # its arguments are not where the numbers are now
                moved = {id(each): move(node, each) for each in step.tensors if each.numel() > 1}
                if any(each is None for each in moved.values()):
                    return None
                step = ElementwiseOp(function, tuple(moved.get(id(each), each) for each in step.arguments))
            steps.append(step)
    if lacks_factor and names & _OFFSETTING:
        return None
    return LogitTransform(
        start, tuple(reversed(steps)), bool(names & _SHIFTING), bool(names & _PICKING), lacks_factor
    )


class _PackedError(Exception):
    """Only the hook that has packed a saved tensor could give it back."""


def _arguments(node: Any, keys: tuple[str, ...], index: int) -> tuple[Any, ...]:
    """Those of a `node` in `_FUNCTIONS` beside its input of this `index`. Raises _PackedError."""
    found = []
    for place, key in [(0, "self")] if index else enumerate(keys, 1):
        if getattr(getattr(node, f"_raw_saved_{key}", None), "unpack_hook", None) is None:
            value = getattr(node, f"_saved_{key}")
        else:
            value = _learnt(node.next_functions[place][0] if place < len(node.next_functions) else None)
        found.append(value.detach() if isinstance(value, Tensor) else value)
    return tuple(found)


def _learnt(node: Any) -> Tensor:
    """The output of `node`, if that is a parameter or a function of one. Raises _PackedError."""
    if isinstance(weights := getattr(node, "variable", None), Tensor):
        return weights.detach()
    if node is None or operation_of(node) not in _FUNCTIONS:
        raise _PackedError
    function, keys = _FUNCTIONS[operation_of(node)]
    return function(_learnt(node.next_functions[0][0]), *_arguments(node, keys, 0))
