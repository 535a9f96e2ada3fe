"""Exchanges follow the real link and the real run. Sites run in virtual time, and train for a minute unless they wait."""

from __future__ import annotations

import itertools
import math
import re
import struct
from typing import BinaryIO

import pytest
from core.strategies.test_waiting import Run
from helpers.variants import in_soak
from hypothesis import given
from hypothesis import strategies as st

from p2pcodistill import CodistillationConfig
from p2pcodistill.core.checkpoint.codec.encoder import EncodedFrame, FrameEncoder
from p2pcodistill.core.checkpoint.codec.rate import LinkBudget
from p2pcodistill.core.checkpoint.position import ProgressReport
from p2pcodistill.core.checkpoint.snapshot import Snapshot
from p2pcodistill.core.codistill import backpressure
from p2pcodistill.core.gossip import messages
from p2pcodistill.core.gossip.fetching.transfers import ChunkScheduler
from p2pcodistill.core.gossip.pacing import Pacing
from p2pcodistill.core.group.exchange import RankExchange
from p2pcodistill.core.group.sending import FrameSender
from p2pcodistill.core.teachers.run_clock import RunClock
from p2pcodistill.core.telemetry.state.waits import wait_in_words
from p2pcodistill.core.telemetry.training_events import (
    TeachersAwaited,
    TeacherSwapped,
    WeightsAveraged,
    WeightsKept,
    WorkerWarned,
)
from p2pcodistill.simulation import copies

PAIR, STEP_S = {"a": 150, "b": 150}, 0.4
WEAK, WEAKER = 0.0022, 0.0008
"""In Mbit/s. The first link has time for about 20 exchanges, and the second for about 8."""


@pytest.fixture(autouse=True)
def _share_random_numbers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Swapping the generators takes longer than these updates."""
    monkeypatch.setattr(copies, "random_states", lambda *_: {})
    monkeypatch.setattr(copies, "restore_random_states", lambda *_: None)


def num_means(run: Run, site: str) -> int:
    """Those that were taken, or that the validation has refused."""
    return len(run.told(site, WeightsAveraged)) + len(run.told(site, WeightsKept))


@pytest.mark.parametrize("names", [*in_soak("ab"), "abcd"])
def test_a_weak_link_makes_exchanges_rarer_and_stops_nobody(names: str) -> None:
    run = Run(dict.fromkeys(names, 150), STEP_S, mbit=WEAK, wait_s=600.0)
    for name in names:
        assert run.waited_s(name) <= 0.05 * 60 and not run.told(name, WorkerWarned)
        assert 15 <= len(run.published(name)) < 27 and num_means(run, name) >= 14 * (len(names) // 2)


@pytest.mark.parametrize(("keys", "fewest"), [({}, 15), ({"min_exchanges": 25}, 25)])
def test_a_site_stands_still_for_its_fewest_exchanges_and_says_early_for_how_long(
    keys: dict[str, int], fewest: int
) -> None:
    run = Run(PAIR, STEP_S, mbit=WEAKER, wait_s=600.0, **keys)
    assert fewest <= len(run.published("a")) <= fewest + 2 and not run.given_up("a")
    told = run.told("a", WorkerWarned | TeacherSwapped)
    [warned] = run.told("a", WorkerWarned)
    assert told[told.index(warned) - 1].step <= 4 + 150 / 5 and "min_exchanges" in warned.why
    cost_s = int(re.search(r"link to b .* about (\d+) (s|min)", warned.why)[1]) * (
        60 if " min " in warned.why else 1
    )
    assert cost_s == pytest.approx(run.waited_s("a"), rel=0.35)


def test_a_long_wait_for_the_first_checkpoint_is_blamed_on_the_link() -> None:
    for mbit, expected in ((None, []), (WEAKER / 4, ["waits for b to send a first, whole checkpoint"])):
        waits = Run({"a": 8, "b": 8}, mbit=mbit, wait_s=600.0).told("a", TeachersAwaited)
        lines = [wait_in_words(each.teachers, each.reason) for each in waits if each.step == 4]
        assert lines == [
            "waits for b to send a first checkpoint",
            *(f"{each} over a slow link" for each in expected),
        ]


def test_only_the_first_checkpoint_is_a_draft(monkeypatch: pytest.MonkeyPatch) -> None:
    drafts, encode = set(), FrameEncoder.encode

    def note(encoder: FrameEncoder, snapshot: Snapshot, sink: BinaryIO) -> EncodedFrame:
        drafts.add((snapshot.step, snapshot.is_draft))
        return encode(encoder, snapshot, sink)

    monkeypatch.setattr(FrameEncoder, "encode", note)
    Run({"a": 12, "b": 12})
    assert sorted(drafts)[:3] == [(4, True), (8, False), (12, False)]


@pytest.mark.parametrize("plans", [1, 100])
def test_no_frame_may_take_longer_than_the_site_has_trained(
    plans: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    allowed_s: list[float] = []
    monkeypatch.setattr(RankExchange, "allow_frames", lambda _self, time_s, _bytes: allowed_s.append(time_s))
    Run({"a": 60, "b": 60}, STEP_S, plans=plans, wait_s=600.0)
    assert allowed_s[0] == pytest.approx(4 * STEP_S)
    assert 0.7 < max(allowed_s) / (60 * STEP_S * min(1, plans / 15)) <= 1.01


def test_a_lower_floor_spares_that_wait() -> None:
    run = Run(PAIR, STEP_S, mbit=WEAKER, wait_s=600.0, min_exchanges=5)
    assert run.waited_s("a") < 0.1 * 60 and len(run.published("a")) >= 5


def test_without_waiting_frames_do_not_queue_up_and_no_progress_is_told(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    heard, hear = set(), Pacing.hear
    monkeypatch.setattr(Pacing, "hear", lambda *given: (heard.add(type(given[-1])), hear(*given)))
    run = Run(PAIR, STEP_S, mbit=WEAK, wait_s=0.0, exchange_interval_steps=2)
    assert num_means(run, "a") >= len(run.published("b")) - 4 >= 15
    assert heard == {messages.AskReceipt, messages.Receipt}


def test_a_site_that_does_not_wait_is_told_if_its_link_has_left_few_exchanges() -> None:
    run = Run(PAIR, STEP_S, mbit=WEAKER, wait_s=0.0, exchange_interval_steps=2)
    [warned] = run.told("a", WorkerWarned)
    assert "links" in warned.why and "--wait" in warned.why


@pytest.mark.parametrize("keys", [{"wait_s": 0.0, "exchange_interval_steps": 2}, {"wait_s": 600.0}])
def test_a_slow_encoder_is_not_blamed_on_the_link(
    keys: dict[str, float], monkeypatch: pytest.MonkeyPatch
) -> None:
    published_s: dict[FrameSender, float] = {}
    publish = FrameSender.publish

    def note(sender: FrameSender, snapshot: Snapshot) -> int | None:
        published_s[sender] = sender._machine.clock()
        return publish(sender, snapshot)

    def is_busy(sender: FrameSender) -> bool:
        return sender._machine.clock() < published_s.get(sender, -math.inf) + 8

    monkeypatch.setattr(FrameSender, "publish", note)
    monkeypatch.setattr(FrameSender, "is_busy", property(is_busy))
    run = Run(PAIR, STEP_S, **keys)
    [warned] = run.told("a", WorkerWarned)
    assert warned.why.startswith("the processor")
    phases = {each.phase for each in run.told("a", TeachersAwaited)}
    assert "link" not in phases and ("host" in phases) == (keys["wait_s"] > 0)


@pytest.mark.parametrize("wait_s", [0.0, 20.0])
def test_a_student_that_confirms_nothing_cannot_end_the_exchange(
    wait_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ChunkScheduler, "is_fetching", lambda _self, origin: origin == "a")
    run = Run(PAIR, STEP_S, wait_s=wait_s, exchange_interval_steps=5)
    assert len([step for step in run.published("a") if 30 < step < 150]) >= (10 if wait_s else 2)
    assert run.waited_s("a") <= 2 * wait_s


@pytest.mark.parametrize("wait_s", [0.0, 6.0])
def test_nor_can_it_in_a_run_that_stops_early(wait_s: float, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ChunkScheduler, "is_fetching", lambda _self, origin: origin == "a")
    monkeypatch.setattr(backpressure, "OVERDUE_S", 6.0)
    run = Run(PAIR, STEP_S, plans=100, wait_s=wait_s, exchange_interval_steps=5)
    assert 2 <= len([step for step in run.published("a") if 30 < step < 150]) <= 3


def test_a_run_that_stops_early_has_exchanged_and_is_told() -> None:
    run = Run({"a": 160, "b": 64}, plans=125)
    gaps = itertools.pairwise(run.published("a"))
    assert all(later - step <= max(10, step / 4 + 1) for step, later in gaps)  # four steps of b are ten of a
    assert min(num_means(run, name) for name in "ab") >= 9
    [warned] = run.told("a", WorkerWarned)
    assert "160 of 20000" in warned.why and "num_steps=" in warned.why


def test_a_site_whose_loss_rises_ends_the_burn_in_of_those_that_it_waits_for() -> None:
    keys = {"averaging_share": 0.0, "weight": 1.0, "wait_s": 600.0}
    run = Run({"a": 60, "b": 60}, STEP_S, plans=100, logged={4: 2.0, 8: 1.5, 12: 1.6}, **keys)
    assert run.published("a")[0] == 14 and run.published("b")[0] <= 18
    assert min(len(run.told(name, TeacherSwapped)) for name in "ab") >= 5
    assert run.waited_s("a") + run.waited_s("b") <= 10 * STEP_S


def test_a_run_that_stops_early_on_a_weak_link_is_told_why_it_has_few_exchanges() -> None:
    [warned] = Run({"a": 60, "b": 60}, STEP_S, plans=100, mbit=WEAK, wait_s=600.0).told("a", WorkerWarned)
    assert "60 of 6000" in warned.why and "links" in warned.why


def test_a_file_that_sets_its_interval_gets_no_early_exchanges() -> None:
    run = Run({"a": 60, "b": 60}, plans=100, exchange_interval_steps=50, min_exchanges=30, wait_s=600.0)
    assert run.published("a")[:3] == [4, 50, 60]


def test_a_run_that_goes_on_far_beyond_its_length_is_told_once() -> None:
    [warned] = Run({"a": 25, "b": 25}, plans=0.4).told("a", WorkerWarned)
    assert "step 16, although 10 were planned" in warned.why and "not epochs" in warned.why


@pytest.mark.parametrize("wait_s", [0.0, 9.0])
def test_untrained_weights_are_far_behind_however_long_the_run_was_planned(wait_s: float) -> None:
    clock = RunClock(CodistillationConfig(wait_s=wait_s, burn_in_steps=0), lambda _step: 1e6, lambda: 0.0)
    clock.note_paces({"b": ProgressReport(1e-6, 1e-6, 1e-6, 1e-6, False)} if wait_s else {})
    assert [clock.is_far("b", clock.lead("b", theirs, 1000), 1000) for theirs in (1, 400, 900)] == [
        True,
        wait_s > 0,
        False,
    ]


def test_exchanges_go_on_when_the_run_turns_out_to_be_longer() -> None:
    config = CodistillationConfig(wait_s=9, burn_in_steps=0)
    clock, steps = RunClock(config, lambda step: 60 if step < 30 else 300, lambda: 0.0), []
    for step in filter(clock.exchange_is_due, range(1, 61)):
        clock.note_exchange(step)
        steps.append(step)
    assert steps[-5:] == [28, 32, 40, 50, 60]


@pytest.mark.parametrize(
    ("keys", "expected"),
    [({}, (15, True)), ({"min_exchanges": 30}, (30, True)), ({"exchange_interval_steps": 50}, (15, False))],
)
def test_the_ranks_learn_what_the_file_has_chosen(keys: dict[str, int], expected: tuple[int, bool]) -> None:
    told = CodistillationConfig.model_validate_json(CodistillationConfig(wait_s=9, **keys).model_dump_json())
    assert (told.fewest_exchanges, told.exchanges_early) == expected


def test_frames_are_made_for_the_floor_and_not_for_the_time_that_the_site_has_stood_still() -> None:
    budget = LinkBudget()
    budget.rate_bytes_per_s = 1000.0
    budget.publish(0.0)
    budget.publish(100.0)
    for budget.allowance, expected in ((None, 80_000), ((5.0, 0), 4000), ((5.0, 9000), 9000)):
        assert budget.num_bytes == expected


def test_a_pace_keeps_its_bytes() -> None:
    raw = bytes.fromhex("000000000000e03f000000000000d03f000000000000c03f000000000000b03f01")
    assert (
        ProgressReport(0.5, 0.25, 0.125, 0.0625, True).encode()
        == raw
        == ProgressReport.decode(raw + b"more").encode()
    )


@given(st.tuples(*[st.floats()] * 4), st.binary(max_size=messages.MAX_PACE_BYTES))
def test_no_pace_of_a_peer_upsets_the_clock(numbers: tuple[float, ...], noise: bytes) -> None:
    clock = RunClock(CodistillationConfig(wait_s=9), lambda _step: 300, lambda: 0.0)
    for pace in filter(None, map(ProgressReport.decode, (struct.pack("<dddd?", *numbers, False), noise))):
        clock.note_paces({"b": pace})
        assert 1 / 300 <= clock.planned_interval(7) <= 1 / 30 and math.isfinite(clock.interval_with("b", 7))
