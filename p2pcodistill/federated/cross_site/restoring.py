"""Puts a model back as it was, after code that may have folded, merged, cast or frozen its layers.

That code may reach the model through a trainer, so it has to get the model itself. The same module and parameter objects
come back, which optimizers and wrappers hold.
"""

from __future__ import annotations

import copy
from typing import Any

import torch
from torch import Tensor, nn
from torch.fx import GraphModule
from torch.nn.utils import parametrize

from p2pcodistill.core.distributed.shards import is_sharded, to_local
from p2pcodistill.core.group.host_memory import spare_bytes
from p2pcodistill.core.teachers.part import ModelPart
from p2pcodistill.core.teachers.sharding import reshard
from p2pcodistill.federated.results.changes import checksum_of, is_plain


class Backup:
    """This rank's share of the module of `part`, on the host. Frozen weights that do not travel are only copied if there is
    ample memory for those of `num_ranks`."""

    def __init__(self, part: ModelPart, num_ranks: int) -> None:
        self._model = model = part.module
        reshard(model)
        tensors = {
            name: each
            for name, each in (*model.named_parameters(), *model.named_buffers())
            if not nn.parameter.is_lazy(each)
        }
        num_bytes = sum(to_local(each).nbytes for each in tensors.values() if is_plain(each))
        has_room = part.names is None or 2 * num_ranks * num_bytes < spare_bytes()
        copied = {*map(id, (tensors if has_room else part.with_local().tensors()).values())}
        self._modules = [*map(_ModuleBackup, model.modules())]
        self._tensors = {name: _TensorBackup(each, id(each) in copied) for name, each in tensors.items()}

    def outputs(self) -> dict[str, Any]:
        """The data that the model itself has been given since, such as predictions, under names that were free or empty."""
        return self._modules[0].outputs()

    def restore(self) -> list[str]:
        """Returns the names of the tensors that are not as they were."""
        reshard(self._model)
        for module in self._modules:
            module.restore()
        reshard(self._model)  # also the parts that had been taken out
        return [name for name, tensor in self._tensors.items() if not tensor.restore()]


class _ModuleBackup:
    def __init__(self, module: nn.Module) -> None:
        self._module, self._class, self._attributes = module, type(module), dict(vars(module))
        # TorchScript keeps these in tables of its own.
        self._tensors: list[tuple[Any, str, Tensor | None]] = [
            (table, *item) for table in (module._parameters, module._buffers) for item in table.items()
        ]
        self._members = {name for _, name, _ in self._tensors} | {*dict(module._modules.items())}
        self._graph = copy.deepcopy(module.graph) if isinstance(module, GraphModule) else None
        # Among these are its submodules, parameters, buffers and hooks.
        self._containers: list[tuple[Any, Any]] = [
            (each, copy.copy(each))
            for each in vars(module).values()
            if isinstance(each, dict | list | set) and type(each).__module__ in ("builtins", "collections")
        ]
        # A parametrization, such as weight norm, is a property of a class that only this module has.
        of_class = vars(self._class).items() if parametrize.is_parametrized(module) else ()
        self._properties = {name: each for name, each in of_class if isinstance(each, property)}

    def outputs(self) -> dict[str, Any]:
        was_empty = {id(None), *(id(container) for container, content in self._containers if not content)}
        return {
            name: copy.copy(value) if isinstance(value, list | dict | set) else value
            for name, value in vars(self._module).items()
            if id(self._attributes.get(name)) in was_empty
            and not (
                name.startswith("_") or name in self._members or callable(value) or isinstance(value, bool)
            )
        }

    def restore(self) -> None:
        object.__setattr__(self._module, "__class__", self._class)
        for name, each in self._properties.items():
            setattr(self._class, name, each)
        for container, content in ((vars(self._module), self._attributes), *self._containers):
            container.clear()
            (container.extend if isinstance(container, list) else container.update)(content)
        for table, name, tensor in self._tensors:
            table[name] = tensor
        if isinstance(self._module, GraphModule) and self._graph is not None:
            self._module.graph = self._graph


class _TensorBackup:
    def __init__(self, tensor: Tensor, is_copied: bool) -> None:
        self._tensor, self._requires_grad = tensor, tensor.requires_grad
        self._memory = tensor.data if is_plain(tensor) and not is_sharded(tensor) else None
        self._values = to_local(tensor).data.to("cpu", copy=True) if is_copied and is_plain(tensor) else None
        self._mark, self._gradient = self._take_mark(), None
        if tensor.is_leaf:  # out of reach of a cast, and of a backward pass
            self._gradient, tensor.grad = tensor.grad, None

    def _take_mark(self) -> tuple[Any, ...]:
        tensor = self._tensor
        writes = 0 if is_plain(tensor) or tensor.is_inference() else tensor._version
        return tensor.dtype, tensor.shape, writes, checksum_of(tensor) if self._values is None else 0

    def restore(self) -> bool:
        tensor, values = self._tensor, self._values
        try:
            if self._memory is not None:
                tensor.data = self._memory
            if tensor.requires_grad != self._requires_grad:
                tensor.requires_grad_(self._requires_grad)
            if tensor.is_leaf:
                tensor.grad = self._gradient
            if values is not None and not values.equal((local := to_local(tensor).data).cpu()):
                with torch.inference_mode():
                    local.copy_(values)
        except RuntimeError:
            return False
        return self._take_mark() == self._mark
