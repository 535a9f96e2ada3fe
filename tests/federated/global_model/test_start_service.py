"""The checkpoint that a global model starts from travels to the members that lack it, and to nobody else."""

import random
import shutil
from dataclasses import replace
from unittest.mock import Mock

import pytest
from core.node.worlds import BERLIN, IDENTITIES, Recorder

from p2pcodistill.core.config.roster import MemberStatus
from p2pcodistill.core.gossip.codec import decode_message, encode_message
from p2pcodistill.core.gossip.fetching.pieces import PIECE_BYTES
from p2pcodistill.core.gossip.messages import ServiceMessage, ServicePiece, Statement
from p2pcodistill.core.node.site import SiteRuntime
from p2pcodistill.core.transport.bandwidth import Lane
from p2pcodistill.core.transport.base import Closed, Opened, Received
from p2pcodistill.errors import MalformedError
from p2pcodistill.federated.global_model.checkpoints import download
from p2pcodistill.federated.global_model.checkpoints.service import (
    MARK,
    TOPIC_NAME,
    StartService,
    StartStatement,
)
from p2pcodistill.federated.global_model.checkpoints.store import (
    CheckpointManifest,
    CheckpointPosition,
    CheckpointStore,
    FileDigest,
    LocalNotes,
    digest_of_file,
)
from p2pcodistill.federated.global_model.checkpoints.transfers import REQUEST
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.report.outgoing import Kind, items_of

LARGE, SMALL = "weights-0000.safetensors", "weights-0001.safetensors"
SIZES = {"buffers.safetensors": 16, LARGE: 12 * PIECE_BYTES + 5, SMALL: 2 * PIECE_BYTES}
NUM_PIECES = 1 + 1 + 13 + 2


def add_checkpoint(store, seed=0):
    def write(folder):
        for name, size in SIZES.items():
            (folder / name).write_bytes(random.Random(f"{seed}{name}").randbytes(size))
        return {name: FileDigest(size, digest_of_file(folder / name)) for name, size in SIZES.items()}

    return store.add(CheckpointManifest(position=CheckpointPosition(), members={}), write)


class Lab(Recorder):
    """A site without workers. Lima only relays."""

    def __init__(self, folder, name):
        super().__init__(folder / name)
        self.name = name
        self.checkpoints = CheckpointStore(folder / name / "checkpoints")
        self.pieces = []

    async def start(self, checkpoint=None, **keys):
        others = [name for name in ("berlin", "tokyo", "oslo") if name != self.name]
        role = replace(
            BERLIN,
            name=self.name,
            identity=IDENTITIES[self.name],
            teachers=others,
            students=others,
            students_of=dict.fromkeys(IDENTITIES, tuple(IDENTITIES)),
            relay_members=["lima"],
        )
        self.service = StartService(
            GlobalModelConfig(rollback=1, checkpoint=checkpoint, **keys), self.checkpoints
        )
        self.site = SiteRuntime(role, self.world, [self.service])
        self.node = Mock()
        await self.service.run(self.node)

    async def connect(self, other):
        for one, peer in ((self, other), (other, self)):
            one.sent[peer.name].clear()
            await one.site.receive(Closed(peer.name, "a new connection"))
            await one.site.receive(Opened(peer.name))

    def holds(self, digest):
        return not self.checkpoints.damaged(digest) and self.node.trust.restart_node.call_count == 1

    @property
    def said(self):
        return " ".join(record["in_words"] for record in self.names("admission-awaited"))


async def run(*labs, seconds=60, until=lambda: False):
    for _ in range(seconds):
        for lab in labs:
            lab.now_s += 1
            await lab.site.tick()
            await lab.site.upload()
            for other in labs:
                while lab.sent[other.name] and not until():
                    payload = lab.sent[other.name].popleft()
                    if isinstance(message := decode_message(payload), ServicePiece):
                        other.pieces.append(message.data)
                    await other.site.receive(Received(lab.name, Lane.CONTROL, payload))
            if until():
                return


@pytest.fixture
def labs(tmp_path):
    made = [Lab(tmp_path, name) for name in IDENTITIES]
    yield made
    for lab in made:
        lab.store.close()


async def begin(holders, fetching):
    (digest,) = {add_checkpoint(lab.checkpoints) for lab in holders}
    await fetching.start(digest)
    for lab in holders:
        await lab.start(digest, serves_checkpoints=True)
        await lab.connect(fetching)
    return digest


async def test_initial_weights_travel_along_a_line_without_the_notes(labs):
    berlin, tokyo, oslo, _ = labs
    for lab in labs[:3]:
        await lab.start(initial_weights_from="berlin", shares_initial_weights=lab is berlin)
    await tokyo.connect(berlin)
    await tokyo.connect(oslo)
    await run(*labs[:3], seconds=3)
    assert berlin.service.awaited is None and "initial weights of berlin" in oslo.service.awaited

    berlin.checkpoints.set_initial(digest := add_checkpoint(berlin.checkpoints))
    berlin.checkpoints.note(digest, LocalNotes(val_loss=2.0))
    await run(*labs[:3])

    assert tokyo.holds(digest) and oslo.holds(digest) and len(oslo.pieces) == NUM_PIECES
    assert oslo.checkpoints.initial == digest and tokyo.checkpoints.find(digest).notes == LocalNotes()
    assert [(item.kind, item.recipients) for item in items_of(berlin.records)] == [(Kind.START, ("tokyo",))]
    assert len(berlin.site.uploads.delivered("berlin")) == NUM_PIECES, "a finished node lingers for these"
    assert not [record for lab in labs for record in lab.names("refused")]


@pytest.mark.parametrize(
    ("tail", "num_again"), [(b"torn", 1), (bytes(PIECE_BYTES), 13 + 2)], ids=["torn", "wrong"]
)
async def test_a_download_resumes_after_a_crash(labs, tail, num_again):
    berlin, tokyo, *_ = labs
    digest = await begin([berlin], tokyo)
    await run(berlin, tokyo, until=lambda: len(tokyo.pieces) == 9)
    with (tokyo.checkpoints.incoming(digest) / LARGE).open("ab") as file:
        file.write(tail)
    await tokyo.start(digest)
    await tokyo.connect(berlin)
    await run(berlin, tokyo)
    assert tokyo.holds(digest) and len(tokyo.pieces) == NUM_PIECES + num_again


@pytest.mark.parametrize("fault", ["damaged", "deleted", "stalled"])
async def test_another_neighbour_takes_over(labs, fault):
    berlin, tokyo, oslo, _ = labs
    digest = await begin([berlin, oslo], tokyo)
    await run(berlin, tokyo, until=lambda: len(tokyo.pieces) == 1)
    if fault == "damaged":
        (berlin.checkpoints.path(digest) / LARGE).write_bytes(bytes(SIZES[LARGE]))
    elif fault == "deleted":
        berlin.checkpoints.remove(digest)
    else:
        berlin.site.uploads.serve = Mock()
    await run(berlin, tokyo, oslo)
    assert tokyo.holds(digest) and "from oslo" in tokyo.said


@pytest.mark.parametrize("max_ahead", [4, download.MAX_PIECES_AHEAD])
async def test_pieces_of_several_files_are_under_way_at_once_and_arrive_in_any_order(
    labs, monkeypatch, max_ahead
):
    monkeypatch.setattr(download, "MAX_PIECES_AHEAD", max_ahead)
    berlin, tokyo, *_ = labs
    digest = await begin([berlin], tokyo)
    await run(berlin, tokyo, until=lambda: tokyo.pieces)
    flights = []
    while tokyo.sent["berlin"]:
        while tokyo.sent["berlin"]:
            await berlin.site.receive(Received("tokyo", Lane.CONTROL, tokyo.sent["berlin"].popleft()))
            await berlin.site.upload()
        tokyo.now_s += 0.15
        messages = map(decode_message, berlin.sent["tokyo"])
        flights.append([each.body_id for each in messages if isinstance(each, ServicePiece)])
        while berlin.sent["tokyo"]:
            await tokyo.site.receive(Received("berlin", Lane.BULK, berlin.sent["tokyo"].pop()))

    assert tokyo.holds(digest) and sum(map(len, flights)) == NUM_PIECES - 1
    assert len(set(flights[0])) > 1
    assert 4 <= max(map(len, flights)) <= max_ahead


async def test_only_the_damaged_file_of_a_copy_is_fetched(labs):
    berlin, tokyo, *_ = labs
    (tokyo.checkpoints.path(add_checkpoint(tokyo.checkpoints)) / SMALL).write_bytes(b"rot")
    digest = await begin([berlin], tokyo)
    await run(berlin, tokyo)
    assert tokyo.holds(digest) and len(tokyo.pieces) == 1 + 2


@pytest.mark.parametrize("advice", ["make room", "max_frame_bytes"])
async def test_what_does_not_fit_is_not_fetched_until_it_does(labs, monkeypatch, advice):
    berlin, tokyo, *_ = labs
    if advice == "make room":
        monkeypatch.setattr(shutil, "disk_usage", lambda _: Mock(free=PIECE_BYTES))
    else:
        monkeypatch.setattr(type(tokyo.store), "room_bytes", PIECE_BYTES)
    digest = await begin([berlin], tokyo)
    await run(berlin, tokyo, seconds=20)
    assert advice in tokyo.said and sum(map(len, tokyo.pieces)) < 2000
    monkeypatch.undo()
    await run(berlin, tokyo)
    assert tokyo.holds(digest) == (advice == "make room"), "a higher cap takes a restart"


async def test_a_checkpoint_with_an_empty_file_is_refused(labs, monkeypatch):
    monkeypatch.setitem(SIZES, LARGE, 0)
    berlin, tokyo, *_ = labs
    digest = await begin([berlin], tokyo)
    await run(berlin, tokyo, seconds=5)
    assert f"{LARGE} is empty" in tokyo.said and not tokyo.checkpoints.has(digest)


@pytest.mark.parametrize(
    "asking", ["member", "relay", "revoked", "retired", "for another", "without a start", "unagreed"]
)
async def test_only_the_start_is_served_and_only_to_members_that_train(labs, asking):
    berlin, peer = labs[0], labs[3 if asking == "relay" else 1]
    start, other = (add_checkpoint(berlin.checkpoints, seed) for seed in range(2))
    await berlin.start(
        None if asking == "without a start" else start, serves_checkpoints=asking != "unagreed"
    )
    await peer.start()
    await peer.connect(berlin)
    await run(berlin, peer, seconds=3)
    assert berlin.site.gossip.peers_ready
    if asking in ("revoked", "retired"):
        await berlin.site.change_status(peer.name, MemberStatus[asking.upper()])
    request = REQUEST.pack(MARK + bytes.fromhex(other if asking == "for another" else start), 0)
    for data in (request, request[:-1], request[:-4] + b"\xff" * 4):
        peer.sent["berlin"].append(encode_message(ServiceMessage(data)))
    await run(berlin, peer, seconds=3)
    assert any(peer.pieces) == bool(berlin.names("start-served")) == (asking == "member")


@pytest.mark.parametrize("had_agreed", [False, True])
async def test_without_the_key_a_site_only_serves_what_its_user_has_chosen(labs, had_agreed):
    berlin, tokyo, *_ = labs
    digest, earlier = (add_checkpoint(berlin.checkpoints, seed) for seed in range(2))
    berlin.checkpoints.choose(earlier)
    await berlin.start(digest, serves_checkpoints=had_agreed)
    await run(berlin, seconds=2)
    for lab in (berlin, tokyo):
        await lab.start(digest)
    await tokyo.connect(berlin)
    await run(berlin, tokyo, seconds=10)
    assert not any(tokyo.pieces) and "serves_checkpoints = true" in (tokyo.said or tokyo.service.awaited)

    berlin.checkpoints.choose(digest)
    await run(berlin, tokyo)
    assert tokyo.holds(digest)


def test_a_statement_reads_as_it_was_first_stored():
    stored = Statement(TOPIC_NAME, "berlin", 1, b"0123456789abcdef\x00\x00\x01\x02\x01", b"")
    assert StartStatement.read(stored) == (b"0123456789abcdef", 258, True)
    for body in (b"", bytes(21), b"\xff" * 21):
        with pytest.raises(MalformedError):
            StartStatement.read(replace(stored, body=body))
