"""How a site that synchronises with its neighbours reports its training progress: a `RunPosition` in each checkpoint, and
a `ProgressReport` between checkpoints.

A position is sent as the tensor `METADATA`, which is not part of the model's schema. If the site's script has rolled its
weights back, that tensor also has a mark that says so. A site that sends no position then sends the tensor for the mark
alone.
"""

from __future__ import annotations

import math
import struct
from dataclasses import replace
from typing import NamedTuple

import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.snapshot import METADATA, Snapshot

_LAYOUT = struct.Struct("<4sdd?")
_MAGIC, _ROLLED_BACK = b"pos1", b"bk"
_PACE_LAYOUT = struct.Struct("<dddd?")
POSITION_BYTES = _LAYOUT.size


class RunPosition(NamedTuple):
    """The progress at which a checkpoint was taken. Both numbers are fractions of the site's run. `progress` exceeds 1 if
    the run is longer than was assumed."""

    progress: float
    interval: float
    """The usual time between two exchanges."""
    is_last: bool

    def to_tensor(self) -> Tensor:
        """The tensor `METADATA`."""
        return torch.tensor([*_LAYOUT.pack(_MAGIC, *self)], dtype=torch.uint8, device="cpu")

    def add_to(self, snapshot: Snapshot) -> Snapshot:
        """The same snapshot, with this position."""
        return _with_note(snapshot, self.to_tensor())

    @classmethod
    def read_from(cls, note: Tensor | None) -> RunPosition | None:
        """The position in a peer's tensor `METADATA`; None for anything else."""
        if note is None or note.dtype != torch.uint8 or note.shape != (POSITION_BYTES,):
            return None
        magic, progress, interval, is_last = _LAYOUT.unpack(bytes(note.tolist()))
        is_valid = (
            magic.startswith((_MAGIC, _ROLLED_BACK)) and 0 <= progress < math.inf and 1e-12 < interval <= 1
        )
        return cls(progress, interval, is_last) if is_valid else None


def _with_note(snapshot: Snapshot, note: Tensor) -> Snapshot:
    return replace(
        snapshot, tensors=snapshot.tensors | {METADATA: note}, buffers=snapshot.buffers | {METADATA}
    )


def mark_rolled_back(snapshot: Snapshot, position: RunPosition | None, mark: int) -> Snapshot:
    """The same snapshot, which also says how far its weights have been rolled back. Zeros are no position."""
    packed = _LAYOUT.pack(
        _ROLLED_BACK + mark.to_bytes(2, "little"), *(position or RunPosition(0.0, 0.0, is_last=False))
    )
    return _with_note(snapshot, torch.tensor([*packed], dtype=torch.uint8, device="cpu"))


def rollback_mark(note: Tensor | None) -> int | None:
    """The mark in a peer's tensor `METADATA`, if there is one."""
    if note is None or note.dtype != torch.uint8 or note.shape != (POSITION_BYTES,):
        return None
    packed = bytes(note.tolist())
    return int.from_bytes(packed[2:4], "little") if packed.startswith(_ROLLED_BACK) else None


ONLY_TEACHING = RunPosition(1.0, 1e-9, is_last=True)
"""The report of a site that offers a finished model, and trains nothing. No run has so short an interval."""


class ProgressReport(NamedTuple):
    """A site's progress between checkpoints. All numbers are fractions of its run."""

    progress: float
    published: float
    """The progress at its last exchange."""
    interval: float
    """The present time between two exchanges: shorter than usual at the start, and longer on a weak link."""
    shortest: float
    """The shortest interval that the site can follow."""
    is_last: bool

    def encode(self) -> bytes:
        """What `gossip.messages.Pace` carries."""
        return _PACE_LAYOUT.pack(*self)

    @classmethod
    def decode(cls, data: bytes) -> ProgressReport | None:
        """The pace in a peer's bytes, to which later releases may add; None for anything else."""
        if len(data) < _PACE_LAYOUT.size:
            return None
        pace = cls(*_PACE_LAYOUT.unpack_from(data))
        is_valid = all(0 <= each < math.inf for each in pace) and 1e-12 < pace.shortest <= 1
        return pace if is_valid else None


WITHDRAWN = ProgressReport(0.0, 0.0, 0.0, 1e-9, is_last=True).encode()
"""What a site reports in place of its progress while it cannot publish. It gives no progress away, and no real pace has the
interval 0."""
