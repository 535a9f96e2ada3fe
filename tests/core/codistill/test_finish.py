"""`finish` is the only call that a script needs after its last update."""

from __future__ import annotations

import sys

import pytest
from core.codistill.scripted import EACH_STEP, ScriptedExchange, joined, linear

from benchmarks.board import MemoryBoard
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.telemetry.training_events import Evaluated, OnlyTeaches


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


@pytest.mark.parametrize("has_published", [False, True])
def test_a_site_without_a_step_only_teaches_and_keeps_its_model(has_published: bool) -> None:
    board, events = MemoryBoard(), []
    config = EACH_STEP.model_copy(update={"averaging_share": "auto", "wait_s": 600.0})
    teacher = Codistiller(
        linear(1),
        config,
        exchange=board.exchange("a", "b", on_event=events.append),
        teachers=[{"b": 1.0}],
        sleep=None,
    )
    if has_published:
        teacher.publish()
    teacher.finish(lambda: 1.0)
    assert OnlyTeaches() in events and not teacher.is_held

    student = Codistiller(
        linear(0), config, exchange=board.exchange("b", "a"), teachers=[{"a": 1.0}], sleep=None
    )
    student.plan_steps(50)
    for _ in range(40):
        student.step()
    told = student.context.link.run_clock.positions["a"]
    assert bytes(told.to_tensor().tolist()).hex() == "706f7331000000000000f03f95d626e80b2e113e01"
    assert not (student.is_held or student.context.gate.outdated)


def test_a_site_that_is_stopped_before_its_first_step_does_not_pass_for_a_teacher(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Codistiller, "has_stop_request", lambda _: True)
    joined(linear(0), exchange := ScriptedExchange()).finish()
    assert OnlyTeaches() not in exchange.events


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
