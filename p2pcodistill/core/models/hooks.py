"""Hooks and attributes on the user's modules that only exist for the training run.

`torch.save(model)`, `pickle` and `copy.deepcopy` leave them out, and the hooks do not run while the model is traced or
exported. Whatever stays on a module of the user's after one of our calls has returned is put there through this file.
"""

from __future__ import annotations

import weakref
from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch.fx._symbolic_trace import is_fx_symbolic_tracing
from torch.utils.hooks import RemovableHandle

type Hook = Callable[..., Any]
type _Table = OrderedDict[int, Any]

_DYNAMO_KNOWS_EXPORT = torch.__version__ >= "2.14"
"""Earlier releases answer `is_exporting` with True under `torch.compile`, too."""


def add_forward_pre_hook(module: nn.Module, hook: Hook, *, with_kwargs: bool = False) -> RemovableHandle:
    """`module.register_forward_pre_hook` for the run only."""
    handle = module.register_forward_pre_hook(_UnlessTraced(hook), with_kwargs=with_kwargs)
    _hide(handle, module._forward_pre_hooks, is_scripted=True)
    _hide(handle, module._forward_pre_hooks_with_kwargs)
    return handle


def add_forward_hook(module: nn.Module, hook: Hook, *, with_kwargs: bool = False) -> RemovableHandle:
    """`module.register_forward_hook` for the run only."""
    handle = module.register_forward_hook(_UnlessTraced(hook), with_kwargs=with_kwargs)
    _hide(handle, module._forward_hooks, is_scripted=True)
    _hide(handle, module._forward_hooks_with_kwargs)
    return handle


def add_load_pre_hook(module: nn.Module, hook: Hook) -> RemovableHandle:
    """`module.register_load_state_dict_pre_hook` for the run only."""
    handle: RemovableHandle = module.register_load_state_dict_pre_hook(hook)  # type: ignore[no-untyped-call]
    _hide(handle, module._load_state_dict_pre_hooks)
    return handle


def add_attribute(module: nn.Module, name: str, value: object) -> None:
    """Set an attribute that copies and pickles of `module` lack until `remove_attribute`, even if it is assigned anew."""
    attributes = vars(module)
    if not isinstance(state := attributes.get("__getstate__"), _StateWithout):
        state = attributes["__getstate__"] = _StateWithout(module)
    state.names.add(name)
    attributes[name] = value


def remove_attribute(module: nn.Module, name: str) -> None:
    """Undo `add_attribute`. It is safe to call twice."""
    attributes = vars(module)
    if isinstance(state := attributes.get("__getstate__"), _StateWithout) and name in state.names:
        attributes.pop(name, None)
        state.names.remove(name)
        if not state.names:
            del attributes["__getstate__"]


def is_traced() -> bool:
    """Whether TorchScript, `torch.fx` or `torch.export` is recording this call, as for TensorBoard or ONNX. Such a call is
    no training, and even the sizes of its tensors may be symbolic. `torch.compile` does not count."""
    if torch.compiler.is_dynamo_compiling():
        return _DYNAMO_KNOWS_EXPORT and torch.compiler.is_exporting()
    return torch.compiler.is_exporting() or torch._C._is_tracing() or is_fx_symbolic_tracing()


class _UnlessTraced:
    def __init__(self, hook: Hook) -> None:
        self._hook = hook

    def __call__(self, *call: Any) -> Any:
        return None if is_traced() else self._hook(*call)


def _hide(handle: RemovableHandle, table: Any, *, is_scripted: bool = False) -> None:
    """`pickle` and `copy` look up `__reduce_ex__` on the instance. The table cannot be replaced by one of another class,
    because the handles of the user's hooks refer to it."""
    if handle.id not in table:
        return
    if not isinstance(without := vars(table).get("__reduce_ex__"), _TableWithout):
        without = table.__reduce_ex__ = _TableWithout(table)
    without.ids = {each for each in (*without.ids, handle.id) if each in table}
    if is_scripted:  # `torch.jit.script` compiles the `values` of the table, while a call runs its `items`
        table.values = without.values


class _TableWithout:
    """The `__reduce_ex__` of a table of hooks, which leaves out those with these `ids`."""

    def __init__(self, table: _Table) -> None:
        self._table = weakref.ref(table)
        self.ids: set[int] = set()

    def _others(self) -> _Table:
        return OrderedDict((key, hook) for key, hook in (self._table() or {}).items() if key not in self.ids)

    def __call__(self, protocol: int) -> Any:
        return self._others().__reduce_ex__(protocol)

    def values(self) -> Any:
        return self._others().values()


class _StateWithout:
    """The `__getstate__` of a module, which leaves out itself and the attributes with these `names`."""

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        self.names: set[str] = set()

    def __call__(self) -> Any:
        """The class may have a `__getstate__` that returns anything, so it is shown other attributes."""
        module, attributes = self._module, vars(self._module)
        hidden = {*self.names, "__getstate__"}
        module.__dict__ = {name: value for name, value in attributes.items() if name not in hidden}
        try:
            return module.__getstate__()  # type: ignore[no-untyped-call]
        finally:
            module.__dict__ = attributes
