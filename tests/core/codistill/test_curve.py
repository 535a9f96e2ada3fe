"""A script that logs nothing still shows its progress, its speed and a learning curve."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from core.codistill.scripted import EACH_STEP, ScriptedExchange, linear

from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.codistill.progress import TrainingProgress
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.training_events import StateKept
from p2pcodistill.core.validation.time_budget import TIME_SHARE
from p2pcodistill.report.history import SiteHistory


class Script:
    """An update takes a tenth of a second, and a validation `validation_s`."""

    def __init__(
        self, *, validation_s: float = 0.0, loss: Callable[[int], float] = lambda step: 1 / step
    ) -> None:
        self.now_s, self.validated_s, self.exchange = 0.0, 0.0, ScriptedExchange()

        def validate(_: object) -> float:
            self.now_s += validation_s
            self.validated_s += validation_s
            return loss(self.codistiller.num_steps)

        self.codistiller = Codistiller(
            linear(0),
            EACH_STEP.model_copy(update={"weight": 1.0, "exchange_interval_steps": 1000}),
            exchange=self.exchange,
            teachers=[],
            validate=validate,
            clock=lambda: self.now_s,
            progress=TrainingProgress(500),
        )
        self.codistiller.reporter.reports_progress = True

    def train(self, num_steps: int, step_s: float = 0.1) -> SiteHistory:
        for _ in range(num_steps):
            self.now_s += step_s
            self.codistiller.step()
        return self.history

    @property
    def history(self) -> SiteHistory:
        return SiteHistory.of(map(to_record, self.exchange.events))


def test_four_lines_give_the_progress_the_time_left_and_a_curve() -> None:
    script = Script()
    script.train(1, step_s=300.0)  # it waits for the other sites
    history = script.train(199)
    state = history.state
    assert (state.step, state.num_steps, state.val_loss) == (200, 500, 1 / 200)
    assert state.time_left_s == pytest.approx(30.0)
    assert not script.train(300).has_result and not script.history.reached_end
    assert script.history.state.step == 500
    script.codistiller.finish()
    assert script.history.evaluations == [(step, 1 / step) for step in range(10, 501, 10)]
    assert script.history.has_result


def test_a_slow_validation_gets_fewer_points() -> None:
    script = Script(validation_s=0.3)
    assert 3 <= len(script.train(500).evaluations) <= 5
    assert script.validated_s <= TIME_SHARE * script.now_s


@pytest.mark.parametrize(
    ("validation_s", "fills_gaps", "num_points"), [(0.05, False, 1), (0.05, True, 10), (0.4, True, 4)]
)
def test_a_simulation_has_a_curve_although_averaging_has_spent_the_budget(
    validation_s: float, fills_gaps: bool, num_points: int
) -> None:
    script = Script(validation_s=validation_s)
    script.codistiller.validations.fills_gaps = fills_gaps
    script.train(10)
    budget = script.codistiller.context.validator.time
    with budget.spending("mean"):
        script.now_s += 100
    budget.allows("mean")
    costs = budget.state_dict()["account"]["credit"] + 490 * TIME_SHARE
    assert len(script.train(490).evaluations) == num_points
    assert budget.state_dict()["account"]["credit"] == pytest.approx(costs), (
        "training decides as without them"
    )


def test_a_function_that_fails_costs_only_the_curve() -> None:
    script = Script(loss=lambda _: 1 / 0)
    script.train(500)
    script.codistiller.finish()
    assert script.history.evaluations == []


def test_the_losses_that_a_script_logs_replace_the_curve() -> None:
    script = Script()
    for _ in range(5):
        script.train(100)
        script.codistiller.log(val_loss=7.0)
    script.codistiller.finish()
    assert script.history.evaluations == [(step, 7.0) for step in range(100, 501, 100)]


def test_the_curve_stays_if_the_script_logs_the_same_loss_at_the_end() -> None:
    script = Script()
    script.train(500)
    script.codistiller.finish()
    script.codistiller.log(val_loss=1 / 500, accuracy=0.9)
    assert len(script.history.evaluations) == 50 and script.history.final_metrics == {"accuracy": 0.9}


def test_the_node_is_told_once_that_a_script_keeps_its_state() -> None:
    script = Script()
    assert not script.train(5).state.has_checkpoints
    script.codistiller.load_state_dict(script.codistiller.state_dict())
    assert script.exchange.events.count(StateKept()) == 1 and script.history.state.has_checkpoints
