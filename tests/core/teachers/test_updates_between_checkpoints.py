"""No checkpoint but the last shows fewer than four updates, whatever has asked for it, unless the file wants that."""

from __future__ import annotations

import itertools
from typing import Any

import pytest
from core.codistill.scripted import ScriptedExchange
from core.strategies.test_waiting import WAIT_S, Run
from hypothesis import example, given
from hypothesis import strategies as st
from torch import nn

from p2pcodistill import CodistillationConfig, Codistiller
from p2pcodistill.core.teachers.run_clock import RunClock
from p2pcodistill.core.telemetry.node_events import FramePublished
from p2pcodistill.core.telemetry.training_events import WeightsAdopted, WeightsAveraged


def least_gap(steps: list[int]) -> int:
    return min(later - earlier for earlier, later in itertools.pairwise([0, *steps]))


@given(
    length=st.integers(1, 200),
    keys=st.fixed_dictionaries(
        {},
        optional={
            "wait_s": st.just(9.0),
            "burn_in_steps": st.integers(0, 60),
            "exchange_interval_steps": st.integers(1, 60),
            "min_exchanges": st.integers(0, 200),
        },
    ),
    owed=st.sets(st.integers(1, 200)),
)
@example(length=5, keys={}, owed=set())
def test_the_clock_keeps_its_distance_and_drops_no_exchange(
    length: int, keys: dict[str, Any], owed: set[int]
) -> None:
    config = CodistillationConfig(**keys)
    clock, steps = RunClock(config, lambda _step: length, lambda: 0.0), []
    for step in range(1, length + 130):
        clock.owes_exchange |= step in owed
        if clock.exchange_is_due(step):
            clock.note_exchange(step)
            steps.append(step)
    least = min(4, config.exchange_interval_steps)
    assert least_gap(steps) >= least
    if clock.burn_in_steps(0) or config.wait_s:
        due = max(least, clock.burn_in_steps(0))
        assert steps[0] == (length if 0 < length - due < least else due), (
            "the last one needs its updates, too"
        )


@pytest.mark.parametrize(
    ("lengths", "options"),
    [
        pytest.param({"a": 24, "b": 40}, {}, id="short"),
        pytest.param(
            {"a": 20, "b": 20}, {"averaging_share": 0.0, "weight": 1.0, "wait_s": 0.0}, id="burn-in"
        ),
        pytest.param(
            {"a": 40, "b": 12}, {"step_time_s": WAIT_S / 10, "min_exchanges": 3}, id="signs of life"
        ),
        pytest.param(dict.fromkeys("abcd", 40), {"own_seeds": True}, id="adopted starts"),
    ],
)
def test_sites_keep_it(lengths: dict[str, int], options: dict[str, Any]) -> None:
    run = Run(lengths, **options)
    for name, length in lengths.items():
        steps = [step for step in run.published(name) if step < length]
        assert least_gap(steps) == 4 and not run.given_up(name)
        for adoption in run.told(name, WeightsAdopted):
            assert not {*steps} & {*range(adoption.step + 1, adoption.step + 4)}


def test_a_first_checkpoint_that_comes_before_the_sites_own_counts() -> None:
    run = Run({"a": 120, "b": 20}, {"a": 0.5, "b": 0.05})
    first = run.told("a", WeightsAveraged)[0]
    assert (first.step, first.teacher_step) == (4, 4)


def test_a_launch_keeps_it_from_the_checkpoints_of_the_one_that_it_repeats() -> None:
    faults = [
        {"kind": "leave", "sites": ("b",), "at_step": 35},
        {"kind": "restart", "sites": ("b",), "at_s": 6.0},
    ]
    run = Run({"a": 120, "b": 60}, faults=faults, burn_in_steps=10, exchange_interval_steps=37, wait_s=0.0)
    frames = [each for each in run.told("b", FramePublished) if each.step < 60]
    assert len({each.incarnation for each in frames}) == 2
    assert least_gap(sorted({each.step for each in frames})) >= 4


@pytest.mark.parametrize(("earlier", "expected"), [((), [14, 18]), ((12, 16), [16, 20]), ((15,), [15, 19])])
def test_a_resumed_launch_publishes_at_the_same_steps_as_before_or_far_from_them(
    earlier: tuple[int, ...], expected: list[int]
) -> None:
    clock, steps = (
        RunClock(CodistillationConfig(wait_s=9, burn_in_steps=0), lambda _step: 40, lambda: 0.0),
        [],
    )
    clock.note_known(10)
    clock.earlier_steps = frozenset(earlier)
    for step in filter(clock.exchange_is_due, range(11, 22)):
        clock.note_exchange(step)
        steps.append(step)
    assert steps == expected


@pytest.mark.parametrize(
    ("num_steps", "is_stopped", "expected"),
    [(2, True, []), (11, True, [10]), (14, True, [10, 14]), (11, False, [10, 11])],
)
def test_a_stop_is_not_the_end_of_training(num_steps: int, is_stopped: bool, expected: list[int]) -> None:
    exchange, config = ScriptedExchange(), CodistillationConfig(burn_in_steps=0, exchange_interval_steps=10)
    site = Codistiller(nn.Linear(3, 4), config, exchange=exchange, teachers=[{"tokyo": 1.0}])
    for step in range(1, num_steps + 1):
        exchange.stop_requested = is_stopped and step == num_steps
        site.step()
    site.finish()
    assert site.stop_requested == is_stopped and [each.step for each in exchange.published] == expected
