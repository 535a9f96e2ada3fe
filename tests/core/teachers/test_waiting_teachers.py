"""Before step 200, a site that only codistils uses its teachers once its own validation loss has risen."""

from typing import Any

import pytest
import torch
from torch import nn

from p2pcodistill import CodistillationConfig, Codistiller
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.codistill.progress import Progress
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.state.ending import _unlearnt, has_declined_all
from p2pcodistill.core.telemetry.training_events import TrainingEnded
from p2pcodistill.simulation.board import MemoryBoard

ROWS, LABELS = torch.eye(2).repeat(64, 1), torch.arange(128) % 2


class Student:
    """Its teacher is always better. It gets better itself up to the step `turn`, and then worse."""

    def __init__(self, validation: str, turn: int, **table: Any) -> None:
        self.board, self.events, self.taught = MemoryBoard(), list[Event](), list[int]()
        self.validation, self.turn, self.model = validation, turn, nn.Linear(2, 2, bias=False)
        self.model.weight.data = 5 * torch.eye(2)
        config = CodistillationConfig(**table)
        teacher = Codistiller(self.model, config, exchange=self.board.exchange("b", ""), teachers=[])
        for _ in range(300):
            teacher.step()
        self.site = Codistiller(
            self.model,
            config,
            exchange=self.board.exchange("a", "b", on_event=self.events.append),
            teachers=[{"b": 1.0}],
            validate=self.loss if validation == "function" else None,
            outputs="classes",
            progress=Progress(210),
            clock=lambda: 0.0,
        )

    def loss(self, model: nn.Module) -> torch.Tensor:
        return nn.functional.cross_entropy(model(ROWS), LABELS)

    def train(self, end: int) -> "Student":
        for step in range(self.site.num_steps, end):
            self.model.weight.data = (1 - abs(step - self.turn) / 400) * torch.eye(2)
            if (term := self.site.loss(self.model(ROWS), ROWS, LABELS)) > 0:
                term.backward()
                self.taught.append(step)
            self.site.step()
            if self.validation == "logged" and step % 10 == 0:
                self.site.log(val_loss=self.loss(self.model))
        return self


@pytest.mark.parametrize(
    ("validation", "turn", "table", "first"),
    [
        ("function", 300, {}, range(200, 201)),
        ("function", 60, {}, range(61, 101)),
        ("logged", 60, {}, range(71, 75)),
        ("none", 60, {}, range(200, 201)),
        ("function", 300, {"burn_in_steps": 30}, range(30, 31)),
        ("function", 300, {"weight": 1.0}, range(21, 22)),
    ],
)
def test_when_teaching_begins(validation: str, turn: int, table: dict[str, Any], first: range) -> None:
    student = Student(validation, turn, **table).train(31)
    assert "a" in student.board.newest, "checkpoints travel meanwhile"
    assert student.train(first.stop).taught[0] in first


@pytest.mark.parametrize("step", [70, 110])
def test_a_restart_changes_nothing(step: int) -> None:
    first, again = Student("function", 60).train(step), Student("function", 60)
    again.site.load_state_dict(first.site.state_dict())
    assert again.train(120).taught == [each for each in first.train(120).taught if each >= step] != []


@pytest.mark.parametrize(("num_steps", "num_taught"), [(60, 0), (200, 0), (300, 100)])
def test_the_node_says_that_teachers_have_waited_and_calls_it_no_fault(
    num_steps: int, num_taught: int
) -> None:
    state = SiteState(teachers=("b",))
    for event in (
        *Student("function", 300).train(num_steps).events,
        TrainingEnded(num_steps, True, 0.0, 0.0),
    ):
        state.learning.update(event)
    assert state.learning.num_taught_steps(state.learning.of("b")) == num_taught
    assert has_declined_all(state) == (not num_taught) and _unlearnt(state, "b") is None
