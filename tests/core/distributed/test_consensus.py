"""Agreement with a single rank. Several ranks are tested together with the codistiller."""

from __future__ import annotations

import threading
from dataclasses import replace

import pytest
import torch
from helpers.patience import GENEROUS_S
from hypothesis import given
from hypothesis import strategies as st

from p2pcodistill.core.checkpoint.chain import MAX_CHAIN_FRAMES
from p2pcodistill.core.checkpoint.offer import ChainFile, CheckpointOffer
from p2pcodistill.core.codistill.candidates import Vote
from p2pcodistill.core.codistill.exchange import NO_VERSION
from p2pcodistill.core.codistill.teacher_status import TeacherStatus, max_status_bytes
from p2pcodistill.core.diagnostics import Warner
from p2pcodistill.core.distributed import consensus as agreement_module
from p2pcodistill.core.distributed.consensus import RankConsensus
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.telemetry.training_events import WarningWithdrawn, WorkerWarned

TEACHERS = ("berlin", "tokyo")
NUMBERS = st.integers(0, 2**62)
CHAINS = st.lists(st.builds(ChainFile, NUMBERS, NUMBERS, st.text(max_size=20)), min_size=1, max_size=5)


def test_nothing_is_concluded_before_it_was_proposed() -> None:
    assert RankConsensus(Ranks()).conclude() is None


def test_a_round_ends_once() -> None:
    agreement = RankConsensus(Ranks())
    agreement.propose([0])
    assert agreement.conclude() is not None
    assert agreement.conclude() is None


def test_a_rank_that_waits_long_for_another_says_so_once(monkeypatch: pytest.MonkeyPatch) -> None:
    told, messages = threading.Event(), []

    def report(event: WorkerWarned | WarningWithdrawn) -> None:
        messages.append(event.why)
        told.set()

    class Late:
        """Another rank's part of a collective, which comes only after the warning."""

        def is_completed(self) -> bool:
            return False

        def wait(self) -> None:
            assert told.wait(GENEROUS_S)

    monkeypatch.setattr(agreement_module, "WAIT_TOLD_S", 0)
    monkeypatch.setattr(agreement_module, "warn", Warner(report))
    agreement = RankConsensus(Ranks())
    for _ in range(2):
        agreement.propose([0])
        agreement._works = [Late()]  # type: ignore[list-item]
        agreement.conclude()
    message, withdrawn = messages
    assert withdrawn == message
    assert "rank 0 has waited" in message and "drop_last=True" in message


@given(
    offers=st.dictionaries(
        st.sampled_from(TEACHERS),
        st.tuples(NUMBERS, NUMBERS, st.text(max_size=1000), CHAINS.map(tuple)),
    ),
    trusted_from=st.dictionaries(st.sampled_from(TEACHERS), st.tuples(NUMBERS, NUMBERS)),
    announced=st.dictionaries(st.sampled_from(TEACHERS), st.tuples(NUMBERS, NUMBERS)),
    votes=st.tuples(st.sampled_from(Vote), st.sampled_from(Vote)),
    ages=st.tuples(*[st.tuples(st.floats(0, 1e9), st.floats(0, 1e9))] * 2),
    counts=st.lists(NUMBERS, min_size=4, max_size=4),
)
def test_bulletin_votes_and_tally_arrive_as_they_were(
    offers: dict[str, tuple[int, int, str, tuple[ChainFile, ...]]],
    trusted_from: dict[str, tuple[int, int]],
    announced: dict[str, tuple[int, int]],
    votes: tuple[Vote, Vote],
    ages: tuple[tuple[float, float], ...],
    counts: list[int],
) -> None:
    whole = {
        name: CheckpointOffer(name, number, chain[-1].step, folder, chain)
        for name, (number, _, folder, chain) in offers.items()
    }
    status_message = TeacherStatus(
        whole, announced, trusted_from, dict(zip(TEACHERS, ages, strict=True)), 1.5, True
    )
    tally = torch.tensor(counts).view(2, 2)
    agreement = RankConsensus(Ranks(), max_status_bytes(TEACHERS))
    agreement.propose(votes, tally, status_message.encode())
    decision = agreement.conclude()
    assert decision is not None
    assert TeacherStatus.decode(decision.status_message) == status_message
    assert decision.votes == [*votes]
    assert torch.equal(decision.tally, tally)


def test_the_longest_chains_in_the_deepest_folders_fit() -> None:
    chain = (ChainFile(2**63 - 1, 2**63 - 1, "f" * 64 + ".frame"),) * MAX_CHAIN_FRAMES
    offer = CheckpointOffer("", 2**63 - 1, 2**63 - 1, "/" + "x" * 4095, chain)
    offers = {name: replace(offer, teacher=name) for name in TEACHERS}
    versions = dict.fromkeys(TEACHERS, NO_VERSION)
    status_message = TeacherStatus(offers, versions, versions, dict.fromkeys(TEACHERS, (0.1, 0.1)), 0.1, True)
    assert len(status_message.encode()) <= max_status_bytes(TEACHERS)


def test_the_lowest_vote_is_the_strictest() -> None:
    assert min(Vote.READY, Vote.WAIT) is Vote.WAIT
    assert min(Vote.WAIT, Vote.GONE) is Vote.GONE
    assert min(Vote.GONE, Vote.REFUSE) is Vote.REFUSE
