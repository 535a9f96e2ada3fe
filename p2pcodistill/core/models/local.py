"""*Local tensors*: parameters and buffers that a site declares private, like the personalisation layers of FedPer. They
are neither sent nor overwritten, and may differ in shape between sites.

A teacher combines a neighbour's other tensors with the current values of this site's local ones.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Collection, Sequence
from fnmatch import fnmatchcase

import torch
from torch import Tensor, nn

from p2pcodistill.core.checkpoint.snapshot import own_names, own_tensors
from p2pcodistill.core.distributed.shards import is_sharded, to_local
from p2pcodistill.core.models.copying import in_training_mode, merged_by_eval
from p2pcodistill.core.models.sharding import has_shards, reshard
from p2pcodistill.errors import ConfigError

SMALL_BUFFER_BYTES = 1 << 16
"""Modules may count or cache in small buffers, so each copy needs its own. Large ones are packed weights or tables."""
_NUM_SHOWN = 6
"""Of the first names of a model, and of its last."""
_CLASSES_MARK = re.compile(r"(^|\.)classes_[0-9a-f]{16,}$")
"""The buffer by which a built-in task says what the rows of its head mean."""


def patterns_of(local: object) -> tuple[str, ...]:
    """The patterns that a script has passed as `local`. Raises ConfigError."""
    patterns = [local] if isinstance(local, str) else () if local is None else local
    if not isinstance(patterns, Collection) or not all(isinstance(each, str) for each in patterns):
        raise ConfigError('local= takes a list of the names of tensors, or of patterns such as ["head.*"]')
    return tuple(patterns)


def find_local(module: nn.Module, patterns: Sequence[str]) -> frozenset[str]:
    """The names of the tensors that these `patterns` match. A tied one is local under all its names, or it would travel
    under another. Raises ConfigError for a pattern that matches nothing."""
    tensors = dict(own_tensors(module)) if patterns else {}
    places = {name: _place(tensor) for name, tensor in tensors.items()}
    matched: set[object] = set()
    for pattern in patterns:
        found = {place for name, place in places.items() if name == pattern or fnmatchcase(name, pattern)}
        if not found:
            raise ConfigError(
                f"the local pattern {pattern!r} matches no tensor of the model: correct it, in local= or in "
                f"codistillation.local. {_shown([*tensors], pattern)}"
            )
        matched |= found
    local = {name for name, place in places.items() if place in matched}
    if has_local_head(module, local):
        local.update(filter(_CLASSES_MARK.search, tensors))
    return frozenset(local)


def _place(tensor: Tensor) -> object:
    """Equal for tied tensors, also if loading with `assign=True` has made two objects of them."""
    is_plain = type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided
    return (tensor.device, tensor.data_ptr()) if is_plain and tensor.data_ptr() else id(tensor)


def _shown(names: list[str], pattern: str) -> str:
    if len(names) <= 2 * _NUM_SHOWN:
        return f"Its names are {', '.join(names)}"
    word = pattern.strip("*.")
    nearest = [name for name in names if word in name][:3] or difflib.get_close_matches(pattern, names)
    listed = ", ".join([*names[:_NUM_SHOWN], "...", *names[-_NUM_SHOWN:]])
    return f"Its {len(names)} names are {listed}" + (
        f"; the nearest: {', '.join(nearest)}" if nearest else ""
    )


def has_local_head(module: nn.Module, local: Collection[str], num_classes: int | None = None) -> bool:
    """Whether the site has classes of its own: the last matrix with a row for each is `local`, or else the last of all."""
    rows = _rows_of_matrices(module) if local else {}
    heads = [name for name, num_rows in rows.items() if num_rows == num_classes] or [*rows]
    return bool(heads) and heads[-1] in local


def has_local_tokens(module: nn.Module, local: Collection[str], num_tokens: int) -> bool:
    """Whether the site has tokens of its own: all matrices with a row for each are `local`. They may be padded."""
    rows = _rows_of_matrices(module) if local else {}
    fewest = min((num_rows for num_rows in rows.values() if num_rows >= num_tokens), default=None)
    return fewest is not None and all(name in local for name in rows if rows[name] == fewest)


def has_local_inputs(module: nn.Module, local: Collection[str], num_features: int) -> bool:
    """Whether the site has features of its own: the first matrix with a column for each is `local`, or else the first of
    all."""
    matrices, tensors = [*_rows_of_matrices(module)] if local else [], dict(own_tensors(module))
    readers = [name for name in matrices if tensors[name].shape[1] == num_features] or matrices
    return bool(readers) and readers[0] in local


def _rows_of_matrices(module: nn.Module) -> dict[str, int]:
    tensors = own_tensors(module)
    return {name: each.shape[0] for name, each in tensors if isinstance(each, nn.Parameter) and each.ndim > 1}


def is_small_buffer(buffer: Tensor) -> bool:
    """Whether each copy of a model needs its own. A sparse one is a table, such as the edges of a graph."""
    return buffer.layout == torch.strided and buffer.nbytes < SMALL_BUFFER_BYTES


class SharedLocalTensors:
    """Lets the frozen `copy` of a model compute with the tensors of `student` that have these `names`.

    Parameters share the student's storage, so they take no memory, and follow each update at once. Those that are
    sharded, or that eval mode changes, are copied by `renew`, like small buffers: nothing that a teacher does may reach
    the student.
    """

    def __init__(self, student: nn.Module, copy: nn.Module, names: Collection[str]) -> None:
        self._student, self._copy = student, copy
        own, theirs = (_holders(each) if names else {} for each in (student, copy))
        self._holders = [(own[name], theirs[name], name.rpartition(".")[2]) for name in sorted(names)]
        self._is_sharded = bool(names) and has_shards(student)
        self._merges = bool(names) and bool(merged_by_eval(student))
        self.renew()

    @torch.no_grad()
    def renew(self) -> None:
        """Between two updates: follow the student, whose tensors may have changed or have been replaced."""
        if self._is_sharded:
            reshard(self._student)
            reshard(self._copy)
        if self._merges:
            with in_training_mode(self._student), in_training_mode(self._copy):
                self._renew()
        else:
            self._renew()

    def _renew(self) -> None:
        for lender, borrower, key in self._holders:
            if key in lender._buffers:
                buffer = _tensor(lender, key)
                borrower._buffers[key] = buffer.clone() if is_small_buffer(buffer) else buffer
                continue
            own, theirs = _tensor(lender, key), _tensor(borrower, key)
            if theirs is own or type(to_local(own).data) is not Tensor:  # frozen, and shared or packed
                continue
            if is_sharded(own) or self._merges or theirs.dtype != own.dtype:
                to_local(theirs).copy_(to_local(own))
            elif theirs.data_ptr() != own.data_ptr():
                theirs.data = own.data


def _holders(module: nn.Module) -> dict[str, nn.Module]:
    """The submodule that has each tensor, by the tensor's own name."""
    own_name = own_names(module)
    return {
        own_name(f"{path}.{key}".lstrip(".")): part
        for path, part in module.named_modules(remove_duplicate=False)
        for key in (*part._parameters, *part._buffers)
    }


def _tensor(holder: nn.Module, key: str) -> Tensor:
    tensor = holder._buffers[key] if key in holder._buffers else holder._parameters[key]
    assert tensor is not None, "a pattern has matched it"
    return tensor
