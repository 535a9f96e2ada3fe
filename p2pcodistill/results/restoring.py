"""Puts a model back as it was, after code that may have folded, merged, cast or frozen its layers.

That code may reach the model through a trainer, so it has to get the model itself. The same module and parameter objects
come back, which optimizers and wrappers hold.

The values wait in a nameless file, and only once for the site: of tensors that all ranks have alike, only rank 0 keeps any.
"""

from __future__ import annotations

import contextlib
import copy
import io
import itertools
import tempfile
from pathlib import Path
from typing import Any, BinaryIO

import torch
from torch import Tensor, nn
from torch.fx import GraphModule
from torch.nn.utils import parametrize

from p2pcodistill.core.distributed.full_tensors import (
    LazyFullTensor,
    bytes_of,
    file_backed,
    fill_local_shard,
    require_disk_space,
    scatter_from_rank0,
)
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.shards import is_sharded, to_local
from p2pcodistill.core.group.host_memory import spare_bytes
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.models.sharding import reshard
from p2pcodistill.results.changes import checksum_of, is_plain

_SMALL_BYTES = 1 << 24
"""So little is not worth a file."""


class Backup:
    """The module of `part`, with its values in `folder`, or in memory if they do not fit there. Frozen weights that do not
    travel are left out if neither has ample room. All `ranks` make the same calls."""

    def __init__(self, part: ModelPart, ranks: Ranks, folder: Path | None) -> None:
        self._model, self._ranks, self._file = part.module, ranks, contextlib.ExitStack()
        reshard(model := part.module)
        tensors = {
            name: each
            for name, each in (*model.named_parameters(), *model.named_buffers())
            if not nn.parameter.is_lazy(each)
        }
        needed = {*map(id, (tensors if part.names is None else part.with_local().tensors()).values())}
        self._modules = [*map(_ModuleBackup, model.modules())]
        self._tensors = {name: _TensorBackup(each) for name, each in tensors.items()}
        self._common = self._find_common()
        own = [
            name for name in tensors if is_plain(tensors[name]) and not (ranks.rank and name in self._common)
        ]
        choices = [own, [name for name in own if id(tensors[name]) in needed]]
        sizes = [sum(to_local(tensors[name]).nbytes for name in names) for names in choices]
        ranks.all_reduce(totals := torch.tensor(sizes, device="cpu"))
        is_kept = self._keep(choices[0], 2 * int(totals[0]), folder) or self._keep(
            choices[1], int(1.25 * totals[1]), folder, is_needed=True
        )
        self.has_values = bool(ranks.min_max(int(is_kept))[0])
        """Whether the weights that travel can be put back. Otherwise, `restore` can only name those that have changed."""

    def _find_common(self) -> dict[str, Tensor]:
        """The memory of the tensors that are the same at all ranks, in the order of rank 0."""
        memory = {name: each.memory for name, each in self._tensors.items() if each.memory is not None}
        marks = {name: repr(self._tensors[name].mark) for name in memory}
        first = self._ranks.broadcast_object(marks)
        unlike = self._at_any_rank([marks.get(name) != mark for name, mark in first.items()])
        return {name: memory[name] for name, is_unlike in zip(first, unlike, strict=True) if not is_unlike}

    def _at_any_rank(self, flags: list[int]) -> list[bool]:
        """Whether the sums over the ranks are positive."""
        self._ranks.all_reduce(counts := torch.tensor([0, *flags], device="cpu"))
        return [count > 0 for count in counts[1:].tolist()]

    def _keep(
        self, names: list[str], room_bytes: int, folder: Path | None, *, is_needed: bool = False
    ) -> bool:
        """Keep the values of these tensors, if there is that room for those of all ranks."""
        is_small = room_bytes <= _SMALL_BYTES or not names
        if folder is not None and not is_small:
            try:
                require_disk_space(folder, room_bytes)
                return self._write(names, tempfile.TemporaryFile(dir=folder))
            except OSError:
                with contextlib.suppress(OSError):
                    self._file.close()
        return ((is_needed and is_small) or room_bytes < spare_bytes()) and self._write(names, io.BytesIO())

    def _write(self, names: list[str], file: BinaryIO) -> bool:
        self._file.enter_context(file)
        values = {}
        for name in names:
            whole = LazyFullTensor.of(to_local(self._tensors[name].tensor))
            values[name] = file_backed(
                lambda: contextlib.nullcontext(file), file.tell(), whole.dtype, whole.shape
            )
            file.writelines(bytes_of(piece).numpy().data for piece in whole.pieces())
        file.flush()
        for name, each in values.items():
            self._tensors[name].values = each
        return True

    def outputs(self) -> dict[str, Any]:
        """The data that the model itself has been given since, such as predictions, under names that were free or empty."""
        return self._modules[0].outputs()

    def restore(self, *, is_alone: bool = False) -> list[str]:
        """Returns the names of the tensors that are not as they were. If this rank `is_alone`, as when an error ends the
        job, it does without the values that rank 0 has."""
        reshard(self._model)
        for module in self._modules:
            module.restore()
        reshard(self._model)  # also the parts that had been taken out
        with self._file:
            lost = {name for name, tensor in self._tensors.items() if not tensor.restore()}
        if self._ranks.group is not None and not is_alone:
            veto = 1 if self._ranks.rank else -self._ranks.world_size  # rank 0 cannot give what it has lost
            wanted = self._at_any_rank([veto * (name in lost) for name in self._common])
            for name in itertools.compress(self._common, wanted):
                memory = self._common[name]
                with contextlib.suppress(RuntimeError), torch.inference_mode():
                    scatter_from_rank0(
                        memory, None if self._ranks.rank else LazyFullTensor.of(memory), self._ranks
                    )
            lost = {
                name for name in lost if name not in self._common or not self._tensors[name].is_as_before()
            }
        return [name for name in self._tensors if name in lost]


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
    def __init__(self, tensor: Tensor) -> None:
        self.tensor, self._requires_grad = tensor, tensor.requires_grad
        self.memory = tensor.data if is_plain(tensor) and not is_sharded(tensor) else None
        self.values: LazyFullTensor | None = None
        self.mark, self._gradient = self._take_mark(), None
        if tensor.is_leaf:  # out of reach of a cast, and of a backward pass
            self._gradient, tensor.grad = tensor.grad, None

    def _take_mark(self) -> tuple[Any, ...]:
        tensor = self.tensor
        writes = 0 if is_plain(tensor) or tensor.is_inference() else tensor._version
        return tensor.dtype, tensor.shape, writes, checksum_of(tensor)

    def restore(self) -> bool:
        tensor, values = self.tensor, self.values
        try:
            if self.memory is not None:
                tensor.data = self.memory
            if tensor.requires_grad != self._requires_grad:
                tensor.requires_grad_(self._requires_grad)
            if tensor.is_leaf:
                tensor.grad = self._gradient
            if values is not None and not _are_equal(
                values, LazyFullTensor.of(local := to_local(tensor).data)
            ):
                with torch.inference_mode():
                    fill_local_shard(local, values)
        except RuntimeError, OSError:
            return False
        return self.is_as_before()

    def is_as_before(self) -> bool:
        return self._take_mark() == self.mark


def _are_equal(one: LazyFullTensor, other: LazyFullTensor) -> bool:
    return all(map(torch.equal, map(bytes_of, one.pieces()), map(bytes_of, other.pieces()), strict=False))
