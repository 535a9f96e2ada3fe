"""The state of the teachers' checkpoints that rank 0 broadcasts to the other ranks at the start of each consensus round."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

import msgpack

from p2pcodistill.core.checkpoint.chain import MAX_CHAIN_FRAMES
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.checkpoint.offer import CheckpointOffer, read_offer

# An offer's folder may be as long as Linux allows; a frame's file name and version need less than 128 bytes.
_MAX_TEACHER_BYTES = 256 + 4096 + 128 * MAX_CHAIN_FRAMES


class TeacherStatus(NamedTuple):
    """The broadcast message. The first three fields are those of the `ExchangeInbox`. Of a checkpoint in fragments, only
    the last frame is included."""

    offers: Mapping[str, CheckpointOffer]
    newest: Mapping[str, Version]
    trusted_from: Mapping[str, Version]
    ages_s: Mapping[str, tuple[float, float]]
    """For each teacher, the seconds since its loaded version was announced, and since its candidate was."""
    held_out_loss: float | None
    is_slow: bool
    is_sign_of_life_due: bool = False
    has_stalled: bool = False

    def encode(self) -> bytes:
        offers = [
            (name, *it.version, it.folder, it.frames[-1:] if it.is_series else it.frames, it.num_repairs)
            for name, it in self.offers.items()
        ]
        return bytes(msgpack.packb((offers, *self[1:])))

    @classmethod
    def decode(cls, data: bytes) -> TeacherStatus:
        offers, newest, trusted_from, *rest = msgpack.unpackb(data, use_list=False)
        return cls(
            {name: read_offer(name, *offer) for name, *offer in offers},
            {name: Version(*version) for name, version in newest.items()},
            {name: Version(*version) for name, version in trusted_from.items()},
            *rest,
        )


def max_status_bytes(teachers: Iterable[str]) -> int:
    """Return an upper bound for the encoded size of a `TeacherStatus` about these `teachers`."""
    return 64 + sum(_MAX_TEACHER_BYTES + 4 * len(name.encode()) for name in teachers)
