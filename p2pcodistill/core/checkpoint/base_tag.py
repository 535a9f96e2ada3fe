"""A tag by which sites that fine-tune adapters compare their frozen base model and their adapter settings.

The model's schema (the names, shapes and dtypes of its tensors) already has a digest of the base. But that digest cannot
change, and no tensor can be added, without invalidating stored checkpoints. So the tag is stored in the lowest byte of
the first seven values of `snapshot.START`, the fingerprint of the initial weights. That changes them far less than the
tolerance with which fingerprints are compared:

    3 bytes   `_MAGIC`, whose lowest bit says whether the base is in float16
    2 bytes   digest of the settings that decide what adapters compute
    2 bytes   digest of the signs of the frozen weights, which no rounding changes

It only detects accidental mismatches. A site without a tag is compared by its schema alone.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

NUM_BYTES = 7
_MAGIC = 0xB5E7A2


class BaseTag(NamedTuple):
    """The dtype of a site's frozen base, and the digests of its adapter settings and of the base's signs."""

    is_half: bool
    settings: bytes
    signs: bytes

    def has_base_of(self, other: BaseTag) -> bool:
        """Whether bases with different digests are the same but for rounding.

        The digest rounds to bfloat16, which gives other values for weights that have been rounded to float16 before.
        """
        return self.is_half != other.is_half and self.signs == other.signs

    def to_bytes(self) -> bytes:
        """`NUM_BYTES` bytes."""
        return (_MAGIC | self.is_half).to_bytes(3, "big") + self.settings + self.signs

    @classmethod
    def from_bytes(cls, raw: bytes) -> BaseTag | None:
        """What `to_bytes` was called on; None for other bytes."""
        head = int.from_bytes(raw[:3], "big")
        return (
            cls(bool(head & 1), raw[3:5], raw[5:]) if len(raw) == NUM_BYTES and head & ~1 == _MAGIC else None
        )

    def write_into(self, start: Tensor) -> Tensor:
        """A copy of `start`, float32 on the CPU, with this tag. Zeros alone stay as they are: they have no tolerance."""
        if len(start) <= NUM_BYTES or not start.any():  # the last value tells whether training has ended
            return start
        bits = start.clone().view(torch.int32)
        tag = torch.tensor([*self.to_bytes()], dtype=torch.int32, device="cpu")
        bits[:NUM_BYTES] = bits[:NUM_BYTES] & ~0xFF | tag
        return bits.view(torch.float32)

    @classmethod
    def read_from(cls, start: Tensor | None) -> BaseTag | None:
        """The tag in a peer's `start`, if there is one."""
        if start is None or start.dtype != torch.float32 or start.ndim != 1:
            return None
        return cls.from_bytes(bytes((start[:NUM_BYTES].view(torch.int32) & 0xFF).tolist()))
