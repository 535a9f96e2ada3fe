"""A site: it carries out gossip's actions on a real store, and offers checkpoints to the ranks."""

import asyncio
import errno
import threading

import pytest
from core.node.worlds import BERLIN, IDENTITIES, Recorder
from helpers.patience import GENEROUS_S

from p2pcodistill.core.checkpoint.manifest import (
    Manifest,
    Version,
    digest_chunk,
    digest_chunks,
    sign_manifest,
)
from p2pcodistill.core.gossip import events as gossip
from p2pcodistill.core.gossip.codec import decode_message, encode_message, finished_text
from p2pcodistill.core.gossip.handshake import Handshake
from p2pcodistill.core.gossip.messages import Announce, Chunk, Finished
from p2pcodistill.core.group.link_messages import (
    ChainBroken,
    FrameOffered,
    FrameReady,
    KeyframeWanted,
    TeachersFinished,
    VersionKnown,
)
from p2pcodistill.core.node.site import PRUNE_INTERVAL_S, SiteRuntime
from p2pcodistill.core.telemetry.node_events import PeerConnected, PeerDisconnected, Refused, VersionAnnounced
from p2pcodistill.core.transport.bandwidth import Lane
from p2pcodistill.core.transport.base import Closed, Opened, Received
from p2pcodistill.errors import ChecksumError

CHUNK_BYTES = 16 * 1024


def frame(step, base_step=None, *, incarnation=1, origin="tokyo", num_bytes=100):
    data, chunk_bytes = bytes([step]) * num_bytes, max(CHUNK_BYTES, num_bytes)
    manifest = Manifest(
        run="run",
        origin=origin,
        version=Version(incarnation, step),
        base=None if base_step is None else Version(incarnation, base_step),
        codec="x",
        schema_hash=b"s" * 32,
        num_fp16_bytes=2 * num_bytes,
        num_bytes=len(data),
        chunk_bytes=chunk_bytes,
        chunk_digests=digest_chunks(data, chunk_bytes),
    )
    return sign_manifest(manifest, IDENTITIES[origin]), data


class Berlin(Recorder):
    def __init__(self, folder):
        super().__init__(folder)
        self.folder = folder
        self.site = self.open()

    def open(self):
        return SiteRuntime(BERLIN, self.world)

    async def fetch(self, step, base_step=None, *, incarnation=1):
        """Fetch a frame of tokyo as gossip would, and return the last event that gossip gets."""
        signed, data = frame(step, base_step, incarnation=incarnation)
        [begun] = await self.site.perform(gossip.BeginFetch(signed))
        assert begun == gossip.FetchBegun(signed.frame_id, frozenset())
        assert await self.site.perform(gossip.StoreChunk(signed.frame_id, 0, data)) == []
        [stored] = await self.site.perform(gossip.CompleteFrame(signed.frame_id))
        return signed, stored

    async def hear(self, peer, *messages):
        for message in messages:
            await self.site.receive(Received(peer, Lane.CONTROL, encode_message(message)))

    async def connect(self, peer, incarnation=1):
        handshake = Handshake(
            run="run",
            members=BERLIN.members,
            topology_digest=BERLIN.topology_digest,
            model_digest=BERLIN.model_digest,
        )
        await self.site.receive(Opened(peer))
        await self.hear(peer, handshake.hello(incarnation), handshake.terms)

    async def offer(self, *arguments, **options):
        signed, _ = await self.fetch(*arguments, **options)
        assert await self.site.perform(gossip.OfferFrame(signed)) == []
        return signed


@pytest.fixture
def berlin(tmp_path):
    berlin = Berlin(tmp_path)
    yield berlin
    berlin.store.close()


async def test_a_peer_is_served_what_it_wants_until_it_is_ready_no_more_though_it_is_connected(berlin):
    signed, data = frame(50)
    await berlin.fetch(50)
    for peer in ("oslo", "lima"):
        assert await berlin.site.perform(gossip.ServeChunk(peer, signed.frame_id, 0)) == []
    await berlin.site.perform(gossip.Report(PeerConnected("oslo")))
    await berlin.site.perform(gossip.Report(PeerDisconnected("lima", "quarantined")))
    assert await berlin.site.upload() is None
    assert [decode_message(payload) for payload in berlin.sent["oslo"]] == [Chunk(signed.frame_id, 0, data)]
    assert not berlin.sent["lima"]
    assert berlin.records[-1]["event"] == "peer-disconnected", "and it is reported"


async def test_a_large_chunk_is_hashed_and_written_by_another_thread_and_refused_if_it_is_wrong(
    berlin, monkeypatch
):
    signed, data = frame(50, num_bytes=1 << 20)
    await berlin.connect("tokyo")
    await berlin.hear("tokyo", Announce(signed.body, signed.signature))
    calls = []

    def noted(name, function):
        def call(*arguments):
            calls.append((name, threading.current_thread() is threading.main_thread()))
            return function(*arguments)

        return call

    for module in ("node.site", "gossip.fetching.plan"):
        monkeypatch.setattr(f"p2pcodistill.core.{module}.digest_chunk", noted("hash", digest_chunk))
    monkeypatch.setattr(berlin.store, "put_chunk", noted("write", berlin.store.put_chunk))
    await berlin.hear("tokyo", Chunk(signed.frame_id, 0, data[:-1] + b"?", digest=digest_chunk(data)))
    assert [record["reason"] for record in berlin.names("refused")] == [ChecksumError.reason]
    await berlin.hear("tokyo", Chunk(signed.frame_id, 0, data))
    assert berlin.store.read_chunk(signed.frame_id, 0) == data
    assert calls == [("hash", False), ("hash", False), ("write", False)]


async def test_gossip_is_told_how_far_the_stored_chain_leads(berlin):
    _, stored = await berlin.fetch(100, 50)
    assert stored.held is None, "there is no keyframe"
    _, stored = await berlin.fetch(50)
    assert stored.held == Version(1, 100)


async def test_what_arrives_is_flushed_while_the_rest_is_on_its_way(berlin, monkeypatch):
    loop, flushed = asyncio.get_running_loop(), asyncio.Queue()
    monkeypatch.setattr("p2pcodistill.core.node.site._FLUSH_BYTES", 150)
    monkeypatch.setattr(
        berlin.store, "flush", lambda frame_id: loop.call_soon_threadsafe(flushed.put_nowait, frame_id)
    )
    await berlin.fetch(50)
    assert flushed.empty()
    signed, _ = await berlin.fetch(100)
    async with asyncio.timeout(GENEROUS_S):
        assert await flushed.get() == signed.frame_id
    assert flushed.empty()


async def test_the_ranks_are_offered_the_whole_chain_now_and_when_they_join(berlin):
    first = await berlin.offer(50)
    second = await berlin.offer(100, 50)
    offers = [message.offer for message in berlin.ranks.messages]
    assert all(isinstance(message, FrameOffered) for message in berlin.ranks.messages)
    assert [(offer.teacher, offer.incarnation, offer.step) for offer in offers] == [
        ("tokyo", 1, 50),
        ("tokyo", 1, 100),
    ]
    folder = berlin.folder / "store" / "frames"
    assert offers[1].folder == str(folder)
    names = [(1, 50, f"{first.frame_id}.frame"), (1, 100, f"{second.frame_id}.frame")]
    assert list(offers[1].frames) == names
    assert all((folder / name).exists() for _, _, name in names)
    assert berlin.site.offers.newest() == (offers[1],)
    assert berlin.open().offers.newest() == (offers[1],), "a restarted node offers what is stored"


async def test_frames_stay_until_two_newer_offers_were_made(berlin):
    for step in (50, 100, 150):
        await berlin.offer(step)
    await berlin.site.tick()
    assert [stored.version.step for stored in berlin.store.frames("tokyo")] == [100, 150]


async def test_frames_that_were_kept_for_the_ranks_go_though_only_deltas_arrive(berlin):
    for step in (50, 100):
        await berlin.offer(step)
    await berlin.site.tick()
    await berlin.offer(150, 100)
    assert [stored.version.step for stored in berlin.store.frames("tokyo")] == [50, 100, 150]
    berlin.now_s += PRUNE_INTERVAL_S
    await berlin.site.tick()
    assert [stored.version.step for stored in berlin.store.frames("tokyo")] == [100, 150]
    await berlin.offer(200)
    await berlin.offer(250)
    await berlin.site.tick()
    assert [stored.version.step for stored in berlin.store.frames("tokyo")] == [200, 250], (
        "keyframes: at once"
    )


async def test_a_dropped_chain_is_neither_stored_nor_offered(berlin):
    await berlin.offer(50)
    await berlin.offer(100, 50)
    assert await berlin.site.perform(gossip.DropChain("tokyo")) == []
    assert berlin.store.frames("tokyo") == ()
    assert berlin.site.offers.newest() == () and berlin.site.offers.frame_ids(["tokyo"]) == set()


async def test_only_trouble_with_what_is_stored_now_breaks_the_chain(berlin):
    assert not berlin.site.offers.is_broken_by(ChainBroken("tokyo", 1, 50)), "nothing is stored"
    await berlin.offer(50)
    await berlin.offer(100, 50)
    assert berlin.site.offers.is_broken_by(ChainBroken("tokyo", 1, 50))
    assert berlin.site.offers.is_broken_by(ChainBroken("tokyo", 1, 100))
    assert not berlin.site.offers.is_broken_by(ChainBroken("tokyo", 1, 49))
    assert not berlin.site.offers.is_broken_by(ChainBroken("oslo", 1, 100)), "not a teacher"
    await berlin.offer(10, incarnation=2)
    berlin.store.prune(keep_frame_ids=())
    assert not berlin.site.offers.is_broken_by(ChainBroken("tokyo", 1, 100)), "a new chain has replaced it"


@pytest.mark.parametrize("method", ["begin", "put_chunk", "complete"])
async def test_a_full_disk_refuses_a_teachers_frame_and_other_trouble_is_this_sites_own(
    berlin, monkeypatch, method
):
    num_faults = 0

    def fail(*_):
        nonlocal num_faults
        num_faults += 1
        raise OSError(number, "trouble")

    monkeypatch.setattr(berlin.store, method, fail)
    signed, data = frame(50)
    action = {
        "begin": gossip.BeginFetch(signed),
        "put_chunk": gossip.StoreChunk(signed.frame_id, 0, data),
        "complete": gossip.CompleteFrame(signed.frame_id),
    }[method]
    number = errno.ENOSPC
    [refused] = await berlin.site.perform(action)
    assert isinstance(refused, gossip.FetchRefused)
    assert (refused.frame_id, refused.reason) == (signed.frame_id, "no-room")
    number = errno.EIO
    with pytest.raises(OSError, match="trouble"):
        await berlin.site.perform(action)
    assert num_faults == 2


@pytest.mark.parametrize(
    ("method", "action"),
    [("abandon", gossip.AbandonFrame("f" * 64)), ("pin_schema", gossip.PinSchema("tokyo", b"s" * 32))],
)
async def test_what_may_wait_for_the_disk_is_done_beside_the_loop(berlin, monkeypatch, method, action):
    threads = []
    owner = berlin.store.record if method == "pin_schema" else berlin.store
    monkeypatch.setattr(owner, method, lambda *_: threads.append(threading.current_thread()))
    assert await berlin.site.perform(action) == []
    [thread] = threads
    assert thread is not threading.current_thread()


async def test_a_full_disk_for_this_sites_own_state_is_not_a_teachers_matter(berlin, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(berlin.store.record, "pin_schema", fail)
    with pytest.raises(OSError, match="No space left"):
        await berlin.site.perform(gossip.PinSchema("tokyo", b"s" * 32))


async def test_own_frames_are_renewed_and_keyframes_asked_of_the_ranks(berlin):
    await berlin.site.begin_launch()
    assert await berlin.site.perform(gossip.RequestKeyframe()) == [gossip.KeyframeUnavailable()], "of nothing"
    for step, base_step in ((50, None), (100, 50)):
        (path := berlin.folder / "frame").write_bytes(bytes(100))
        await berlin.site.signer.take(FrameReady("frame", step, base_step, "x", b"s" * 32, 200), path)
    published = await berlin.site.perform(gossip.RaiseIncarnation(8))
    assert published == [gossip.OwnFrameStored(stored.signed) for stored in berlin.store.chain("berlin")]
    assert [event.signed.version for event in published] == [(8, 50), (8, 100)]
    assert await berlin.site.perform(gossip.RequestKeyframe()) == []
    assert berlin.ranks.messages[2:] == [KeyframeWanted()]
    berlin.ranks.is_heard = False
    assert await berlin.site.perform(gossip.RequestKeyframe()) == [gossip.KeyframeUnavailable()]


async def test_a_raised_incarnation_is_saved(berlin):
    assert await berlin.site.perform(gossip.RaiseIncarnation(8)) == []
    assert berlin.store.incarnation == 8


async def test_what_an_earlier_life_has_fetched_for_others_goes(berlin):
    for origin in ("tokyo", "oslo", "lima"):
        signed, data = frame(50, origin=origin)
        berlin.store.begin(signed)
        berlin.store.put_chunk(signed.frame_id, 0, data)
        if origin != "lima":
            berlin.store.complete(signed.frame_id)
    berlin.store.close()
    assert berlin.store.origins == {"tokyo", "oslo", "lima"}
    await berlin.open().tick()
    assert berlin.store.origins == {"tokyo"}


async def test_the_ranks_are_told_of_what_teachers_announced_now_and_when_they_join(berlin):
    announced = [VersionAnnounced("tokyo", 1, 50, 10), VersionAnnounced("tokyo", 1, 100, 10)]
    for event in [*announced, VersionAnnounced("oslo", 1, 70, 10)]:  # not a teacher
        await berlin.site.perform(gossip.Report(event))
        berlin.now_s += 7
    assert [record["origin"] for record in berlin.records] == ["tokyo", "tokyo", "oslo"]
    assert berlin.ranks.messages == [VersionKnown("tokyo", 1, 50), VersionKnown("tokyo", 1, 100)]
    both = VersionKnown("tokyo", 1, 50, 21.0), VersionKnown("tokyo", 1, 100, 14.0)
    assert berlin.site.offers.known() == both
    await berlin.offer(100)
    berlin.now_s += 3
    assert berlin.site.offers.known() == (VersionKnown("tokyo", 1, 100, 17.0),), (
        "older checkpoints are not offered"
    )
    reopened = berlin.open()
    berlin.now_s += 1
    assert reopened.offers.known() == (VersionKnown("tokyo", 1, 100, 1.0),)


async def test_the_ranks_are_told_which_teachers_have_finished_until_these_begin_again(berlin):
    for peer in ("oslo", "tokyo"):  # a student, and a teacher
        await berlin.site.tick()
        await berlin.connect(peer)
        await berlin.hear(peer, Finished(peer, 1, IDENTITIES[peer].sign(finished_text("run", peer, 1))))
    for incarnation in (1, 1, 2, 2):
        await berlin.connect("tokyo", incarnation)
        await berlin.site.tick()
    assert berlin.ranks.messages == [*2 * [TeachersFinished(("tokyo",))], TeachersFinished(())]


async def test_only_a_connection_on_which_the_peer_has_said_hello_counts_as_lost(berlin):
    await berlin.connect("tokyo")
    for event in (Closed("tokyo", "it broke"), Opened("tokyo"), Closed("tokyo", "its check is over")):
        await berlin.site.receive(event)
    berlin.site.flush()
    assert [record["num_connection_losses"] for record in berlin.names("link-measured")] == [1]


async def test_what_the_ranks_are_told_of_one_teacher_is_bounded(berlin):
    for step in range(500):
        berlin.now_s += 1
        await berlin.site.perform(gossip.Report(VersionAnnounced("tokyo", 1, step, 10)))
    known = berlin.site.offers.known()
    assert len(known) <= 32
    assert (known[0], known[-1]) == (VersionKnown("tokyo", 1, 0, 499.0), VersionKnown("tokyo", 1, 499, 0.0))


async def test_reports_go_to_the_log_and_refusals_are_counted_first(berlin):
    await berlin.site.perform(gossip.Report(PeerConnected("tokyo")))
    for _ in range(3):
        await berlin.site.perform(gossip.Report(Refused("tokyo", "malformed", "no")))
    berlin.site.flush()
    assert [(record["event"], record["peer"], record.get("num_times")) for record in berlin.records] == [
        ("peer-connected", "tokyo", None),
        ("refused", "tokyo", 1),
        ("refused", "tokyo", 2),
    ]
