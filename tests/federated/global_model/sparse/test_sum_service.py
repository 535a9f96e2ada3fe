"""Nodes prune the logs that their checkpoint covers, and hand it to the members that need it and may have it."""

import errno
import random
from dataclasses import replace
from unittest.mock import Mock

import msgpack
import pytest
from core.node.worlds import BERLIN, IDENTITIES, KEYS, Recorder
from federated.global_model.test_start_service import Lab as StartLab
from federated.global_model.test_start_service import run

from p2pcodistill.core.checkpoint.log import CHECKPOINT, FETCHED, LogCoverage
from p2pcodistill.core.checkpoint.manifest import FramePart, codec_words
from p2pcodistill.core.checkpoint.store.store import FrameStore
from p2pcodistill.core.gossip import withholding
from p2pcodistill.core.gossip.codec import encode_message
from p2pcodistill.core.gossip.events import StatementDeclared
from p2pcodistill.core.gossip.fetching.pieces import PIECE_BYTES
from p2pcodistill.core.gossip.messages import ServiceMessage
from p2pcodistill.core.gossip.sessions import MAX_REFUSALS
from p2pcodistill.core.group.link_messages import ChainBroken, CheckpointWanted, FrameReady
from p2pcodistill.core.node.site import SiteRuntime
from p2pcodistill.core.transport.bandwidth import Lane
from p2pcodistill.core.transport.base import Closed, Received
from p2pcodistill.federated.global_model.sparse.service import MARK, SILENCE_S, SparseSumService, _body_id
from p2pcodistill.report.outgoing import Kind, items_of

NAMES = ("berlin", "tokyo", "oslo")
TAIL = 3
NUM_PIECES = 1 + 6 + 1


class Lab(Recorder):
    """A node whose ranks the test plays."""

    connect = StartLab.connect

    def __init__(self, folder, name):
        super().__init__(folder / "unused")
        self.folder = folder / name
        self.name = name
        self.pieces = []

    async def start(self, *, serves=True, **store_options):
        self.store.close()
        self.store = FrameStore(self.folder, site=self.name, keys=KEYS, **store_options)
        others = {name: [other for other in NAMES if other != name] for name in NAMES}
        role = replace(
            BERLIN,
            name=self.name,
            identity=IDENTITIES[self.name],
            teachers=others[self.name],
            students=others[self.name],
            students_of=others,
            neighbours_of=others,
        )
        world = replace(self.world, store=self.store)
        self.site = SiteRuntime(role, world, [SparseSumService(serves=serves)], Mock(load=list))
        await self.site.begin_launch()

    async def _hand_over(self, data, step, base_step, codec):
        path = self.folder / "outgoing"
        path.write_bytes(data)
        await self.site.signer.take(FrameReady(str(path), step, base_step, codec, bytes(32), 10**6), path)

    async def append(self, *steps, begins=False):
        for step in steps:
            codec = codec_words("sparse", FramePart.RECORD, log_length=TAIL)
            await self._hand_over(b"step", step, None if begins else step - 1, codec)

    async def store_sum(self, num_frames=3, **steps):
        index = LogCoverage(epoch="", steps=steps).encode()
        contents = [b"table", random.Random(self.name.encode() + index).randbytes(6 * PIECE_BYTES), index]
        for position, data in enumerate(contents[:num_frames]):
            part = FramePart.RECORD if data is index else FramePart.FRAGMENT
            await self._hand_over(data, position, None, codec_words(CHECKPOINT, part))

    def sum(self, origin=CHECKPOINT):
        return [each.path.read_bytes() for each in self.store.chain(origin)]

    def steps(self, origin):
        return [each.version.step for each in self.store.frames(origin)]

    async def want(self, *others, seconds=20, num_pieces=None):
        for _ in range(seconds):
            if not (self.sum() or self.site.compaction.index_of(FETCHED)):
                await self.site.pass_to_services(
                    CheckpointWanted(LogCoverage(epoch="", steps={"berlin": 4}).encode())
                )
            await run(self, *others, seconds=1, until=lambda: len(self.pieces) == num_pieces)
            if len(self.pieces) == num_pieces:
                return

    async def hear(self, peer, *fields):
        payload = encode_message(ServiceMessage(MARK + msgpack.packb(fields)))
        await self.site.receive(Received(peer, Lane.CONTROL, payload))


@pytest.fixture
async def labs(tmp_path):
    """Berlin and Oslo have stored sums. Tokyo is new, and has only met Berlin."""
    made = berlin, tokyo, oslo = [Lab(tmp_path, name) for name in NAMES]
    for lab in made:
        await lab.start()
    await berlin.append(*range(1, 8))
    await oslo.append(1)
    for lab in (berlin, oslo):
        await lab.store_sum(berlin=6, oslo=1)
    await meet(tokyo, berlin)
    yield made
    for lab in made:
        lab.store.close()


async def meet(one, other):
    await one.connect(other)
    await run(one, other, seconds=15)


async def test_only_what_the_sum_covers_is_pruned_and_a_tail_stays(labs):
    berlin, tokyo, _ = labs
    assert berlin.steps("berlin") == tokyo.steps("berlin") == [5, 6, 7]
    await berlin.append(*range(8, 14))
    await berlin.store_sum(berlin=8)
    assert berlin.steps("berlin") == [9, 10, 11, 12, 13]
    await meet(tokyo, berlin)
    assert tokyo.steps("berlin") == [5, 6, 7, 11, 12, 13]

    await berlin.append(14, begins=True)
    await berlin.store_sum(berlin=14)
    assert berlin.steps("berlin") == [14]


async def test_a_damaged_step_amid_a_log_is_fetched_again(labs):
    berlin, tokyo, _ = labs
    tokyo.store.frames("berlin")[1].path.write_bytes(b"")
    await tokyo.start()
    await meet(tokyo, berlin)
    assert tokyo.steps("berlin") == [5, 6, 7]


async def test_a_sum_that_is_cut_short_leaves_the_last_one_and_nothing_else(labs):
    berlin = labs[0]
    before = berlin.sum()
    await berlin.store_sum(num_frames=2, berlin=7)
    await berlin.start(max_bytes=7 * PIECE_BYTES)
    assert berlin.sum() == before and len(berlin.steps(CHECKPOINT)) == 3

    berlin.store._room_for_series = lambda: 0
    await berlin.store_sum(num_frames=2, berlin=7)
    assert berlin.sum() == before and len(berlin.steps(CHECKPOINT)) == 3


async def test_a_download_outlasts_a_long_outage_and_a_newer_sum(labs):
    berlin, tokyo, _ = labs
    first = berlin.sum()
    await tokyo.want(berlin, num_pieces=4)
    await berlin.store_sum(berlin=7)
    await tokyo.site.receive(Closed("berlin", "an outage"))
    await tokyo.want(seconds=2 * int(SILENCE_S))
    await tokyo.connect(berlin)
    await tokyo.want(berlin)

    assert tokyo.sum(FETCHED) == first and len(tokyo.pieces) == NUM_PIECES
    assert len(berlin.steps(CHECKPOINT)) == 3
    (item,) = items_of(berlin.records)
    assert (item.kind, item.recipients, item.num_bytes) == (Kind.START, ("tokyo",), sum(map(len, first)))


@pytest.mark.parametrize("fault", ["gone", "damaged", "unreadable", "refused"])
async def test_another_member_steps_in(labs, fault):
    berlin, tokyo, oslo = labs
    await tokyo.want(berlin, num_pieces=NUM_PIECES if fault == "refused" else 1)
    match fault:
        case "gone":
            await tokyo.site.receive(Closed("berlin", "for good"))
        case "damaged":
            berlin.store.chain(CHECKPOINT)[1].path.write_bytes(bytes(6 * PIECE_BYTES))
        case "unreadable":
            berlin.store.read_chunk = Mock(side_effect=OSError(errno.EMFILE, "too many open files"))
        case "refused":
            await tokyo.site.break_chain(ChainBroken(FETCHED, *tokyo.store.held(FETCHED)))
            await berlin.store_sum(berlin=7)
    await meet(tokyo, oslo)
    await tokyo.want(berlin, oslo, seconds=30)
    assert tokyo.sum(FETCHED) == oslo.sum() and len(tokyo.steps(FETCHED)) == 3


async def test_a_fetched_sum_replaces_nothing_until_the_ranks_have_checked_it(labs):
    berlin, tokyo, _ = labs
    await tokyo.store_sum(berlin=1)
    own = tokyo.sum()
    for _ in range(5):
        await tokyo.site.pass_to_services(
            CheckpointWanted(LogCoverage(epoch="", steps={"berlin": 4}).encode())
        )
        await run(tokyo, berlin, seconds=2)
    await tokyo.start()
    assert tokyo.sum() == own and tokyo.sum(FETCHED) == berlin.sum()

    await tokyo.site.break_chain(ChainBroken(FETCHED, *tokyo.store.held(FETCHED)))
    assert tokyo.sum() == own and not tokyo.sum(FETCHED)


async def test_a_full_disk_is_told_and_only_delays_the_sum(labs, monkeypatch):
    berlin, tokyo, _ = labs
    with monkeypatch.context() as patch:
        patch.setattr(tokyo.store, "put_chunk", Mock(side_effect=OSError(errno.ENOSPC, "no space")))
        await tokyo.want(berlin)
    assert "disk" in tokyo.names("refused")[0]["why"] and not tokyo.sum(FETCHED)
    await tokyo.want(berlin, seconds=int(SILENCE_S))
    assert tokyo.sum(FETCHED) == berlin.sum()


async def test_a_sum_of_the_ranks_ends_the_download(labs):
    berlin, tokyo, _ = labs
    await tokyo.want(berlin, num_pieces=2)
    await tokyo.store_sum(berlin=7)
    await tokyo.want(berlin)
    assert tokyo.site.compaction.index.steps == {"berlin": 7} and not tokyo.names("sum-fetched")


@pytest.mark.parametrize("objector", ["berlin", "oslo"])
async def test_the_sum_stays_if_its_holder_or_a_member_in_it_objects(labs, objector):
    berlin, tokyo, oslo = labs
    if objector == "berlin":
        await berlin.start(serves=False)
        await meet(tokyo, berlin)
    else:
        await oslo.site.feed(StatementDeclared(withholding.TOPIC_NAME, withholding.encode_names(["tokyo"])))
        await meet(oslo, berlin)
    await berlin.hear("tokyo", "want", _body_id(berlin.store.chain(CHECKPOINT)[1].signed.frame_id), 0)
    await tokyo.want(berlin, seconds=30)
    assert tokyo.pieces == [b""] and not berlin.names("sum-served")
    assert "serves_checkpoints = true" in str(tokyo.names("worker-warned"))


async def test_no_piece_leaves_without_a_record(labs):
    berlin, tokyo, _ = labs
    await berlin.hear("tokyo", "want", _body_id(berlin.store.chain(CHECKPOINT)[0].signed.frame_id), 0)
    await run(berlin, tokyo, seconds=1)
    assert tokyo.pieces == [b"table"] and len(berlin.names("sum-served")) == 1


async def test_a_flood_is_not_answered_and_nonsense_ends_the_session(labs):
    berlin = labs[0]
    berlin.max_payloads = 2000
    for _ in range(2000):
        await berlin.hear("tokyo", "ask")
    assert 1000 < len(berlin.sent["tokyo"]) < 1100
    berlin.now_s += 10
    body_id = _body_id("0" * 64)
    nonsense = [
        (),
        ("want", body_id, True),
        ("want", body_id, -1),
        ("describe", "x"),
        ("have", b"{", body_id),
    ]
    for number in range(MAX_REFUSALS + 1):
        await berlin.hear("tokyo", *nonsense[number % len(nonsense)])
    assert "tokyo" not in berlin.site.gossip.peers_ready
