"""What a site makes of statements that are forged, outdated or outside of what it has agreed to."""

import contextlib
import re
from dataclasses import replace
from pathlib import Path

import pytest
from consortium.study.sites import Sites
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pcodistill.consortium.study.config import Parameter, StudyConfig, as_argument, read_value
from p2pcodistill.consortium.study.documents import CARDS, QUEUE, LastCards, Queue, QueueEntry, StudyStanding
from p2pcodistill.consortium.study.folder import StudyFolder
from p2pcodistill.consortium.study.membership import StudyMembership
from p2pcodistill.consortium.study.runs import read_study
from p2pcodistill.core.gossip.codec import send
from p2pcodistill.core.gossip.relay_filter import RelayFilter
from p2pcodistill.core.gossip.role import Role
from p2pcodistill.core.gossip.statements import sign_statement
from p2pcodistill.core.statement_store import StatementStore
from p2pcodistill.errors import ConfigError, MalformedError, SignatureError

STUDY = StudyConfig(
    max_runs=1,
    parameters={
        "n": Parameter(min=-4, max=4),
        "x": Parameter(min=-1, max=1.0),
        "w": Parameter(choices=("a", 8)),
    },
)
PAIR = ("berlin", "tokyo")
seeded = settings(derandomize=True, max_examples=100, deadline=None)


@seeded
@given(st.sampled_from("nxwz"), st.integers(-9, 9) | st.floats() | st.text())
def test_only_declared_values_reach_a_command(name, value):
    with contextlib.suppress(ConfigError):
        words = STUDY.placed(["{n}", "x={x}", "{w}", "${n}{z}"], {"n": 0, "x": 0, "w": "a", name: value})
        assert name != "z" and re.fullmatch(r"-?[0-4] x=-?(0\.\d+|1\.0) [a8] \$\{n\}\{z\}", " ".join(words))


@seeded
@given(st.integers(-(2**63), 2**63) | st.floats(-1e15, 1e15), st.text())
def test_numbers_survive_the_command_line(number, text):
    assert repr(read_value(as_argument(number))) == repr(number)
    assert isinstance(read_value(text), int | float | str)


@seeded
@given(st.integers(0, 80), st.binary(max_size=3) | st.sampled_from([b"true", b"NaN", b"1e999", b"[" * 999]))
def test_damaged_statements_are_read_or_refused(place, noise):
    body = Queue(entries=(QueueEntry(values={"n": 1}, members=PAIR),), cancelled=(1,)).encode()
    for kind in (Queue, StudyStanding, LastCards):
        with contextlib.suppress(MalformedError):
            read = kind.decode(body[:place] + noise + body[place + 1 :])
            assert kind.decode(read.encode()) == read


@pytest.fixture
def at(desks, nobody_answers):
    """Gives the follower and the membership of a site that has accepted the lead's newest file."""
    Sites(desks, "--max-runs 3 --parameter fold=0..4", "{fold}")

    def site(name):
        if name != "berlin":
            desks.accept(name, "")
        config, membership = StudyMembership.of_file(file := desks.folder(name) / f"{name}.toml")
        return StudyFolder(config, file).follower(membership.identity, membership.newest.listed), membership

    return site


def signed(membership, *entries, serial=1, study="trial"):
    return sign_statement(
        membership.identity.sign, study, QUEUE, "0", serial, Queue(entries=entries).encode()
    )


def test_a_site_refuses_what_it_has_not_agreed_to_although_the_lead_has_signed_it(at):
    (_, lead), (tokyo, membership) = at("berlin"), at("tokyo")
    wrong = [{"fold": 5}, {"fold": "0 --delete"}, {"fold": 0, "out": "x"}, {}]
    alone = QueueEntry(values={"fold": 0}, members=("tokyo", "tokyo"))
    tokyo.hear(
        signed(lead, alone, *(QueueEntry(values=values, members=PAIR) for values in [*wrong, {"fold": 0}]))
    )
    assert tokyo.step(replace(membership.terms, digest=None)) == ("wait", None) and not tokyo.own.marks
    assert tokyo.step(membership.terms) == ("wait", 6)
    assert [mark.stage for mark in tokyo.own.marks.values()] == ["refused"] * 5

    tokyo.hear(signed(lead, QueueEntry(values={"fold": 1}, members=PAIR), serial=2))
    assert tokyo.step(membership.terms) == ("wait", None), "a number is never used twice"
    assert tokyo.board.state(1) == "incomplete"


def test_only_the_key_that_leads_this_study_signs_its_queue(at, desks):
    (_, lead), (tokyo, membership) = at("berlin"), at("tokyo")
    entry = QueueEntry(values={"fold": 0}, members=PAIR)
    for forged in (signed(membership, entry), signed(lead, entry, study="other")):
        with pytest.raises(SignatureError):
            tokyo.topics[QUEUE].verify(forged)
    assert tokyo.hear(signed(lead, entry))

    desks.do("berlin", "hand-over berlin.toml --to tokyo")
    assert not at("tokyo")[0].hear(signed(lead, entry, entry, serial=99))
    assert desks.do("tokyo", "submit tokyo.toml fold=1").out == "trial-002  fold=1\n"


def test_a_relay_gets_the_queue_but_no_cards(at):
    tokyo, membership = at("tokyo")
    role = Role("tokyo", "trial", membership.identity, {}, (), (), {}, b"", relay_members=["hub"])
    queue, cards = (
        send("hub", replace(signed(membership), topic=one, signer="tokyo")) for one in (QUEUE, CARDS)
    )
    assert RelayFilter(role, tokyo.topics).screen([queue, cards]) == [queue]


def test_the_study_that_version_0_8_0_stored_opens():
    runs = read_study(folder := Path(__file__).parent / "stored").runs
    assert [run.state for run in runs] == ["complete", "incomplete", *["complete"] * 4]
    assert (runs[5].values, runs[5].repeats, [*runs[1].failures]) == (
        {"fold": 1, "rate": 0.03},
        2,
        ["tokyo"],
    )
    (cards,) = StatementStore(folder).load(CARDS)
    assert [card.number for card in LastCards.decode(cards.body).cards] == [1, 2, 3, 4, 5, 6]
