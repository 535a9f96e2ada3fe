"""Calls a copy of the user's model on a batch, with the recurrent state that it carries from one batch to the next."""

from __future__ import annotations

import copy
import inspect
import weakref
from collections.abc import Callable, Mapping, MutableMapping
from typing import Any, TypeAlias

from torch import Size, Tensor, nn

from p2pcodistill.core.models.subclasses import strip_metadata
from p2pcodistill.core.models.trial_runs import is_transient_error

State: TypeAlias = Any
"""What a model carries from one batch to the next: tensors in (named) tuples, lists and dicts, or None."""

Forward: TypeAlias = Callable[[nn.Module, Any, State], tuple[Tensor, State]]
"""(model, inputs, state) -> (logits, next state). The first state is None."""
_REFUSE_DICTS: weakref.WeakSet[type] = weakref.WeakSet()
"""The classes of the models that have failed on a dictionary of inputs, and then run on its entries as keywords."""


def forward_stateless(model: nn.Module, inputs: Any, state: State) -> tuple[Tensor, State]:
    """The default `Forward`: returns the logits of `model(inputs)`, and no state. A tuple is unpacked, and so is a
    dictionary that the model does not take whole. The model may also return its logits beside a loss, or under the key
    `logits`."""
    if isinstance(inputs, Mapping):
        output = _call_with_dict(model, inputs)
    else:
        output = model(*inputs) if isinstance(inputs, tuple) else model(inputs)
    if isinstance(output, Mapping):
        return strip_metadata(output.get("logits", output)), None
    if isinstance(output, tuple | list):
        others = [
            part for part in output if not (part is None or (isinstance(part, Tensor) and not part.ndim))
        ]
        if len(others) == 1:  # anything more may be a state, which only the script's own `forward` can carry
            return strip_metadata(others[0]), None
    return strip_metadata(output), None


def _call_with_dict(model: nn.Module, inputs: Mapping[Any, Any]) -> Any:
    """A signature does not show whether `forward(self, x)` wants the dictionary or its entry `x`, so the first is tried."""
    if type(model) not in _REFUSE_DICTS or not _takes_keywords(model, inputs):
        try:
            return model(own_containers(inputs))
        except Exception as error:
            if is_transient_error(error) or not _takes_keywords(model, inputs):
                raise
    output = model(**inputs)
    _REFUSE_DICTS.add(type(model))
    return output


def _takes_keywords(model: nn.Module, inputs: Mapping[Any, Any]) -> bool:
    try:
        inspect.signature(model.forward).bind(**inputs)
    except TypeError, ValueError:  # the second for TorchScript, which has no signature
        return False
    return True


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


def part_of_shape(outputs: Any, shape: Size | None) -> Any:
    """The tensor of this `shape` among a model's `outputs`; the `outputs` as they are if there is none. Raises ValueError
    if there are several."""
    parts = [each for each in all_tensors(outputs) if each.shape == shape]
    if len(parts) > 1:
        raise ValueError(f"it returns {len(parts)} tensors of the shape that loss got")
    return strip_metadata(parts[0]) if parts else outputs


def own_containers(inputs: Any) -> Any:
    """`inputs` for one run of a teacher, whose `Forward` may take entries out of a batch or replace them."""
    if type(inputs) is tuple:
        return tuple(own_containers(part) for part in inputs)
    return copy.copy(inputs) if isinstance(inputs, MutableMapping | list) else inputs
