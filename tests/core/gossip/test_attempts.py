"""What nodes tell each other of their attempts, and what counts as proof that one is running."""

from __future__ import annotations

import itertools
import json
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pcodistill.core.checkpoint.store.site_record import SiteRecord
from p2pcodistill.core.gossip.attempts import MAX_BURST_UPDATES
from p2pcodistill.core.gossip.codec import decode_message, encode_message
from p2pcodistill.core.gossip.events import (
    IncarnationRaised,
    KeepAttempts,
    RanksReported,
    RanksStopped,
    TrainingFinished,
)
from p2pcodistill.core.gossip.messages import Announce, Attempt
from p2pcodistill.core.gossip.provenance import AttemptStatement, Provenance, ProvenanceEntry
from p2pcodistill.core.telemetry.training_events import AttemptBegun
from p2pcodistill.errors import MalformedError

GOLDEN = Path(__file__).parent / "golden"
RUNNING, UNPROVEN = {"tokyo": (1, 1)}, {"tokyo": ()}


class Run:
    """Tokyo has published in its first attempt. It teaches the `students`, which are linked in a line that begins at it."""

    def __init__(self, sites: Any, *students: str) -> None:
        self._sites, self._students = sites, students
        self.net, self.records = sites.net(), dict[str, Any]()
        self.tokyo = self.start("tokyo")
        self.begin(1, step=5)
        for before, name in itertools.pairwise(["tokyo", *students]):
            self.start(name)
            self.connect(before, name)

    def start(self, name: str, **settings: Any) -> Any:
        node = self.net.nodes[name] = self._sites.node(
            name,
            teachers=["tokyo"] * (name in self._students),
            students=self._students if name == "tokyo" else (),
            students_of={"tokyo": self._students},
            attempts=self.records.get(name, {}),
            **settings,
        )
        perform = node._perform

        def keep(action: Any) -> Any:
            if isinstance(action, KeepAttempts):
                self.records[name] = json.loads(json.dumps(action.record))
            return perform(action)

        node._perform = keep
        return node

    def connect(self, one: str, other: str) -> None:
        self.net.connect(one, other)
        self.net.settle()

    def restart(self, name: str, peer: str) -> Any:
        self.net.cut(name, peer)
        return self.start(name, store=self.net.nodes[name].store)

    def begin(self, number: int, *, step: int = 0, is_resumed: bool = False) -> None:
        self.tokyo.store.incarnation += 1
        self.tokyo.feed(IncarnationRaised(self.tokyo.store.incarnation))
        self.tokyo.feed(RanksReported(AttemptBegun(number, is_resumed, "script")))
        if step:
            self.tokyo.publish(self._sites.frame("tokyo", step, incarnation=self.tokyo.store.incarnation))

    def proven(self, name: str = "berlin") -> Any:
        self.net.settle()
        return self.net.nodes[name].gossip.attempts.proven


def test_a_proof_travels_ahead_of_the_frames_and_ends_with_the_ranks(sites: Any) -> None:
    run = Run(sites, "berlin")
    kinds = [type(each) for each in run.net.history["tokyo", "berlin"]]
    assert kinds.index(Attempt) < kinds.index(Announce) and run.proven() == RUNNING

    run.tokyo.feed(RanksStopped())
    assert run.proven() == UNPROVEN


@pytest.mark.parametrize(("number", "is_resumed", "span"), [(1, True, (1, 2)), (2, False, (2, 2))])
def test_a_node_that_is_back_proves_nothing_until_its_ranks_train(
    sites: Any, number: int, is_resumed: bool, span: tuple[int, int]
) -> None:
    run = Run(sites, "berlin")
    run.tokyo = run.restart("tokyo", "berlin")
    run.connect("tokyo", "berlin")
    assert run.proven() == UNPROVEN

    run.begin(number, is_resumed=is_resumed)
    assert run.proven() == {"tokyo": span}


def test_a_checkpoint_of_an_earlier_attempt_does_not_vouch_for_a_later_one(sites: Any) -> None:
    run = Run(sites, "berlin")
    run.begin(2, step=5)
    run.begin(1, is_resumed=True)

    assert run.proven() == {"tokyo": (3, 3)}


def test_a_site_with_a_new_folder_does_not_vouch_for_the_frames_of_its_old_one(sites: Any) -> None:
    run = Run(sites, "berlin")
    run.net.cut("tokyo", "berlin")
    del run.records["tokyo"]
    run.tokyo = run.start("tokyo")
    run.begin(1, step=1)
    run.connect("tokyo", "berlin")

    assert run.proven() == {"tokyo": (2, 2)}


@pytest.mark.parametrize("has_finished", [False, True])
def test_only_the_end_of_a_teacher_outlasts_its_session(sites: Any, has_finished: bool) -> None:
    run = Run(sites, "berlin")
    if has_finished:
        run.tokyo.feed(TrainingFinished())
    assert run.proven() == RUNNING

    run.restart("berlin", "tokyo")
    assert run.proven() == (RUNNING if has_finished else UNPROVEN)


def test_hearsay_ends_with_the_session_of_its_source_also_in_a_circle(sites: Any) -> None:
    run = Run(sites, "berlin", "lima", "oslo")
    run.connect("oslo", "berlin")
    assert run.proven("oslo") == RUNNING

    run.net.cut("tokyo", "berlin")
    assert [run.proven(name) for name in ("berlin", "lima", "oslo")] == [UNPROVEN] * 3


def test_a_relay_passes_the_proof_on(sites: Any) -> None:
    run = Run(sites, "berlin")
    run.net.cut("tokyo", "berlin")
    relay = run.start("lima")
    run.connect("tokyo", "lima")
    run.connect("lima", "berlin")
    run.tokyo.publish(sites.frame("tokyo", 6))
    assert run.proven() == UNPROVEN

    run.net.wait(12)
    assert run.proven() == RUNNING and not relay.refusals()
    assert any(isinstance(each, Attempt) for each in run.net.history["tokyo", "lima"])


@pytest.mark.parametrize(("peer", "refusals"), [("lima", []), ("tokyo", [("tokyo", "bad-signature")])])
def test_a_standing_that_its_origin_has_not_signed_does_not_count(
    sites: Any, peer: str, refusals: Any
) -> None:
    run = Run(sites, "berlin", "lima")
    real = next(each for each in run.net.history["tokyo", "berlin"] if isinstance(each, Attempt))
    berlin = run.net.nodes["berlin"]
    berlin.receive(peer, replace(real, body=AttemptStatement(9, 9, True, {}).encode()))
    run.net.cut("tokyo", "berlin")

    assert run.proven() == UNPROVEN and berlin.refusals() == refusals


def test_a_teacher_that_keeps_changing_its_mind_causes_few_writes(sites: Any) -> None:
    run = Run(sites, "berlin")
    berlin, actions = run.net.nodes["berlin"], []
    for step in range(2, 200):
        run.begin(step, step=1)
        for _, message in run.tokyo.take_messages():
            actions += berlin.receive("tokyo", message) if isinstance(message, Attempt) else []

    assert 0 < sum(isinstance(each, KeepAttempts) for each in actions) <= MAX_BURST_UPDATES
    run.net.wait(1)
    assert run.restart("berlin", "tokyo").gossip.attempts._held["tokyo"].standing.last == 199


def test_resuming_an_earlier_attempt_brings_back_what_that_had_learnt() -> None:
    own = Provenance("berlin", ["berlin", "tokyo"], {})
    tokyo = {
        "tokyo": AttemptStatement(
            2, 2, False, {"tokyo": ProvenanceEntry(2, 2, 2), "stranger": ProvenanceEntry(1, 2, 2)}
        )
    }
    for incarnation, (number, loaded, changed) in enumerate(
        [(1, 1, ["tokyo"]), (2, 2, []), (1, 2, ["tokyo"])], 1
    ):
        own.launch()
        own.begin(AttemptBegun(number, number < incarnation, "script"), incarnation)
        own.load("tokyo", loaded)
        own.absorb(tokyo)
        assert own.finding.changed == changed


@pytest.mark.parametrize(
    ("ending", "is_resumed", "changed"),
    [({}, False, ["berlin"]), ({}, True, []), ({"was_interrupted": False}, False, [])],
)
def test_step_0_after_ctrl_c_counts_as_a_change(
    ending: dict[str, bool], is_resumed: bool, changed: list[str]
) -> None:
    stored = json.loads((GOLDEN / "interrupted-attempt.json").read_bytes())
    own = Provenance("berlin", ["berlin", "tokyo"], stored | ending)
    assert (own.to_record() == stored) == (not ending)
    own.begin(AttemptBegun(3 if is_resumed else 4, is_resumed, "script"), 4)
    own.load("tokyo", 1)
    own.absorb(
        {
            "tokyo": AttemptStatement(
                1, 1, False, {"tokyo": ProvenanceEntry(1, 1), "berlin": ProvenanceEntry(3, 3)}
            )
        }
    )
    assert own.finding.changed == changed and not own.last.was_interrupted


_PLAIN = st.recursive(st.none() | st.booleans() | st.integers(-1, 2**64 - 1) | st.text(max_size=3), st.lists)


@given(st.binary() | st.tuples(_PLAIN, _PLAIN, st.booleans(), _PLAIN).map(msgpack.packb))
def test_any_body_is_refused_or_is_a_standing(body: bytes) -> None:
    try:
        standing = AttemptStatement.decode(body)
    except MalformedError:
        return
    assert AttemptStatement.decode(standing.encode()) == standing


def test_a_recorded_message_of_version_12_is_still_read(sites: Any) -> None:
    (parts,) = json.loads((GOLDEN / "version-12.json").read_bytes())["messages"]
    message = decode_message(payload := tuple(map(bytes.fromhex, parts)))
    run = Run(sites, "berlin")

    assert isinstance(message, Attempt) and encode_message(message) == payload
    assert AttemptStatement.decode(message.body) == (1, 1, False, {"tokyo": ProvenanceEntry(1, 1, 0)}, {})
    sent = [each.body for each in run.net.history["tokyo", "berlin"] if isinstance(each, Attempt)]
    assert msgpack.unpackb(message.body) in [msgpack.unpackb(body)[:4] for body in sent]


def test_a_stored_record_is_still_read_and_a_damaged_one_says_nothing(sites: Any, tmp_path: Path) -> None:
    stored = SiteRecord(Path(shutil.copy(GOLDEN / "site-with-attempts.json", tmp_path))).attempts
    berlin = sites.node("berlin", teachers=["tokyo"], attempts=stored, incarnation=2)
    assert berlin.gossip.attempts.proven == RUNNING

    berlin.feed(RanksReported(AttemptBegun(1, True, "another script")))
    assert berlin.events[-1].changed == ["berlin"]
    for damage in ({"own": [[1, "c1"]]}, {"own": 3}, {"teachers": [["tokyo", "zz", ""]]}):
        assert sites.node("berlin", teachers=["tokyo"], attempts=stored | damage).gossip.attempts.proven == {}
