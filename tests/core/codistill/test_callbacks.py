"""What frameworks with callbacks do to a codistiller: they leave out its loss, and pickle it."""

from __future__ import annotations

import pickle
from typing import Any

import pytest
import torch
from core.codistill.scripted import EACH_STEP
from torch import nn

from benchmarks.board import MemoryBoard
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.telemetry.state.teachers import TeacherTracker

INPUTS = torch.eye(3)


def taught(model: nn.Module, events: list[Any]) -> Codistiller:
    board, config = MemoryBoard(), EACH_STEP.model_copy(update={"weight": 1.0})
    board.exchange("tokyo", []).publish(ModelPart.of(model).take_snapshot(1))
    exchange = board.exchange("berlin", ["tokyo"], on_event=events.append)
    return make_codistiller(model, config, exchange=exchange, teachers=[{"tokyo": 1.0}], outputs="classes")


@pytest.mark.parametrize("drops_result", [False, True])
@pytest.mark.parametrize("used", [range(0), range(8), range(12, 20), range(20)])
def test_a_teacher_has_only_taught_where_its_loss_was_trained_on(used: range, drops_result: bool) -> None:
    model, events, tracker, num_taught = nn.Linear(3, 3), [], TeacherTracker(), 0
    codistiller = taught(model, events)
    for step in range(20):
        if step in used or drops_result:
            term = codistiller.loss(model(INPUTS), INPUTS)
        if step in used and term.requires_grad:
            term.backward()
            num_taught += 1
        codistiller.step()
        codistiller.log(loss=1.0)
    for event in events:
        tracker.update(event)
    assert tracker.num_taught_steps(tracker.of("tokyo")) == num_taught >= len(used) / 2


def test_a_holder_is_pickled_without_the_run_once_that_has_finished() -> None:
    model = nn.Linear(3, 3)
    model.codistiller = taught(model, [])
    model.codistiller.step()
    with pytest.raises(TypeError, match="after finish"):
        pickle.dumps(model)
    model.codistiller.finish()
    saved = pickle.dumps(model)
    assert b"tokyo" not in saved
    loaded = pickle.loads(pickle.dumps(pickle.loads(saved)))  # noqa: S301
    assert loaded.codistiller.num_steps == 1 and loaded.codistiller.loss(loaded(INPUTS), INPUTS) == 0
