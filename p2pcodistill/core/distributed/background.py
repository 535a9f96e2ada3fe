"""Collectives for a background thread, which can be abandoned when the other ranks have exited."""

from __future__ import annotations

import contextlib
import ctypes
import math
import time
from datetime import timedelta

import torch
import torch.distributed as dist

from p2pcodistill.core.distributed.stalls import mark_background_group

_PART_BYTES = 4 << 20
_GLANCE = timedelta(seconds=0.2)


class BackgroundGroup:
    """Wraps a gloo `group` that only one thread uses. Past `deadline_s`, waiting raises TimeoutError."""

    def __init__(self, group: dist.ProcessGroup) -> None:
        mark_background_group(group)
        self._group = group
        self.deadline_s = math.inf
        # Kept, so that gloo's threads never hold the last reference to a tensor (see `RankConsensus`).
        self._number = torch.zeros(1, dtype=torch.int64, device="cpu")
        self._buffer = bytearray(_PART_BYTES)

    def min(self, number: int) -> int:
        """The lowest of the ranks' numbers."""
        self._wait(self._group.allreduce(self._number.fill_(number), dist.ReduceOp.MIN))
        return int(self._number)

    def broadcast(self, data: bytearray) -> None:
        """Fill `data` with that of rank 0, which has the same length."""
        for start in range(0, len(data), _PART_BYTES):
            part = memoryview(data)[start : start + _PART_BYTES]
            if self._group.rank() == 0:
                self._buffer[: len(part)] = part
            self._part = torch.frombuffer(self._buffer, dtype=torch.uint8, count=len(part))
            self._wait(self._group.broadcast(self._part, 0))
            if self._group.rank() > 0:
                part[:] = memoryview(self._buffer)[: len(part)]

    def _wait(self, work: dist.Work) -> None:
        while not work.is_completed():
            if time.monotonic() > self.deadline_s:
                # Gloo cannot give up a collective, and destroying its group would wait for it: so that must never happen.
                ctypes.pythonapi.Py_IncRef(ctypes.py_object(self))
                raise TimeoutError("the other ranks do not take part")
            with contextlib.suppress(RuntimeError):  # it takes longer, or has failed
                work.wait(_GLANCE)
        work.wait()
