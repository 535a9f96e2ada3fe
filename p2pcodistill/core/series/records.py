"""The *record*, the last frame of a checkpoint that is sent in fragments. It has the fragments' checksums, and the small
tensors that belong to no fragment."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.snapshot import START, Snapshot
from p2pcodistill.errors import ChecksumError

CHECKSUMS = "p2pcodistill.fragments"
"""Name of the tensor by which a record names the versions of its fragments."""
_RECORD_START = "p2pcodistill.fragments.start"
"""The name of `START` in a record, whose few tensors would not allow one of that size."""
RECORD_SLACK_BYTES = 16 << 20
"""More than the metadata, the start and the checksums of a record take."""


def record_of(step: int, tensors: Mapping[str, Tensor], checksums: Sequence[Mapping[int, int]]) -> Snapshot:
    """The record with these `tensors`, which travel exactly. Each rank has the `checksums` of its own fragments."""
    named = {name: tensor for name, tensor in tensors.items() if name != START}
    if START in tensors:
        named[_RECORD_START] = tensors[START]
    named[CHECKSUMS] = _as_tensor(checksums)
    return Snapshot(step, named, {}, frozenset(named))


def as_whole(record: Reference) -> Reference:
    """The tensors of a record under the names that they have in a whole frame."""
    names = {START if name == _RECORD_START else name: name for name in record.tensors if name != CHECKSUMS}
    tensors = {new: record.tensors[old] for new, old in names.items()}
    return replace(record, tensors=tensors, dtypes={new: record.dtypes[old] for new, old in names.items()})


def require_named(record: Reference, checksums: Sequence[Mapping[int, int]]) -> None:
    """Raise ChecksumError unless the fragments with these `checksums` are those that the `record` names."""
    named = record.tensors[CHECKSUMS]
    if named.dtype != torch.uint8 or not torch.equal(named, _as_tensor(checksums)):
        raise ChecksumError("its fragments are not those that its record names")


def _as_tensor(checksums: Sequence[Mapping[int, int]]) -> Tensor:
    of_fragment = {index: checksum for of_rank in checksums for index, checksum in of_rank.items()}
    data = b"".join(of_fragment[index].to_bytes(8, "little") for index in sorted(of_fragment))
    return torch.tensor([*data], dtype=torch.uint8, device="cpu")
