"""Frames reach all ranks of a job. The ranks are threads here, each with a gloo group of its own."""

from __future__ import annotations

import errno
import random
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import pytest
import torch.distributed as dist
from helpers.patience import GENEROUS_S

from p2pcodistill.core.checkpoint.offer import ChainFile, CheckpointOffer
from p2pcodistill.core.group.job import broadcast
from p2pcodistill.core.group.job.broadcast import FrameBroadcast
from p2pcodistill.core.group.receiving import NotDeliveredError
from p2pcodistill.errors import MachineError, MalformedError, OversizedError

FRAMES = {"key": random.Random(0).randbytes(9 << 20), "first": b"delta", "second": b"another delta"}
OFFER = CheckpointOffer(
    "tokyo", 1, 3, "", tuple(ChainFile(1, step, name) for step, name in enumerate(FRAMES))
)


class Node:
    """What rank 0 gets over its link."""

    def __init__(self) -> None:
        self.frames = dict(FRAMES)
        self.asked: list[str] = []

    def size_of(self, teacher: str, name: str) -> int:
        self.asked.append(name)
        if name not in self.frames:
            raise OSError(errno.ENOENT, "at the node")
        return len(self.frames[name])

    def fetch(self, teacher: str, name: str, num_bytes: int) -> Iterator[bytes]:
        yield from (self.frames[name][:3], self.frames[name][3:])


class Ranks:
    def __init__(self, threads: ThreadPoolExecutor, num_ranks: int) -> None:
        self.threads, self.node = threads, Node()
        store, node = dist.HashStore(), self.node

        def make(rank: int) -> FrameBroadcast:
            group: Any = dist.ProcessGroupGloo(store, rank, num_ranks, timedelta(seconds=GENEROUS_S))
            return FrameBroadcast(group, node if rank == 0 else None, 10 << 20)

        self.broadcasts = list(threads.map(make, range(num_ranks)))

    def begin(self, rank: int, first: int = 0, refused: str = "") -> Future[dict[str, bytes]]:
        """What a rank gets that needs the chain from its frame `first` on."""

        def run() -> dict[str, bytes]:
            got = {}

            def apply(file: ChainFile, frame: memoryview) -> None:
                if file.file_name == refused:
                    raise MalformedError(refused)
                got[file.file_name] = bytes(frame)

            self.broadcasts[rank].deliver(OFFER, OFFER.frames[first:], apply)
            return got

        return self.threads.submit(run)

    def outcomes(self) -> list[Any]:
        """What each rank gets of the whole chain, or the type of its error."""
        begun = [self.begin(rank) for rank in range(len(self.broadcasts))]
        return [type(future.exception()) if future.exception() else future.result() for future in begun]


@pytest.fixture
def make_ranks(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[int], Ranks]]:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    with ThreadPoolExecutor(3) as threads:
        yield lambda num_ranks: Ranks(threads, num_ranks)


def test_each_rank_gets_the_frames_it_needs_and_each_is_fetched_once(make_ranks):
    ranks = make_ranks(3)
    begun = [ranks.begin(0, first=2), ranks.begin(1, first=0), ranks.begin(2, first=3)]
    assert [future.result() for future in begun] == [{"second": FRAMES["second"]}, FRAMES, {}]
    assert ranks.node.asked == list(FRAMES)


def test_a_rank_that_refuses_a_frame_stays_in_step(make_ranks):
    ranks = make_ranks(2)
    refusing, other = ranks.begin(0, refused="key"), ranks.begin(1)
    assert isinstance(refusing.exception(), MalformedError) and other.result() == FRAMES
    assert ranks.outcomes() == [FRAMES, FRAMES]


@pytest.mark.parametrize(
    ("content", "error"),
    [(None, FileNotFoundError), (b"", MalformedError), (bytes(11 << 20), OversizedError)],
    ids=["gone", "empty", "too large"],
)
def test_rank_zero_knows_why_a_frame_does_not_come_and_the_next_one_does(make_ranks, content, error):
    ranks = make_ranks(2)
    del ranks.node.frames["first"]
    ranks.node.frames |= {} if content is None else {"first": content}
    assert ranks.outcomes() == [error, NotDeliveredError]
    ranks.node.frames = FRAMES
    assert ranks.outcomes() == [FRAMES, FRAMES]


@pytest.mark.parametrize("closing", [0, 1])
def test_after_a_rank_has_closed_nobody_waits_for_it(make_ranks, closing):
    ranks = make_ranks(2)
    ranks.broadcasts[closing].stop()
    assert ranks.outcomes() == [NotDeliveredError, NotDeliveredError]
    assert isinstance(ranks.begin(1 - closing).exception(), NotDeliveredError)
    ranks.broadcasts[1 - closing].require_working()


def test_a_rank_that_closes_gives_up_on_one_that_never_takes_part(make_ranks, monkeypatch):
    monkeypatch.setattr(broadcast, "ABANDON_S", 0.0)
    ranks = make_ranks(2)
    waiting = ranks.begin(1)
    ranks.broadcasts[1].stop()
    assert isinstance(waiting.exception(GENEROUS_S / 2), NotDeliveredError)


def test_a_transfer_that_fails_is_not_the_frames_fault_and_ends_training(make_ranks):
    ranks = make_ranks(2)
    del ranks.broadcasts[1]  # which closes its connections
    assert isinstance(ranks.begin(0).exception(), NotDeliveredError)
    with pytest.raises(MachineError, match="launch the job again"):
        ranks.broadcasts[0].require_working()


def test_the_size_of_a_frame_is_asked_for_once():
    node: Any = Node()
    alone = FrameBroadcast(None, node, 10 << 20)
    assert alone.sizes_bytes(OFFER) == alone.sizes_bytes(OFFER) == [*map(len, FRAMES.values())]
    assert node.asked == list(FRAMES)
