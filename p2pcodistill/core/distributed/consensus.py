"""Lets a site's ranks reach the same decision at the same step, with asynchronous collectives that do not block training.

A round begins at one step boundary, runs in the background, and is concluded at the next. Rank 0's message
(`status_message`) is broadcast, the ranks' votes are reduced to their minimum, and their counters (`tally`) are summed.
All calls are made from the training thread, at the same steps on every rank.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from p2pcodistill.core.diagnostics import warn
from p2pcodistill.core.distributed.ranks import Ranks

WAIT_TOLD_S = 60
"""After waiting for another rank this long, say so."""
SLOW_STEP_S = 2.0
"""Steps that take longer are each followed by a round, which costs nothing in comparison."""
_LENGTH_BYTES = 4


class Decision(NamedTuple):
    """The result of a round, the same on every rank."""

    votes: list[int]
    tally: Tensor
    status_message: bytes


class RankConsensus:
    """Runs rounds among `ranks`, one at a time. Rank 0's messages have at most `max_status_bytes`."""

    def __init__(self, ranks: Ranks, max_status_bytes: int = 0) -> None:
        self._ranks = ranks
        self._works: list[dist.Work] | None = None
        other = (
            f"rank {1 - ranks.rank}"
            if ranks.world_size == 2
            else "another rank, which has no line like this one,"
        )
        self._of_waiting = (
            f"rank {ranks.rank} has waited for {WAIT_TOLD_S} s for {other} to call codistiller.step(). Unless that one is "
            "evaluating, not all make the same number of steps: give each as many batches (drop_last=True), and do not use "
            "DDP's model.join()"
        )
        # These buffers are never released. Whoever drops the last reference to a tensor needs the interpreter, and if that
        # is gloo's thread, a process that is about to exit aborts.
        self._votes = torch.zeros(0, dtype=torch.int64, device="cpu")
        self._tally = torch.zeros(0, dtype=torch.int64, device="cpu")
        self._status_message = torch.zeros(_LENGTH_BYTES + max_status_bytes, dtype=torch.uint8, device="cpu")

    def propose(self, votes: Sequence[int], tally: Tensor | None = None, status_message: bytes = b"") -> None:
        """Begin a round. All ranks pass as many `votes`, and a `tally` of integers in the same shape."""
        assert self._works is None, "the last round has not been concluded"
        self._votes.resize_(len(votes)).copy_(torch.tensor(votes, device="cpu"))
        if tally is not None:
            self._tally.resize_(tally.shape).copy_(tally)
        message = len(status_message).to_bytes(_LENGTH_BYTES, "little") + status_message
        self._status_message.numpy().data[: len(message)] = message
        self._works = []
        if (group := self._ranks.group) is None:
            return
        if len(self._status_message) > _LENGTH_BYTES:
            work = dist.broadcast(self._status_message, group=group, group_src=0, async_op=True)
            assert work is not None, "all ranks are in the group"
            self._works.append(work)
        for numbers, operation in ((self._votes, dist.ReduceOp.MIN), (self._tally, dist.ReduceOp.SUM)):
            if numbers.numel():
                self._works.append(dist.all_reduce(numbers, operation, group, async_op=True))

    def conclude(self) -> Decision | None:
        """Wait until all ranks have made their proposals, and return the decision; None if no round has begun."""
        if self._works is None:
            return None
        for work in self._works:
            is_done = work.is_completed()
            with contextlib.nullcontext() if is_done else warn.if_slow(WAIT_TOLD_S, self._of_waiting):
                work.wait()
        self._works = None
        message = self._status_message.numpy().data
        status_message = message[_LENGTH_BYTES:][: int.from_bytes(message[:_LENGTH_BYTES], "little")]
        return Decision(self._votes.tolist(), self._tally.clone(), bytes(status_message))
