"""A site decodes an earlier version of its contribution from lossy frames in files, with real threads and ranks."""

import functools
import queue
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from helpers.patience import GENEROUS_S
from helpers.ranks import fork_ranks, run_ranks
from torch import Tensor

from benchmarks.sites.as_if_large import in_fragments
from p2pcodistill.core.checkpoint.offer import ChainFile, CheckpointOffer
from p2pcodistill.core.checkpoint.snapshot import Snapshot
from p2pcodistill.core.config.codistillation import FramesConfig
from p2pcodistill.core.distributed.rpc import RankRpc
from p2pcodistill.core.group.exchange import RankExchange
from p2pcodistill.core.group.link_messages import FrameReady, FrameTaken, KeyframeWanted
from p2pcodistill.core.group.receiving import FrameReceiver
from p2pcodistill.core.group.sending import FrameSender
from p2pcodistill.federated.global_model import vectors
from p2pcodistill.federated.global_model.contribution import Contribution, ContributionMetadata, FlatLayout
from p2pcodistill.federated.global_model.owners import VectorShards
from p2pcodistill.federated.global_model.replay import ContributionReplay
from p2pcodistill.federated.global_model.series import ContributionDecoder, ContributionEncoder
from p2pcodistill.federated.global_model.training_stats import TrainingStats
from p2pcodistill.federated.global_model.vectors import WeightDeltas

SIZE = 4096
NUM_WEIGHTS = 2 * SIZE
START = torch.zeros(8)


class Site:
    """The exchange of the site `a`. The test stands in for its node."""

    def __init__(self, folder: Path, num_fragments: int, rpc: RankRpc) -> None:
        with in_fragments(NUM_WEIGHTS // num_fragments):
            self._layout = FlatLayout(Snapshot(0, {name: torch.zeros(SIZE) for name in "vw"}, {}))
        self._owners = VectorShards(self._layout.fragment_sizes, rpc, rank=rpc.rank)
        self._held = rpc.pair(self._layout.held_by(self._owners))
        self._generator = torch.Generator().manual_seed(0)
        self._folder, self._incarnation, self._number = folder, 0, 0
        self._messages: queue.SimpleQueue[object] = queue.SimpleQueue()
        self.exact_N = torch.zeros(NUM_WEIGHTS, dtype=torch.float16)
        self.metadata = ContributionMetadata()
        self.chain: list[ChainFile] = []
        self.launch()

    def launch(self) -> None:
        self._incarnation += 1
        self._encoder: ContributionEncoder | None = None
        self.receiver = FrameReceiver(self._folder, 1 << 20, self._messages.put)
        self.sender = FrameSender(self._folder, FramesConfig(), self._messages.put)
        self.exchange = RankExchange(self.sender, self.receiver, time.monotonic)
        parts = self._layout, self._held, self._owners
        self.exchange.follow_with(functools.partial(ContributionDecoder, *parts))
        if self.chain:
            self.exchange.prepare(self.offer()).result(GENEROUS_S)
            self.exchange.continue_chain("a")
            self.exchange.forget("a")

    def close(self) -> None:
        self.exchange.close()

    def offer(self) -> CheckpointOffer:
        return CheckpointOffer("a", *self.chain[-1].version, str(self._folder), tuple(self.chain))

    def train(self, num_exchanges: int) -> dict[int, Tensor]:
        """Returns what a receiver decodes of each new version."""
        received, first = {}, self.metadata.num_exchanges + 1
        for number in range(first, first + num_exchanges):
            self.exact_N = self.exact_N + torch.randn(NUM_WEIGHTS, generator=self._generator).half()
            self.metadata = replace(
                self.metadata, num_exchanges=number, work=TrainingStats(num_tokens=100 * number)
            )
            received[number] = self.publish(is_exact=False)
        return received

    def publish(self, *, is_exact: bool) -> Tensor:
        layout, owners = self._layout, self._owners
        amounts = owners.make(WeightDeltas, owners.dealt(self.exact_N))
        own = Contribution(self.metadata, amounts, owners.zeros(torch.int8), {})
        self._number += 1
        self._encoder = self._encoder or ContributionEncoder(
            layout, self._held, owners, START, tells_importance=False
        )
        self.exchange.publish(
            self._encoder.version(own, self._number, {}, is_exact=is_exact, fits_links=False)
        )
        self.store_version()
        received = self.exchange.prepare(replace(self.offer(), teacher="b")).result(GENEROUS_S)
        return owners.read(layout.from_reference(received).amounts, slice(0, NUM_WEIGHTS))

    def store_version(self) -> None:
        while True:
            frame = self._messages.get(timeout=GENEROUS_S)
            assert isinstance(frame, FrameReady)
            if frame.base_step is None:
                self.chain.clear()
            self.chain.append(ChainFile(self._incarnation, frame.step, Path(frame.path).name))
            self.exchange.obey(FrameTaken(frame.step, frame.base_step, accepted=True))
            if "fragment" not in frame.codec.split():
                return

    def begin_replay(self, number: int) -> ContributionReplay:
        return ContributionReplay(self.exchange, self._layout, self.offer(), self.metadata, number)

    def await_decoding(self) -> None:
        self.exchange.read(replace(self.offer(), teacher="b"), (), print).result(GENEROUS_S)

    def replayed(self, number: int) -> Tensor | None:
        replay = self.begin_replay(number)
        while not replay.poll():
            self.await_decoding()
        self.await_decoding()
        assert self.receiver.follower_of("a") is None, "the decoder's memory is free again"
        if replay.found is None:
            return None
        assert replay.found[:2] == (number, 100 * number)
        return self._owners.read(replay.found.amounts, slice(0, NUM_WEIGHTS))

    def found_of(self, received: dict[int, Tensor]) -> list[int]:
        """The versions that a replay finds. Each has to be as it was `received`, to the bit."""
        found = {number: each for number in received if (each := self.replayed(number)) is not None}
        assert all(torch.equal(each, received[number]) for number, each in found.items())
        return [*found]


@pytest.fixture(params=["small", "large", "fragments"])
def site(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    if request.param == "large":
        monkeypatch.setattr(vectors, "LARGE", 0)
    with closing(Site(tmp_path, 2 if request.param == "fragments" else 1, RankRpc())) as site:
        yield site


def test_lossy_frames_give_exactly_what_a_receiver_has_decoded(site: Site) -> None:
    received = site.train(4)

    assert not torch.equal(received[4], site.exact_N)
    assert site.found_of(received) == [1, 2, 3, 4]
    assert site.replayed(5) is None


def test_an_exact_repeat_is_preferred_to_the_lossy_frame_before_it(site: Site) -> None:
    lossy_N, exact_N = site.train(2)[2], site.exact_N
    site.publish(is_exact=True)
    site.train(1)

    assert not torch.equal(lossy_N, exact_N) and site.found_of({2: exact_N}) == [2]


def test_a_renewed_chain_reaches_back_to_the_version_that_it_has_copied(site: Site) -> None:
    received = site.train(2)
    site.exchange.obey(KeyframeWanted())
    site.store_version()
    received |= site.train(1)

    assert site.found_of(received) == [2, 3]


def test_a_node_that_is_back_gets_what_the_others_hold_and_the_chain_goes_on(site: Site) -> None:
    received = site.train(2)
    site.sender.begin_again(site.chain.clear)
    site.store_version()
    received |= site.train(1)

    assert site.found_of(received) == [2, 3]


def test_the_versions_of_a_launch_that_has_ended_are_found_in_the_next(site: Site) -> None:
    received = site.train(6)  # so many that a teacher would end with a keyframe
    site.close()
    site.launch()
    received |= site.train(1)

    assert site.found_of(received) == [*received]


@pytest.mark.each_value_once
@pytest.mark.parametrize("change", [{"stage": 2}, {"rollback": 1}, {"without": ("c",)}], ids=min)
def test_versions_from_before_a_new_beginning_are_passed_over(site: Site, change: dict[str, Any]) -> None:
    earlier, keyframe = site.train(3), site.chain[0]
    site.metadata = ContributionMetadata().with_history(**change)
    later = site.train(2)

    assert site.chain[0] == keyframe
    assert site.found_of(earlier | later) == [1, 2]


@pytest.mark.parametrize("is_pruned", [True, False], ids=["pruned", "damaged"])
def test_a_lost_frame_only_costs_the_versions_from_there_on(
    site: Site, tmp_path: Path, is_pruned: bool
) -> None:
    received = site.train(3)
    path = tmp_path / site.chain[-1].file_name
    received |= site.train(1)
    if is_pruned:
        path.unlink()
    else:
        path.write_bytes(path.read_bytes()[:-9])

    assert site.found_of(received) == [1, 2]


def test_a_poll_does_not_wait_for_a_busy_decoder(site: Site) -> None:
    site.train(2)
    is_free = threading.Event()
    site.exchange.read(site.offer(), site.chain[:1], lambda *_: is_free.wait(GENEROUS_S))
    has_ended = site.begin_replay(1).poll()
    is_free.set()

    assert not has_ended


def test_two_ranks_each_get_their_fragment_of_the_version(tmp_path: Path) -> None:
    run_ranks(__file__, tmp_path)

    assert (tmp_path / "found").read_text() == "[1, 2, 3]"


def rank_main(rank: int, folder: Path) -> None:
    dist.init_process_group("gloo", init_method=f"file://{folder / 'store'}", rank=rank, world_size=2)
    with closing(RankRpc.of_all_ranks()) as rpc, closing(Site(folder, 2, rpc)) as site:
        dist.barrier()
        if not rank:
            (folder / "found").write_text(str(site.found_of(site.train(3))))
    dist.destroy_process_group()


if __name__ == "__main__":
    fork_ranks(rank_main)
