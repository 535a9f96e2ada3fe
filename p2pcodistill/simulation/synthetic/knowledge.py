"""Who has learnt from whom: the content of synthetic checkpoints, in place of weights.

A site's knowledge is one number for each member. It combines the newest of the member's versions that has gone into it,
counted from 1, and the number of hops that it took. A newer version wins over an older one, and a shorter path over a longer
one, so knowledge is merged by taking the larger number. It travels as bytes, and is checked and hashed like any checkpoint.
"""

from __future__ import annotations

from functools import lru_cache
from typing import TypeAlias

import numpy as np
import numpy.typing as npt

Knowledge: TypeAlias = npt.NDArray[np.uint32]
"""One number for each member, in member order: 0 for nothing, else version * 4096 + 4095 - hops."""

_HOPS_BITS = 12
"""Enough for any path between a thousand sites. The other 20 bits allow a million versions."""
MAX_HOPS = (1 << _HOPS_BITS) - 1
MAX_VERSION = (1 << 32 - _HOPS_BITS) - 1
BYTES_PER_MEMBER = 4
_WIRE_DTYPE = np.dtype("<u4")
_MAX_REMEMBERED = 2048


def nothing(num_members: int) -> Knowledge:
    """The knowledge of a site that has not started."""
    return np.zeros(num_members, np.uint32)


def learn_own(knowledge: Knowledge, member: int, version: int) -> None:
    """Record that `member` itself is at `version`."""
    assert 0 < version <= MAX_VERSION
    knowledge[member] = version << _HOPS_BITS | MAX_HOPS


def learn(knowledge: Knowledge, other: Knowledge) -> None:
    """Merge `other` into `knowledge`: newer versions, and shorter paths."""
    np.maximum(knowledge, other, out=knowledge)


def pass_on(knowledge: Knowledge) -> Knowledge:
    """A teacher's knowledge as its student sees it: one hop further."""
    passed: Knowledge = np.subtract(knowledge, (knowledge & MAX_HOPS).astype(np.bool_))
    return passed


def hops_of(knowledge: Knowledge) -> Knowledge:
    """The number of hops to each member of whom anything is known."""
    hops: Knowledge = np.subtract(np.uint32(MAX_HOPS), knowledge & MAX_HOPS)
    return hops


def encode_knowledge(knowledge: Knowledge, num_bytes: int) -> bytes:
    """A frame of `num_bytes`, padded with zeros. It has to have at least BYTES_PER_MEMBER for each member."""
    data = knowledge.astype(_WIRE_DTYPE).tobytes()
    assert len(data) <= num_bytes
    return data.ljust(num_bytes, b"\0")


def decode_knowledge(data: bytes, num_members: int) -> Knowledge:
    """The inverse of `encode_knowledge`."""
    return np.frombuffer(data, _WIRE_DTYPE, num_members).astype(np.uint32, copy=False)


@lru_cache(maxsize=_MAX_REMEMBERED)
def take_over(data: bytes, num_members: int) -> Knowledge:
    """The knowledge in a teacher's frame as its students see it. All of them share the cached array, which is read-only."""
    taken = pass_on(decode_knowledge(data, num_members))
    taken.setflags(write=False)
    return taken
