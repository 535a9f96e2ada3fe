"""Blocking collectives on a few numbers, with which the ranks of a site reach the same decisions."""

from __future__ import annotations

import struct
from datetime import timedelta
from typing import Any, cast

import msgpack
import torch
import torch.distributed as dist
from torch import Tensor

COLLECTIVE_TIMEOUT = timedelta(hours=3)
"""How long the other ranks wait while rank 0 evaluates. If a rank dies, torchrun notices immediately."""
_HEAD = struct.Struct("<Q504s")
"""The size of an object and its first bytes, so that a small object takes only one collective."""


class Ranks:
    """The ranks of a site. Each method waits for all of them, and takes tensors on the CPU.

    Args:
        group: A gloo group of all ranks; None for a single rank.
    """

    def __init__(self, group: dist.ProcessGroup | None = None) -> None:
        self.group = group
        self.rank: int = 0 if group is None else group.rank()
        """The number of this rank, from 0."""
        self.world_size: int = 1 if group is None else group.size()
        """The number of ranks."""

    def broadcast(self, numbers: Tensor) -> None:
        """Give all ranks the numbers of rank 0.

        Args:
            numbers: They are replaced in place.
        """
        if self.group is not None:
            dist.broadcast(numbers, group=self.group, group_src=0)

    def broadcast_object(self, value: object, src: int = 0) -> Any:
        """Give all ranks the plain data of one rank. Nothing is pickled.

        Args:
            value: None, a number, text, bytes, or lists and dicts of these.
            src: The rank whose value counts.

        Returns:
            That value. Tuples may have become lists.
        """
        if self.group is None:
            return value
        data = msgpack.packb(value, unicode_errors="surrogatepass") if self.rank == src else b""
        head = self._broadcast_bytes(_HEAD.pack(len(data), data), src)
        size, first = _HEAD.unpack(head)
        data = first[:size] if size <= len(first) else self._broadcast_bytes(data.ljust(size), src)
        return msgpack.unpackb(data, unicode_errors="surrogatepass", strict_map_key=False)

    def _broadcast_bytes(self, data: bytes, src: int) -> bytes:
        buffer = bytearray(data)
        dist.broadcast(torch.frombuffer(buffer, dtype=torch.uint8), group=self.group, group_src=src)
        return bytes(buffer)

    def all_reduce(self, numbers: Tensor) -> None:
        """Give all ranks the sums of their numbers.

        Args:
            numbers: They are replaced in place.
        """
        if self.group is not None:
            dist.all_reduce(numbers, dist.ReduceOp.SUM, self.group)

    def min_max(self, number: int) -> tuple[int, int]:
        """Compare a number between the ranks.

        Args:
            number: That of this rank.

        Returns:
            The lowest and the highest.
        """
        if self.group is None:
            return int(number), int(number)
        ends = torch.tensor([number, -number], device="cpu")
        dist.all_reduce(ends, dist.ReduceOp.MIN, self.group)
        lowest, negative_highest = ends.tolist()
        return lowest, -negative_highest

    def barrier(self) -> None:
        """Return once all ranks have called this."""
        self.min_max(0)


def new_gloo_group() -> dist.ProcessGroup | None:
    """On all ranks, at the same point: a new group of them all. None if there is only one."""
    if not (dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1):
        return None
    return cast("dist.ProcessGroup", dist.new_group(backend="gloo", timeout=COLLECTIVE_TIMEOUT))
