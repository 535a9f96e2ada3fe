"""Teachers get to teach in a short run: neither burn-in nor the first fit takes much of it."""

from __future__ import annotations

import itertools
import math
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from benchmarks.board import MemoryBoard
from p2pcodistill import CodistillationConfig, Codistiller
from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.codistill.progress import TrainingProgress
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import BurnInPlanned, TeachersWeighed
from p2pcodistill.core.validation.validator import Validator


@pytest.mark.parametrize(
    ("table", "length", "expected"),
    [
        ({}, None, 200),
        ({}, 5000, 200),
        ({}, 125, 12),
        ({}, 4, 1),
        ({"burn_in_steps": 200}, 125, 200),
        ({"averaging_share": "auto"}, 125, 0),
    ],
)
def test_the_ranks_read_what_the_file_meant(table: dict[str, Any], length: int | None, expected: int) -> None:
    config = CodistillationConfig(**table)
    of_ranks = CodistillationConfig.model_validate_json(config.model_dump_json())
    assert config.burn_in_of(length) == of_ranks.burn_in_of(length) == expected


@pytest.mark.parametrize(
    ("num_steps", "table", "expected"),
    [(40, {"weight": 1}, 4), (900, {"weight": 1}, 50), (900, {}, 90), (40, {"burn_in_steps": 50}, 50)],
)
def test_the_default_of_a_task_is_cut_too(num_steps: int, table: dict[str, int], expected: int) -> None:
    task = {"name": "table", "data": ["rows.csv"], "label_column": "y", "features": ["x"]}
    site = {"name": "a", "task": task, "training": {"num_steps": num_steps}, "codistillation": table}
    config = parse_model(NodeConfig, site, source="").codistillation
    of_ranks = CodistillationConfig.model_validate_json(config.model_dump_json())
    assert config.burn_in_of(num_steps) == of_ranks.burn_in_of(num_steps) == expected
    assert bool(of_ranks.teachers_wait_steps) == (not table), "by default, its teachers wait like a script's"


@pytest.mark.parametrize("length", [{"num_steps": 60}, {"num_tokens": 60 * 8}])
def test_a_short_run_is_taught_after_a_tenth_and_its_node_knows(length: dict[str, int]) -> None:
    board, inputs, model = MemoryBoard(), torch.randn(8, 3), nn.Linear(3, 2)
    events: list[Event] = []
    sites = [
        Codistiller(
            model,
            CodistillationConfig(weight=1.0, agreement_interval_steps=1),
            exchange=board.exchange(name, teacher, on_event=events.append),
            teachers=[{teacher: 1.0}],
            progress=TrainingProgress(**length),
        )
        for name, teacher in ("ab", "ba")
    ]
    taught = set()
    for step in range(12):
        for site in sites:
            if site.loss(model(inputs), inputs) > 0:
                taught.add(step)
            site.step()
    assert 6 <= min(taught) <= 9 and sites[0].teacher_versions["b"].step == 6
    assert [event for event in events if isinstance(event, BurnInPlanned)] == [BurnInPlanned(6)] * 2
    state = SiteState()
    state.learning.update(BurnInPlanned(6))
    assert state.learning.burn_in_steps == 6


def _pair_that_logs(events: list[Event], **table: Any) -> list[Codistiller]:
    board = MemoryBoard()
    return [
        Codistiller(
            nn.Linear(3, 2),
            CodistillationConfig(weight=1.0, gate_margin=0.0, **table),
            exchange=board.exchange(name, teacher, on_event=events.append),
            teachers=[{teacher: 1.0}],
            progress=TrainingProgress(20_000),
        )
        for name, teacher in ("ab", "ba")
    ]


@pytest.mark.parametrize(
    ("losses", "table", "expected"),
    [
        ([2.0, 1.5, 1.6, 1.7, 1.8], {}, 14),
        ([2.0, 1.5, 1.5, 1.5, 1.5], {}, None),
        ([2.0, 1.5, 1.4, 1.3, 1.2], {}, None),
        ([2.0, 1.5, math.nan, 1.3, 1.2], {}, None),
        ([2.0, 1.5, 1.6, 1.7, 1.8], {"burn_in_steps": 200}, None),
    ],
)
def test_a_default_burn_in_ends_before_a_script_stops_early(
    losses: list[float], table: dict[str, int], expected: int | None
) -> None:
    events, inputs, taught = list[Event](), torch.randn(8, 3), set()
    sites = _pair_that_logs(events, **table)
    for loss in losses:
        for _, site in itertools.product(range(4), sites):
            if site.loss(site.context.model(inputs), inputs) > 0:
                taught.add(site.num_steps)
            site.step()
        for site in sites:
            site.log(val_loss=loss)
            site.log(val_loss=loss - 0.5)  # of easier data
    planned = [event.num_steps for event in events if isinstance(event, BurnInPlanned)]
    assert planned == ([expected] * 2 if expected else [])
    assert (expected <= min(taught) <= expected + 3) if expected else not taught
    resumed = _pair_that_logs([], **table)[0]
    resumed.load_state_dict(sites[0].state_dict())
    assert resumed.context.burn_in_steps(20) == (expected or 200)


def test_the_state_of_0_8_0_keeps_the_end_of_its_burn_in() -> None:
    site = _pair_that_logs([])[0]
    site.load_state_dict(torch.load(Path(__file__).with_name("stored-burn-in-0.8.0.pt"), weights_only=True))
    assert (site.num_steps, site.context.burn_in_steps(16)) == (16, 14)


def test_what_only_the_first_mixture_costs_does_not_put_off_later_fits(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    board, inputs, labels = MemoryBoard(), torch.randn(8, 3), torch.arange(8) % 2
    model, mixtures, events = nn.Linear(3, 2), Validator.mixtures, list[Event]()
    spent_s = {"training": 0.0}

    def slow_at_first(*arguments: Any, **options: Any) -> Any:
        spent_s["importing"] = 1000.0
        return mixtures(*arguments, **options)

    monkeypatch.setattr(Validator, "mixtures", slow_at_first)
    config = CodistillationConfig(burn_in_steps=0)
    teacher = Codistiller(nn.Linear(3, 2), config, exchange=board.exchange("b", ""), teachers=[])
    teacher.step()
    teacher.publish()
    site = Codistiller(
        model,
        config,
        exchange=board.exchange("a", "b", on_event=events.append),
        teachers=[{"b": 1.0}],
        validate=lambda model: nn.functional.cross_entropy(model(inputs), labels),
        clock=lambda: sum(spent_s.values()),
    )
    while not site.teacher_versions:
        site.context.link.sync(0)
    for _ in range(70):
        spent_s["training"] += 1
        site.loss(model(inputs), inputs, labels)
        site.step()
    fits = [event.step for event in events if isinstance(event, TeachersWeighed)]
    assert fits[0] == 1 and len(fits) >= 3
