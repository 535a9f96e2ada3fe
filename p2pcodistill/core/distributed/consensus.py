"""How the ranks of a group reach the same decision at the same step, without ever waiting for the network.

At some step boundaries, every rank makes a proposal. Rank 0's bulletin (the newest offer of each teacher, how old the
versions in use are, whether to stop) is broadcast, the ranks' votes on the candidates that each decodes are reduced to the
lowest, and their tallies of how the teachers did are added up. All this runs in the background and is concluded at the next
step boundary, where every rank sees the same result. All calls are made from the training thread, at the same steps on every
rank. The collectives have a gloo group of their own.
"""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import NamedTuple

import msgpack
import torch
import torch.distributed as dist
from torch import Tensor

from p2pcodistill.core.checkpoint.chain import MAX_CHAIN_FRAMES
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.checkpoint.offer import Offer, read_offer
from p2pcodistill.core.codistill.exchange import Inbox

WAIT_TOLD_S = 60
"""After waiting for another rank this long, say so."""
_logger = logging.getLogger("p2pcodistill")
# An offer's folder may be as long as Linux allows; a frame's file name and version need less than this.
_MAX_FOLDER_BYTES = 4096
_MAX_FRAME_BYTES = 128
_MAX_OFFER_BYTES = 128 + _MAX_FOLDER_BYTES + _MAX_FRAME_BYTES * MAX_CHAIN_FRAMES


class Vote(IntEnum):
    """A rank's vote on the candidate for one teacher. The lowest of all ranks' votes decides."""

    REFUSE = -2
    """It is not acceptable on this rank."""
    GONE = -1
    """Its file is gone, replaced by a newer one."""
    WAIT = 0
    """There is no candidate, or it is still being decoded."""
    READY = 1
    """It has been decoded and may be loaded."""


class Ages(NamedTuple):
    """The age in seconds of two versions of a teacher since they were announced: the one in use, and the candidate."""

    in_use_s: float = 0.0
    candidate_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Decision:
    """The result of a round, the same on every rank.

    It holds rank 0's inbox (without `known_ages_s` and `finished`), the teachers' ages and the student's last held-out loss
    on rank 0 when the round began, the lowest vote for each teacher, and the sum of the tallies (int64). `is_slow` is
    what rank 0 proposed. Of a teacher in fragments, only rank 0 knows all frames.
    """

    inbox: Inbox
    ages: Mapping[str, Ages]
    votes: Mapping[str, Vote]
    tally: Tensor
    held_out_loss: float | None = None
    is_slow: bool = False


class Agreement:
    """Rounds of agreement about `teachers`, the same on every rank. `process_group` is a gloo group; None for a single rank.

    A tally has `num_columns` numbers in each row, which are as many as there are teachers, unless `num_rows` is given.
    """

    def __init__(
        self,
        teachers: Sequence[str],
        process_group: dist.ProcessGroup | None,
        *,
        num_columns: int,
        num_rows: int | None = None,
    ) -> None:
        self._teachers = tuple(teachers)
        self._group = process_group
        self._max_bulletin_bytes = 64 + _MAX_OFFER_BYTES * len(self._teachers)
        self._works: list[dist.Work] = []
        self._is_open = False
        self._has_told = False
        self._series: dict[str, Offer] = {}  # of the present round; the bulletin only has their last frames
        # These buffers are never released. Whoever drops the last reference to a tensor needs the interpreter, and if that
        # is gloo's thread, a process that is about to exit aborts. They are on the CPU, whatever the script's default device
        # is.
        self._bulletin = torch.zeros(self._max_bulletin_bytes, dtype=torch.uint8, device="cpu")
        self._votes = torch.zeros(len(self._teachers), dtype=torch.int32, device="cpu")
        shape = (len(self._teachers) if num_rows is None else num_rows, num_columns)
        self._tally = torch.zeros(shape, dtype=torch.int64, device="cpu")

    @property
    def is_alone(self) -> bool:
        """Whether there is no other rank to agree with."""
        return self._group is None

    def propose(
        self,
        inbox: Inbox,
        ages: Mapping[str, Ages],
        votes: Mapping[str, Vote],
        tally: Tensor,
        held_out_loss: float | None = None,
        is_slow: bool = False,
    ) -> None:
        """Begin a round, which `conclude` has to end before the next one. On ranks other than 0, only votes and tally
        count."""
        assert not self._is_open, "the last round has not been concluded"
        self._is_open = True
        self._series = {name: offer for name, offer in inbox.offers.items() if offer.is_series}
        self._bulletin.copy_(self._encode(inbox, ages, held_out_loss, is_slow))
        self._tally.copy_(tally)
        self._votes.copy_(
            torch.tensor([votes[teacher] for teacher in self._teachers], dtype=torch.int32, device="cpu")
        )
        if self._group is not None:
            group = self._group
            self._works = [dist.broadcast(self._bulletin, group=group, group_src=0, async_op=True)]
            if self._teachers:
                self._works.append(dist.all_reduce(self._votes, dist.ReduceOp.MIN, group, async_op=True))
                self._works.append(dist.all_reduce(self._tally, dist.ReduceOp.SUM, group, async_op=True))

    def conclude(self) -> Decision | None:
        """Wait until all ranks have made their proposals, and return the decision; None if no round has begun."""
        if not self._is_open:
            return None
        with self._told_if_slow():
            for work in self._works:
                work.wait()
        inbox, ages, held_out_loss, is_slow = self._decode(self._bulletin)
        inbox = replace(
            inbox, offers={name: self._series.get(name, offer) for name, offer in inbox.offers.items()}
        )
        votes = dict(zip(self._teachers, map(Vote, self._votes.tolist()), strict=True))
        self._is_open = False
        self._works = []
        return Decision(inbox, ages, votes, self._tally.clone(), held_out_loss, is_slow)

    @contextlib.contextmanager
    def _told_if_slow(self) -> Iterator[None]:
        """Say once, if waiting takes long, what the reason may be."""
        if self._has_told or all(work.is_completed() for work in self._works):
            yield
            return
        timer = threading.Timer(WAIT_TOLD_S, self._tell)
        timer.daemon = True
        timer.start()
        try:
            yield
        finally:
            timer.cancel()

    def _tell(self) -> None:
        self._has_told = True
        rank = dist.get_rank(self._group)
        is_pair = dist.get_world_size(self._group) == 2
        _logger.warning(
            "rank %d has waited for %d s for %s to call codistiller.step(). Unless that one is evaluating, not all make the "
            "same number of steps: give each as many batches (drop_last=True), and do not use DDP's model.join()",
            rank,
            WAIT_TOLD_S,
            f"rank {1 - rank}" if is_pair else "another rank, which has no line like this one,",
        )

    def _encode(
        self, inbox: Inbox, ages: Mapping[str, Ages], held_out_loss: float | None, is_slow: bool
    ) -> Tensor:
        offers = [
            (
                offer.incarnation,
                offer.step,
                offer.folder,
                offer.frames[-1:] if offer.is_series else offer.frames,
                offer.num_repairs,
            )
            if (offer := inbox.offers.get(teacher))
            else None
            for teacher in self._teachers
        ]
        announced = [inbox.announced.get(teacher) for teacher in self._teachers]
        known_ages = [ages.get(teacher, Ages()) for teacher in self._teachers]
        trusted_from = [inbox.trusted_from.get(teacher) for teacher in self._teachers]
        body: bytes = msgpack.packb(
            (inbox.stop_requested, offers, announced, trusted_from, known_ages, held_out_loss, is_slow)
        )
        bulletin = bytearray(self._max_bulletin_bytes)
        bulletin[: len(body) + 4] = len(body).to_bytes(4, "little") + body
        assert len(bulletin) == self._max_bulletin_bytes, "folder, names and number of frames are capped"
        return torch.frombuffer(bulletin, dtype=torch.uint8)

    def _decode(self, bulletin: Tensor) -> tuple[Inbox, dict[str, Ages], float | None, bool]:
        data = bulletin.numpy().tobytes()
        body = msgpack.unpackb(data[4 : 4 + int.from_bytes(data[:4], "little")])
        stop_requested, offers, announced, trusted_from, ages, held_out_loss, is_slow = body
        inbox = Inbox(
            {
                teacher: read_offer(teacher, *offer)
                for teacher, offer in zip(self._teachers, offers, strict=True)
                if offer is not None
            },
            stop_requested,
            self._read_versions(announced),
            self._read_versions(trusted_from),
        )
        named_ages = {teacher: Ages(*age) for teacher, age in zip(self._teachers, ages, strict=True)}
        return inbox, named_ages, held_out_loss, is_slow

    def _read_versions(self, versions: Sequence[list[int] | None]) -> dict[str, Version]:
        named = zip(self._teachers, versions, strict=True)
        return {teacher: Version(*version) for teacher, version in named if version is not None}
