"""`finish` is the only call that a script needs after its last update."""

from __future__ import annotations

import sys

import pytest
from core.codistill.scripted import EACH_STEP, ScriptedExchange, joined, linear

from p2pcodistill.core.telemetry.training_events import Evaluated
from p2pcodistill.federated.codistiller import Codistiller


@pytest.mark.parametrize(("logs_at", "expected"), [(None, [0.5]), (1, [7.0, 0.5]), (2, [7.0])])
def test_the_final_loss_is_logged_unless_the_script_has_its_own(
    logs_at: int | None, expected: list[float]
) -> None:
    exchange = ScriptedExchange()
    codistiller = Codistiller(
        linear(0), EACH_STEP, exchange=exchange, teachers=[{"tokyo": 1.0}], validate=lambda _: 0.5
    )
    for step in (1, 2):
        codistiller.step()
        if step == logs_at:
            codistiller.log(val_loss=7.0)
    codistiller.finish()
    assert [event.val_loss for event in exchange.events if isinstance(event, Evaluated)] == expected


def test_with_a_fixed_weight_validate_is_never_called() -> None:
    calls: list[object] = []
    config = EACH_STEP.model_copy(update={"weight": 1.0})
    codistiller = Codistiller(
        linear(0), config, exchange=ScriptedExchange(), teachers=[{"tokyo": 1.0}], validate=calls.append
    )
    codistiller.step()
    codistiller.finish()
    assert not calls


def test_only_a_script_that_has_finished_and_not_failed_is_closed_at_exit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    codistiller = joined(linear(0), exchange := ScriptedExchange())
    monkeypatch.delattr(sys, "last_value", raising=False)
    codistiller.step()
    codistiller.close_at_exit()
    codistiller.finish()
    with monkeypatch.context() as failed:
        failed.setattr(sys, "last_value", OSError(), raising=False)
        codistiller.close_at_exit()
    assert exchange.num_closed == 0
    codistiller.close_at_exit()
    assert exchange.num_closed == 1
