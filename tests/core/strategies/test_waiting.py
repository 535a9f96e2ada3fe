"""With `wait_s`, unequal sites go through their runs together. They run in virtual time, with real frames that are late."""

from __future__ import annotations

import itertools
import math
import struct
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

import pytest
import torch
from core.codistill.scripted import ScriptedExchange
from hypothesis import given
from hypothesis import strategies as st
from torch import nn
from torch.nn import functional

from p2pcodistill import CodistillationConfig, Codistiller
from p2pcodistill.assembly.joining import Join
from p2pcodistill.core.checkpoint.position import POSITION_BYTES, RunPosition
from p2pcodistill.core.checkpoint.snapshot import METADATA, Snapshot
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import FramePublished
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.state.site import CoreState
from p2pcodistill.core.telemetry.training_events import (
    EndedAhead,
    FinalMeanTried,
    ProgressTold,
    TeachersAwaited,
    WaitEnded,
    WeightsAdopted,
    WeightsAveraged,
    WorkerWarned,
)
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.link_shape import LinkShape
from p2pcodistill.simulation.scenario.faults import FaultConfig

WAIT_S = 6.0
TRUTH = torch.randn(8, 3, generator=torch.Generator().manual_seed(0))


class Student:
    def __init__(
        self, join: Join, num_steps: int, seed: int, planned_steps: int | None, logged: Mapping[int, float]
    ) -> None:
        self.logged = logged
        with torch.random.fork_rng():
            torch.manual_seed(seed)
            self.model = nn.Linear(8, 3)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.03)
        self.num_steps, self.held_out = num_steps, torch.randn(64, 8)
        self.codistiller = join(self.model, validate=self.validate, num_steps=planned_steps)

    def validate(self, model: nn.Module) -> torch.Tensor:
        return functional.cross_entropy(model(self.held_out), (self.held_out @ TRUTH).argmax(1))

    def update(self) -> bool:
        if self.codistiller.num_steps == self.num_steps:
            self.codistiller.finish()
            return False
        inputs = torch.randn(16, 8)
        logits, labels = self.model(inputs), (inputs @ TRUTH).argmax(1)
        (functional.cross_entropy(logits, labels) + self.codistiller.loss(logits, inputs, labels)).backward()
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.codistiller.step()
        if (loss := self.logged.get(self.codistiller.num_steps)) is not None:
            self.codistiller.log(val_loss=loss)
        return True


class Run:
    """Sites on a `graph`, whose `lengths` are given by their names. Each `plans` so many times its steps. The uplinks of the
    `thin` ones have `mbit`. Site a logs the validation losses that `logged` has for its steps."""

    def __init__(
        self,
        lengths: Mapping[str, int],
        step_time_s: float | Mapping[str, float] = 0.1,
        *,
        faults: Sequence[Mapping[str, Any]] = (),
        graph: str = "ring",
        own_seeds: bool = False,
        plans: float = 1.0,
        mbit: float | None = None,
        thin: str = "abcd",
        logged: Mapping[int, float] | None = None,
        **keys: Any,
    ) -> None:
        self._events: dict[str, list[tuple[float, Event]]] = defaultdict(list)
        shapes = {name: LinkShape(mbit if name in thin else None, 40) for name in lengths}
        config = {"averaging_share": "auto", "wait_s": WAIT_S, "weight": 0.0}
        Copies(
            build_topology(graph, [*lengths]),
            lambda name, join: Student(
                join,
                lengths[name],
                own_seeds * ord(name),
                round(plans * lengths[name]) or None,
                (name == "a" and logged) or {},
            ),
            codistillation=CodistillationConfig(**config | keys),
            step_time_s=step_time_s,
            shapes={(a, b): (shapes[a], shapes[b]) for a in lengths for b in lengths if a < b},
            faults=[FaultConfig.model_validate(fault) for fault in faults],
            on_event=lambda time_s, site, event: self._events[site].append((time_s, event)),
        ).run()

    def told[Kind](self, site: str, kind: type[Kind]) -> list[Kind]:
        return [event for _, event in self._events[site] if isinstance(event, kind)]

    def published(self, site: str) -> list[int]:
        """Without the final mean, which follows the site's last weights."""
        kept = {each.step + 2 for each in self.told(site, FinalMeanTried)}
        return sorted({each.step for each in self.told(site, FramePublished)} - kept)

    def waited_s(self, site: str) -> float:
        """Between the start and the end."""
        told = [each for each in self._events[site] if isinstance(each[1], TeachersAwaited | WaitEnded)]
        return sum(
            end_s - begin_s
            for (begin_s, event), (end_s, _) in itertools.pairwise(told)
            if isinstance(event, TeachersAwaited) and event.phase in ("pace", "link")
        )

    def forecast_errors_s(self, site: str) -> list[float]:
        """For each time that the site gave up on a neighbour: how far off the deadline was that `status` had shown."""
        state, errors_s = CoreState(), []
        for time_s, event in self._events[site]:
            if isinstance(event, WaitEnded) and event.given_up:
                assert state.open_wait is not None and state.open_wait.deadline_s is not None
                errors_s.append(abs(state.open_wait.deadline_s - time_s))
            state.update(to_record(event, time_unix_s=time_s))
        return errors_s

    def given_up(self, site: str) -> list[str]:
        return [name for each in self.told(site, WaitEnded) for name in each.given_up]


def test_sites_of_unequal_length_and_speed_exchange_equally_often_and_take_every_mean() -> None:
    lengths = {"a": 600, "b": 300, "c": 120, "d": 240}
    run = Run(lengths, {"a": 0.05, "b": 0.025, "c": 0.05, "d": 0.1})
    for name, length in lengths.items():
        usual = {4, *range(length // 30, length + 1, length // 30), length + 1}
        early = {*run.published(name)} - usual
        assert usual <= {*run.published(name)} and max(early, default=0) < length * 4 / 30
        leads = [each.step / length - each.progress for each in run.told(name, ProgressTold)]
        assert max(leads) < 1.1 / 30 and not run.given_up(name)
        unjudged = [each for each in run.told(name, WeightsAveraged) if each.chosen_by == "rule"]
        assert len(unjudged) >= 2 * 19 and max(each.step for each in unjudged) < 0.7 * length
        assert len(run.told(name, FinalMeanTried)[0].teachers) == 2
    assert {each.phase for each in run.told("c", TeachersAwaited)} == {"start", "pace", "end"}


def test_a_long_run_follows_the_fewer_exchanges_of_a_short_one() -> None:
    config = {"exchange_interval_steps": 8, "min_exchanges": 10}
    run = Run({"a": 400, "b": 120}, **config)
    assert len(run.published("a")) == len(run.published("b")) == 2 + 120 // 8


def test_an_interval_that_the_file_sets_is_kept_and_no_site_waits_in_vain() -> None:
    run = Run({"a": 200, "b": 50}, exchange_interval_steps=25, wait_s=4 * WAIT_S)  # no sign of life is due
    assert run.published("b") == [4, 25, 50, 51] and len(run.published("a")) == 10
    assert not run.given_up("a") and not run.given_up("b")


def test_plain_codistillation_keeps_pace_after_unequal_fractions_of_burn_in() -> None:
    run = Run({"a": 600, "b": 60}, averaging_share=0.0, weight=1.0, burn_in_steps=30)
    assert run.published("a")[0] == run.published("b")[0] == 30
    assert run.told("b", ProgressTold)[-1].progress >= 0.9 and not run.given_up("a") and not run.given_up("b")


def test_the_limit_only_counts_while_a_neighbour_makes_no_progress() -> None:
    run = Run({"a": 30, "b": 30}, {"a": WAIT_S / 20, "b": WAIT_S * 0.45})
    assert sum(each.waited_s for each in run.told("a", WaitEnded)) > 10 * WAIT_S and not run.given_up("a")


def test_a_neighbour_whose_interval_outlasts_the_limit_is_kept_and_its_signs_of_life_bring_no_means() -> None:
    run = Run({"a": 150, "b": 40}, {"a": 0.5, "b": 0.125}, min_exchanges=10)
    assert len(run.published("a")) > 20 and not run.given_up("b")
    assert 5 <= len([each for each in run.told("b", WeightsAveraged) if each.chosen_by == "rule"]) <= 8


def test_a_peer_that_keeps_restarting_is_given_up_once() -> None:
    faults = [
        {"kind": kind, "sites": ("b",), "at_s": at_s + delay_s}
        for at_s in range(2, 18, 2)
        for kind, delay_s in (("kill", 0.0), ("restart", 1.0))
    ]
    run = Run({"a": 120, "b": 120}, {"a": 0.1, "b": 0.25}, faults=faults)
    assert run.given_up("a")[:1] == ["b"] and run.told("a", WaitEnded)[1].waited_s < 2 * WAIT_S
    assert max(run.forecast_errors_s("a")) < 2.5


def test_a_neighbour_that_is_gone_costs_one_wait_and_is_the_only_one_given_up() -> None:
    faults = [{"kind": "kill", "sites": ("c",), "at_step": 15}]
    run = Run(dict.fromkeys("abcd", 60), {"a": 0.1, "b": 0.3, "c": 0.1, "d": 0.1}, faults=faults)
    assert [run.given_up(name) for name in "abd"] == [[], ["c"], ["c"]]
    assert max(each.waited_s for each in run.told("b", WaitEnded)) < WAIT_S + 1
    assert max(run.forecast_errors_s("b") + run.forecast_errors_s("d")) < 2.5


def test_a_latecomer_catches_up_and_halts_nobody() -> None:
    faults = [{"kind": "join", "sites": ("b",), "at_s": WAIT_S + 15}]
    run = Run({"a": 300, "b": 300}, faults=faults, own_seeds=True)
    assert [each.phase for each in run.told("a", TeachersAwaited)] == ["start", "end"]
    assert run.given_up("a") == ["b"] and run.told("b", WeightsAdopted)[0].step == 4
    assert run.told("a", FinalMeanTried)[0].teachers == ["b"]


def test_sites_with_seeds_of_their_own_agree_on_a_start_before_they_have_trained() -> None:
    lengths = dict.fromkeys("abcd", 100)
    run = Run(lengths, own_seeds=True, min_exchanges=10)
    steps = {
        name: [each.step for each in run.told(name, WeightsAdopted) if each.step < 100] for name in lengths
    }
    assert sum(map(bool, steps.values())) == 3 and max(map(max, filter(None, steps.values()))) <= 16
    assert all(len(run.told(name, FinalMeanTried)[0].teachers) == 2 for name in lengths)


def test_scripts_that_tell_no_length_keep_pace_by_steps_and_are_told_once() -> None:
    run = Run({"a": 100, "b": 100}, {"a": 0.01, "b": 0.1}, plans=0, exchange_interval_steps=10)
    [warned] = run.told("a", WorkerWarned)
    assert "300 steps" in warned.why and "num_steps=" in warned.why
    assert len(run.told("a", WeightsAveraged)) >= 9 and not run.given_up("a")


def test_without_the_key_nobody_waits_or_tells_its_length_and_a_fast_site_reports_its_lead() -> None:
    run = Run({"a": 300, "b": 300}, {"a": 0.02, "b": 0.1}, wait_s=0.0, exchange_interval_steps=10)
    assert not any(run.told(name, kind) for name in "ab" for kind in (TeachersAwaited, ProgressTold))
    [ahead] = run.told("a", EndedAhead)
    assert ahead.step == 300 and ahead.teacher_steps["b"] <= 60 and not run.told("b", EndedAhead)


def test_a_request_to_stop_ends_a_wait(exchange: ScriptedExchange) -> None:
    pauses: list[float] = []

    def sleep(duration_s: float) -> None:
        pauses.append(duration_s)
        exchange.stop_requested = len(pauses) == 3

    config = CodistillationConfig(wait_s=1e9, burn_in_steps=0)
    site = Codistiller(nn.Linear(3, 4), config, exchange=exchange, teachers=[{"tokyo": 1.0}], sleep=sleep)
    for _ in range(4):
        site.step()
    assert site.stop_requested and len(pauses) == 3


def test_a_position_is_no_part_of_the_schema_and_keeps_its_bytes() -> None:
    plain = Snapshot(3, {"weight": torch.ones(2)}, {})
    placed = RunPosition(0.25, 0.125, True).add_to(plain)
    assert placed.schema == plain.schema
    assert bytes(placed.tensors[METADATA].tolist()).hex() == "706f7331000000000000d03f000000000000c03f01"
    assert RunPosition.read_from(placed.tensors[METADATA]) == (0.25, 0.125, True)


@given(st.floats(), st.floats(), st.binary(max_size=2 * POSITION_BYTES))
def test_a_peer_can_only_tell_a_position_that_a_run_could_have(
    progress: float, interval: float, noise: bytes
) -> None:
    for raw in (struct.pack("<4sdd?", b"pos1", progress, interval, False), noise):
        found = RunPosition.read_from(torch.tensor([*raw], dtype=torch.uint8))
        assert found is None or (0 <= found.progress < math.inf and 1 <= 1 / found.interval < math.inf)


@pytest.mark.parametrize(
    ("keys", "expected"), [({}, 0), ({"wait_s": 9}, 30), ({"wait_s": 9, "exchange_interval_steps": 50}, 0)]
)
def test_the_ranks_learn_whether_the_file_has_set_the_interval(keys: dict[str, int], expected: int) -> None:
    told = CodistillationConfig(**keys).model_dump_json()
    assert CodistillationConfig.model_validate_json(told).min_exchanges == expected
