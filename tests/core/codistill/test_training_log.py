"""What a user's own training loop logs."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from p2pcodistill.core.codistill.training_log import TrainingLog
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.training_events import (
    StepMeasured,
    StepsCounted,
    TrainingEnded,
    TrainingStarted,
)
from p2pcodistill.report.history import SiteHistory


class Told:
    def __init__(self, step: int = 0, exchange_s: float = 0.0) -> None:
        self.now_s = 100.0
        self.events: list[Event] = []
        self.log = TrainingLog(
            nn.Linear(3, 4), self.events.append, step, exchange_s, clock=lambda: self.now_s
        )

    def add(self, step: int, **told: float | torch.Tensor | None) -> None:
        given = {"loss": None, "distillation_loss": None, **told}
        self.log.add(step, exchange_s=step / 100, **given)


@pytest.mark.parametrize(("pauses", "steps_per_s"), [({50: 300.0}, 1.0), ({50: 30.0, 58: 30.0}, 0.5)])
def test_an_outage_does_not_lower_the_speed_but_a_pause_that_recurs_does(
    pauses: dict[int, float], steps_per_s: float
) -> None:
    told, exchange_s = Told(), 0.0
    for step in range(1, 61):
        exchange_s += pauses.get(step, 0.0)
        told.now_s += 1.0 + pauses.get(step, 0.0)
        told.log.count(step, exchange_s, is_last=step == 60)
    counted = [event for event in told.events if isinstance(event, StepsCounted)]
    assert counted[-1].steps_per_s == pytest.approx(steps_per_s, rel=0.2)
    assert sum(event.exchange_s for event in counted) == exchange_s, "the share of waiting has all pauses"


def test_a_loop_is_measured_between_the_calls_that_bring_a_loss() -> None:
    told = Told(step=50, exchange_s=0.5)  # from an earlier process
    told.now_s += 10
    told.add(100, loss=torch.tensor(2.0), distillation_loss=torch.tensor(0.25))
    told.now_s += 3
    told.add(110)
    told.now_s += 2
    told.add(120, loss=1.0)
    told.log.end(120, is_finished=True, exchange_s=1.2)
    started, first, second, ended = told.events
    assert isinstance(started, TrainingStarted) and isinstance(first, StepMeasured)
    assert (started.start_step, started.num_parameters, started.device) == (50, 16, "cpu")
    assert (first.step, first.loss, first.distillation_loss, first.steps_per_s) == (100, 2.0, 0.25, 5.0)
    assert first.exchange_s == 0.5
    assert isinstance(second, StepMeasured) and (second.steps_per_s, second.duration_s) == (4.0, 5.0)
    assert ended == TrainingEnded(120, True, pytest.approx(0.7), 15.0)
    history = SiteHistory.of(to_record(event) for event in told.events)
    assert history.finished and history.losses == [(100, 2.0), (120, 1.0)] and history.num_steps == 120


def test_a_loop_that_logs_nothing_reports_nothing() -> None:
    told = Told()
    told.log.end(100, is_finished=True, exchange_s=0.0)
    assert told.events == []
