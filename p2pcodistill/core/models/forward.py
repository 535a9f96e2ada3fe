"""Calls a copy of the user's model on a batch, with the recurrent state that it carries from one batch to the next."""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping, MutableMapping
from typing import Any, TypeAlias

from torch import Tensor, nn

from p2pcodistill.core.models.subclasses import strip_metadata

State: TypeAlias = Any
"""What a model carries from one batch to the next: tensors in (named) tuples, lists and dicts, or None."""

Forward: TypeAlias = Callable[[nn.Module, Any, State], tuple[Tensor, State]]
"""(model, inputs, state) -> (logits, next state). The first state is None."""


def forward_stateless(model: nn.Module, inputs: Any, state: State) -> tuple[Tensor, State]:
    """The default `Forward`: returns the logits of `model(*inputs)` for a tuple, otherwise of `model(inputs)`, and no
    state. The model may also return them beside a loss, or under the key `logits`."""
    output: Any = model(*inputs) if isinstance(inputs, tuple) else model(inputs)
    if isinstance(output, Mapping):
        return strip_metadata(output.get("logits", output)), None
    if isinstance(output, tuple | list):
        others = [
            part for part in output if not (part is None or (isinstance(part, Tensor) and not part.ndim))
        ]
        if len(others) == 1:  # anything more may be a state, which only the script's own `forward` can carry
            return strip_metadata(others[0]), None
    return strip_metadata(output), None


def map_tensors(function: Callable[[Tensor], Tensor], state: State) -> State:
    """Apply `function` to every tensor in `state`."""
    if isinstance(state, Tensor):
        return function(state)
    if isinstance(state, Mapping):
        return {key: map_tensors(function, value) for key, value in state.items()}
    if isinstance(state, tuple | list):
        values = [map_tensors(function, value) for value in state]
        return type(state)(*values) if hasattr(state, "_fields") else type(state)(values)
    return state


def all_tensors(state: State) -> list[Tensor]:
    """The tensors that `map_tensors` would visit."""
    if isinstance(state, Tensor):
        return [state]
    if isinstance(state, Mapping):
        state = list(state.values())
    if isinstance(state, tuple | list):
        return [tensor for value in state for tensor in all_tensors(value)]
    return []


def own_containers(inputs: Any) -> Any:
    """`inputs` for one run of a teacher, whose `Forward` may take entries out of a batch or replace them."""
    if type(inputs) is tuple:
        return tuple(own_containers(part) for part in inputs)
    return copy.copy(inputs) if isinstance(inputs, MutableMapping | list) else inputs
