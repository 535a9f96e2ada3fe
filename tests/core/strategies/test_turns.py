"""Sites that average follow a schedule: one table of neighbours at each exchange."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any

import pytest
import torch
from core.strategies.test_averaging import NUM_STEPS, changes, drift
from core.strategies.test_waiting import Run

from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.strategies.averaging.mixing import MixingSchedule, mixing_coefficients
from p2pcodistill.core.teachers.run_clock import RunClock
from p2pcodistill.core.telemetry.training_events import WeightsAdopted, WeightsAveraged

ONE_PEER = "one-peer-exponential"
UNEQUAL = {"a": 240, "b": 150, "c": 120, "d": 120}


@pytest.mark.parametrize(("share", "total"), [("auto", 2 / 3), (0.5, 0.5)])
def test_the_weights_of_a_table_divide_the_share(share: float | str, total: float) -> None:
    assert mixing_coefficients({"a": 1, "b": 3}, share) == pytest.approx({"a": total / 4, "b": 3 * total / 4})
    assert not mixing_coefficients({}, share)


@pytest.mark.in_ci("one-peer-exponential-0")
@pytest.mark.parametrize(("spec", "latency_ms"), [(ONE_PEER, 0), ("random-matching", 500)])
def test_a_schedule_keeps_all_that_the_sites_have_learnt(spec: str, latency_ms: float) -> None:
    students = drift(latency_ms, spec=spec, members="abcd")
    own = torch.stack([student.step * NUM_STEPS for student in students.values()])
    reached = changes(students)
    assert (reached.mean(0) - own.mean(0)).norm() < 0.05 * own.mean(0).norm()
    assert reached.std(0).norm() < 0.4 * own.std(0).norm()


def test_unequal_sites_that_wait_take_half_of_one_peer_at_each_exchange_and_all_the_same_hop() -> None:
    run = Run(UNEQUAL, {"a": 0.05, "b": 0.025, "c": 0.05, "d": 0.1}, graph=ONE_PEER)
    hops = []
    for name, length in UNEQUAL.items():
        means = [each for each in run.told(name, WeightsAveraged) if 0.2 < each.step / length < 0.69]
        assert {each.share for each in means} == {0.5}
        by_exchange = {round(30 * each.teacher_step / UNEQUAL[each.teacher]): each.teacher for each in means}
        assert len(by_exchange) == len(means)
        hops.append([(ord(name) - ord(by_exchange[number])) % 4 for number in range(7, 20)])
    assert hops == [[1 + number % 2 for number in range(7, 20)]] * 4


def test_a_weak_link_skips_exchanges_but_no_peer() -> None:
    run = Run(dict.fromkeys("abcd", 120), 0.4, graph=ONE_PEER, mbit=0.0022, wait_s=600.0)
    for name in "abcd":
        exchanges = [step for step in run.published(name) if step < 84]
        taken = Counter(each.teacher for each in run.told(name, WeightsAveraged) if each.step < 84)
        assert len(exchanges) < 16, "of the 20 that were planned"
        assert taken.total() <= len(exchanges) and len(taken) == 2
        assert min(taken.values()) >= len(exchanges) / 3


def exchanges(schedule: str, steps: Iterable[int], **keys: Any) -> Iterator[tuple[int, MixingSchedule]]:
    """A site of 1200 steps after each of its exchanges. Each letter of `schedule` is a table of one neighbour."""
    clock = RunClock(CodistillationConfig(burn_in_steps=0, **keys), lambda _: 1200, lambda: 0.0)
    turns = MixingSchedule([{name: 1.0} for name in schedule], "auto", clock)
    for step in steps:
        clock.note_exchange(step)
        turns.note_exchange(step)
        yield step, turns


def counted(turns: MixingSchedule, step: int, names: str, like_step: int | None = None) -> str:
    """Those of `names` whose checkpoints count."""
    found = [name for name in names if turns.coefficients(name, step, like_step=like_step or step)]
    for name in found:
        turns.note_counted(name)
    return "".join(found)


def test_a_checkpoint_belongs_to_its_exchange_whether_it_is_early_or_late() -> None:
    *_, (_, turns) = exchanges("abcd", [50, 100])
    assert [counted(turns, 110, "abcd", like_step) for like_step in (50, 100, 150)] == ["b", "c", "d"]
    assert counted(turns, 110, "abcd", like_step=850) == "c", "far from this site, it goes by its arrival"


def test_a_site_that_skips_exchanges_skips_no_table_and_then_rejoins_the_plan() -> None:
    steps = [50, 150, 250, 350, 400, 450, 500]
    assert [counted(turns, step, "abcd") for step, turns in exchanges("abcd", steps)] == [*"bcdabbc"]


def test_a_sign_of_life_takes_no_turn() -> None:
    steps = [40, 44, 80, 90, 120]
    assert [counted(turns, step, "abc") for step, turns in exchanges("abc", steps, wait_s=9.0)] == [*"bbcca"]


def test_a_slow_peer_that_never_publishes_in_its_turn_counts_after_two_missed_turns() -> None:
    steps = [
        step
        for step, turns in exchanges("ab", range(50, 700, 50))
        if step % 100 == 0 and counted(turns, step, "b")
    ]
    assert steps == [300, 600]


def test_a_common_start_spreads_whoever_has_the_turn() -> None:
    run = Run(dict.fromkeys("abcd", 60), graph="random-matching", own_seeds=True)
    steps = [each.step for name in "abcd" for each in run.told(name, WeightsAdopted) if each.step < 60]
    assert len(steps) >= 3 and max(steps) < 8
