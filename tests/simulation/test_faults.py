"""When faults are due, and which sites partitions separate."""

from __future__ import annotations

from typing import Any

import pytest

from benchmarks.survival.faults import afflicted
from p2pcodistill.assembly.simulation_events import FaultInjected
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.simulation.faults import (
    FaultSchedule,
    Partitions,
    absentees,
    joiners,
    told,
)
from p2pcodistill.simulation.scenario.faults import FaultConfig


def fault(kind: str, *sites: str, **more: Any) -> FaultConfig:
    return parse_model(FaultConfig, {"kind": kind, "sites": list(sites)} | more, source="test")


def due(schedule: FaultSchedule, elapsed_s: float = 0.0, **steps: int) -> list[str]:
    """The kinds of all faults that are due now, in order."""
    kinds = []
    while (found := schedule.pop_due(elapsed_s, steps)) is not None:
        kinds.append(found.kind)
    return kinds


def test_a_fault_is_due_at_its_time_or_with_the_first_of_its_sites() -> None:
    schedule = FaultSchedule(
        [
            fault("kill", "a", "b", at_step=10),
            fault("slow-down", "c", at_s=2.5, factor=10),
            fault("partition", "d", at_step=0),
        ]
    )
    assert (schedule.next_s, len(schedule.pending)) == (2.5, 3)
    assert due(schedule) == ["partition"], "a step of 0 is reached before training starts"
    assert due(schedule, 2.4, a=9, c=99) == []
    assert due(schedule, 2.5, b=10) == ["kill", "slow-down"]
    assert (schedule.next_s, schedule.pending) == (None, ())


@pytest.mark.parametrize("kind", ["restart", "replace", "heal", "join"])
def test_what_brings_a_site_back_waits_for_any_site(kind: str) -> None:
    schedule = FaultSchedule([fault(kind, "a", at_step=10)])
    assert due(schedule, a=0, b=9) == []
    assert due(schedule, a=0, b=10) == [kind]


def test_faults_of_one_site_keep_the_order_of_the_file() -> None:
    schedule = FaultSchedule(
        [
            fault("kill", "a", at_step=10),
            fault("restart", "a", at_step=10),
            fault("kill", "b", at_step=10),
            fault("slow-down", "a", at_s=1, factor=2),
        ]
    )
    assert due(schedule, 1.0, a=9, b=10) == ["kill"], "b's; a has yet to be killed"
    assert schedule.starts("a") and not schedule.starts("b")
    assert due(schedule, 1.0, a=10, b=10) == ["kill", "restart", "slow-down"]


def test_the_faults_of_a_site_that_no_longer_trains_go_by_the_steps_of_all() -> None:
    schedule = FaultSchedule(
        [
            fault("hostile", "a", at_step=10, does="flood"),
            fault("kill", "a", at_step=20),
            fault("restart", "a", at_step=20),
            fault("kill", "a", at_step=30),
        ]
    )
    assert due(schedule, a=10, b=19) == ["hostile"]
    assert due(schedule, a=10, b=20) == ["kill", "restart"]
    assert due(schedule, a=29, b=40) == [], "it trains again"
    assert due(schedule, a=30, b=40) == ["kill"]


def test_who_is_there_at_the_start_and_at_the_end() -> None:
    faults = [
        fault("kill", "a", "b", at_step=1),
        fault("join", "c", at_step=2),
        fault("leave", "d", at_step=2),
        fault("restart", "b", at_step=3),
        fault("hostile", "e", "f", at_step=4, does="flood"),
        fault("corrupt", "g", at_step=4),
        fault("replace", "f", at_step=5),
        fault("partition", "h", at_step=5),
        fault("slow-down", "i", at_step=5, factor=2),
    ]
    assert joiners(faults) == {"c"}
    assert absentees(faults) == {"a", "d", "e", "g"}
    assert afflicted(faults) == set("abcdefgi"), "partitions do not count as a site's own fault"


def test_the_event_of_a_fault_has_its_details() -> None:
    assert told(fault("clock", "a", at_s=1, offset_s=5), "a", 7) == FaultInjected("a", "clock", 7, None, 5.0)
    hostile = told(fault("hostile", "a", at_s=1, does="flood"), "a", 7)
    assert (hostile.does, hostile.ends_node) == ("flood", True)


def test_partitions_separate_their_sites_from_all_others() -> None:
    partitions = Partitions()

    def apart(*pairs: str) -> list[set[str]]:
        return [partitions.separate(*pair) for pair in pairs]

    cut, dark, none = {"partition"}, {"black-hole"}, set[str]()
    partitions.apply(fault("partition", "a", "b", at_s=0))
    partitions.apply(fault("black-hole", "c", at_s=0))
    assert apart("ab", "ac", "ad", "cd", "de") == [none, cut | dark, cut, dark, none]
    partitions.apply(fault("heal", "a", at_s=0))
    assert apart("ab", "ad", "ac", "bd") == [cut, none, dark, cut]
    partitions.apply(fault("partition", "d", from_sites=["e"], at_s=0))
    assert apart("ed", "df") == [cut, none]
    partitions.apply(fault("heal", "d", at_s=0))
    assert apart("ed") == [none]
    partitions.apply(fault("heal", "b", "c", at_s=0))
    assert not any(apart("ab", "ac", "bd", "cd"))
