"""Kept weights reach all members with `cross_site` along the links, and no others; and every wait for them ends."""

import contextlib
import itertools
import random
from dataclasses import replace
from unittest.mock import Mock

import pytest
from core.node.worlds import BERLIN, IDENTITIES, Recorder
from federated.global_model import test_start_service as test_start
from federated.global_model.test_start_service import run
from hypothesis import given
from hypothesis import strategies as st

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.config.site import GroupConfig, PeerConfig
from p2pcodistill.core.gossip import withholding
from p2pcodistill.core.gossip.codec import encode_message
from p2pcodistill.core.gossip.events import RanksReported, StatementDeclared
from p2pcodistill.core.gossip.fetching.pieces import PIECE_BYTES
from p2pcodistill.core.gossip.messages import ServiceMessage
from p2pcodistill.core.node.site import SiteRuntime
from p2pcodistill.core.statement_store import StatementStore
from p2pcodistill.core.telemetry.training_events import AttemptBegun
from p2pcodistill.core.transport.bandwidth import Lane
from p2pcodistill.core.transport.base import Received
from p2pcodistill.errors import MalformedError
from p2pcodistill.federated.cross_site.events import ConsensusSaved
from p2pcodistill.federated.cross_site.folder import (
    Arrivals,
    CrossSiteFolder,
    Guess,
    KeptFile,
    Offer,
    read_note,
    write_note,
)
from p2pcodistill.federated.cross_site.service import MARK, CrossSiteService
from p2pcodistill.federated.cross_site.standing import Standing
from p2pcodistill.federated.global_model.checkpoints.store import digest_of_file
from p2pcodistill.federated.global_model.checkpoints.transfers import REQUEST
from p2pcodistill.report.outgoing import Kind, items_of

NAMES = [*IDENTITIES]
PATIENCE_S = 30


class Lab(Recorder):
    """One of the chain berlin, tokyo, oslo, lima."""

    connect = test_start.Lab.connect

    def __init__(self, folder, name):
        super().__init__(folder / name)
        self.name, self.path, self.pieces = name, folder / name, []
        self.folder = CrossSiteFolder(self.path)

    async def start(self, *, has_flag=True, testing=()):
        config = NodeConfig(
            name=self.name,
            peers=tuple(
                PeerConfig(name=name, only_tests=name in testing) for name in NAMES if name != self.name
            ),
            group=GroupConfig(module="train"),
            cross_site=True,
            only_tests=self.name in testing,
            linger_s=PATIENCE_S,
        )
        role = replace(BERLIN, name=self.name, identity=IDENTITIES[self.name], teachers=[], students=[])
        self.service = CrossSiteService(config, self.folder)
        self.site = SiteRuntime(
            role, self.world, [self.service] * has_flag, StatementStore(self.path / "store")
        )
        self.node = Mock(state=SiteState())
        self.node.state.neighbours = [
            name for name in NAMES if abs(NAMES.index(name) - NAMES.index(self.name)) == 1
        ]
        await self.service.run(self.node)

    def offer(self, num_bytes=PIECE_BYTES + 5):
        staged = self.path / "staged"
        staged.write_bytes(random.Random(self.name).randbytes(num_bytes))
        self.kept = KeptFile(hash=digest_of_file(staged), num_bytes=num_bytes, step=10)
        staged.replace(self.folder.file_of(self.name, self.kept.hash))
        write_note(self.folder.offer, self.kept)

    async def end(self):
        self.node.state.has_finished, self.ranks.is_heard = True, False
        await self.service.finish(self.node)

    async def ask(self, holder, owner):
        request = ServiceMessage(REQUEST.pack(MARK + bytes.fromhex(owner.kept.hash), 0))
        await holder.site.receive(Received(self.name, Lane.CONTROL, encode_message(request)))

    @property
    def told(self):
        """Whose weights the ranks find, and who is awaited."""
        arrivals = read_note(self.folder.arrivals, Arrivals)
        assert all(digest_of_file(self.folder.file_of(*each)) == each[1] for each in arrivals.hashes.items())
        return {*arrivals.hashes}, {*arrivals.awaited}


@pytest.fixture
def labs(tmp_path):
    made = [Lab(tmp_path, name) for name in NAMES]
    yield made
    for lab in made:
        lab.store.close()


async def begin(labs, *, offering, without=(), testing=()):
    for lab in labs:
        await lab.start(has_flag=lab not in without, testing=testing)
    for one, other in itertools.pairwise(labs):
        await one.connect(other)
    for lab in offering:
        lab.offer()


async def test_a_new_launch_takes_no_weights_of_a_member_that_may_have_aborted(labs):
    berlin, tokyo = pair = labs[:2]
    await begin(pair, offering=pair)
    await run(*pair, seconds=10)
    assert berlin.told[0] == {"berlin", "tokyo"}
    for lab in pair:
        await lab.service.begin_launch()
    berlin.folder.offer.unlink()
    berlin.offer(100)
    await run(*pair, seconds=10)
    assert berlin.told[0] == {"berlin"} and "tokyo" in berlin.told[1]
    await tokyo.site.feed(RanksReported(AttemptBegun(1, True, "")))
    await run(*pair, seconds=10)
    assert berlin.told[0] == {"berlin", "tokyo"}
    await berlin.service.begin_launch()
    berlin.offer(200)
    await run(berlin, seconds=10)
    assert berlin.told[0] == {"berlin"}


async def test_a_distant_member_is_awaited_while_it_trains_and_each_file_comes_once(labs):
    berlin, tokyo, _, lima = labs
    await begin(labs, offering=labs[:3])
    await run(*labs, seconds=2 * PATIENCE_S)
    assert berlin.told == ({*NAMES[:3]}, {"lima"})
    lima.offer()
    await run(*labs, seconds=20)
    assert all(lab.told == ({*NAMES}, set()) and len(lab.pieces) == 3 * 2 for lab in labs)
    passed = {
        item.title
        for item in items_of(tokyo.records)
        if (item.kind, item.recipients) == (Kind.KEPT, ("berlin",))
    }
    assert passed == {"of tokyo", "of oslo", "of lima"}


@pytest.mark.parametrize("had_flag", [False, True])
async def test_a_member_without_the_flag_gets_nothing_even_if_it_asks(labs, had_flag):
    berlin, _, oslo, lima = labs
    if had_flag:
        await begin(labs, offering=[])
        await run(*labs, seconds=5)
    await begin(labs, offering=labs[:3], without=[lima])
    await run(*labs, seconds=15 + PATIENCE_S * had_flag)
    assert berlin.told == ({*NAMES[:3]}, set())
    await lima.ask(oslo, berlin)
    await run(*labs, seconds=2)
    assert not lima.pieces


async def test_nobody_passes_weights_on_to_a_member_that_their_owner_has_revoked(labs):
    berlin, _, oslo, lima = labs
    await begin(labs, offering=labs)
    await berlin.site.feed(StatementDeclared(withholding.TOPIC_NAME, b"lima"))
    await run(*labs, seconds=20)
    assert oslo.told[0] == {*NAMES} and lima.told == ({*NAMES[1:]}, set())
    await lima.ask(oslo, berlin)
    await run(*labs, seconds=2)
    assert len(lima.pieces) == 2 * 2


@pytest.mark.parametrize(
    ("rebuilt", "is_right", "num_fetched"),
    [((0, 1, 3), True, 1), ((), True, 4), ((0, 1, 2, 3), False, 1 + 4), (None, True, 4)],
    ids=["own-head", "other-start", "false-digests", "ranks-gone"],
)
async def test_after_a_change_only_the_pieces_travel_that_were_not_rebuilt(
    labs, rebuilt, is_right, num_fetched
):
    berlin, tokyo, oslo, _ = labs
    await begin(labs, offering=[])
    berlin.offer(9)
    change, path = berlin.kept, berlin.folder.file_of("berlin", berlin.kept.hash)
    path.rename(path.with_suffix(".change"))
    berlin.offer(4 * PIECE_BYTES)
    write_note(berlin.folder.offer, Offer(**berlin.kept.model_dump(), change=change))
    await run(*labs, seconds=12)
    for lab in (tokyo, oslo):
        assert read_note(lab.folder.arrivals, Arrivals).changes == {"berlin": (berlin.kept.hash, change.hash)}
        assert len(lab.pieces) == 1 and "berlin" in lab.told[1]
    if rebuilt is None:
        tokyo.ranks.is_heard = False
    else:
        data = berlin.folder.file_of("berlin", berlin.kept.hash).read_bytes()
        tokyo.folder.file_of("berlin", berlin.kept.hash, "guess").write_bytes(
            data if is_right else data[::-1]
        )
        write_note(tokyo.folder.file_of("berlin", berlin.kept.hash, "json"), Guess(pieces=rebuilt))
    await run(*labs, seconds=12)
    assert tokyo.told[0] == {"berlin"} and len(tokyo.pieces) == 1 + num_fetched


async def test_a_member_that_never_starts_is_given_up_by_all(labs):
    present = labs[:3]
    await begin(present, offering=present)
    await run(*present, seconds=PATIENCE_S - 5)
    assert all(lab.told[1] == {"lima"} for lab in present)
    await run(*present, seconds=10)
    assert all(lab.told == ({*NAMES[:3]}, set()) for lab in present)


async def test_a_damaged_copy_is_refused_and_keeps_nobody_waiting_for_ever(labs):
    berlin, tokyo, _, lima = labs
    await begin(labs, offering=labs)
    berlin.folder.file_of("berlin", berlin.kept.hash).write_bytes(bytes(berlin.kept.num_bytes))
    await berlin.end()
    await run(*labs, seconds=15)
    assert "hash that berlin has signed" in tokyo.names("refused")[0]["why"] and lima.told[1] == {"berlin"}
    await run(
        *labs, seconds=5 * PATIENCE_S, until=lambda: not read_note(lima.folder.arrivals, Arrivals).awaited
    )
    assert lima.told == ({*NAMES[1:]}, set())


async def test_a_download_resumes_after_a_restart(labs):
    berlin, tokyo = pair = labs[:2]
    await begin(pair, offering=[])
    berlin.offer(9 * PIECE_BYTES)
    await run(*pair, until=lambda: len(tokyo.pieces) == 4)
    await begin(pair, offering=[])
    await run(*pair, seconds=15)
    assert tokyo.told[0] == {"berlin"} and len(tokyo.pieces) == 9


async def test_only_the_nodes_stay_for_a_late_member_that_only_tests(labs):
    *training, lima = labs
    await begin(training, offering=training, testing=["lima"])
    await run(*training, seconds=12)
    for lab in training:
        assert lab.told == ({*NAMES[:3]}, set())
        await lab.end()
    await run(*training, seconds=5)
    assert all(lab.service.is_needed() for lab in training)
    await lima.start(testing=["lima"])
    await lima.connect(training[0])
    await run(*labs, seconds=15)
    assert lima.told == ({*NAMES[:3]}, set())
    await lima.end()
    await run(*labs, seconds=3)
    assert not any(lab.service.is_needed() for lab in labs)


async def test_a_site_that_extends_its_run_withdraws_its_weights(labs):
    berlin, tokyo = pair = labs[:2]
    await begin(pair, offering=pair)
    await run(*pair, seconds=8)
    assert "berlin" in tokyo.told[0]
    berlin.node.state.state, berlin.node.state.step = "training", 13  # the ending's checkpoints count on
    await run(*pair, seconds=3)
    assert "berlin" in tokyo.told[0]
    berlin.folder.offer.unlink()
    await run(*pair, seconds=3)
    assert "berlin" in tokyo.told[1] - tokyo.told[0]


async def test_sites_are_told_once_of_another_consensus_also_without_cards(labs):
    await begin(labs, offering=[])
    for lab, digest in zip(labs, "aab", strict=False):
        assert not any(each.names("worker-warned") for each in labs)
        lab.node.state.take(ConsensusSaved(16 * digest, [], [], ""))
        await run(*labs, seconds=6)
    named = [[each["why"].split()[0] for each in lab.names("worker-warned")] for lab in labs]
    assert named == [["oslo"], ["oslo"], ["berlin"], []]


STATED = (
    b'{"kept":{"hash":"%s","num_bytes":9,"step":3},"holds":[],"expects":["oslo"],"has_ended":false,"heartbeat":2}'
    % (b"a" * 32)
)


def test_a_statement_of_0_8_0_is_read_and_cannot_name_a_path():
    assert Standing.decode(STATED).kept.num_bytes == 9
    with pytest.raises(MalformedError):
        Standing.decode(STATED.replace(b"aaa", b"../", 1))


@given(st.integers(0, len(STATED)), st.binary(max_size=6))
def test_a_damaged_statement_is_read_or_refused(place, noise):
    with contextlib.suppress(MalformedError):
        Standing.decode(STATED[:place] + noise + STATED[place + 1 :])
