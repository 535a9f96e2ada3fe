"""Teachers wait until the student overfits, or until they are clearly better than it."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from benchmarks.board import MemoryBoard
from p2pcodistill import CodistillationConfig, Codistiller
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.codistill.progress import TrainingProgress
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.losses.outputs import OutputSpec
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.state.ending import _unlearnt, has_declined_all
from p2pcodistill.core.telemetry.training_events import TrainingEnded, WorkerWarned
from p2pcodistill.core.validation import trigger
from p2pcodistill.report.site_result import figure_lines

ROWS = torch.eye(2).repeat(50, 1)
CLEAN = torch.arange(100) % 2
NOISY = torch.cat([1 - CLEAN[:20], CLEAN[20:]])
"""A fifth of these is wrong, so the best skill is log 4."""
EQUAL, BETTER = 1.9, 1.4
"""The skills of teachers for a student with 2, whose validation loss they lower by 1.5 and by 5.03 %."""
NEVER = 10_000

VALIDATIONS: dict[str, Callable[[Tensor], Tensor]] = {
    "function": lambda logits: F.cross_entropy(logits, NOISY),
    "sum": lambda logits: F.cross_entropy(logits, NOISY, reduction="sum"),
    "hundredth": lambda logits: F.nll_loss(logits.log_softmax(1), NOISY) / 100,
    "padded": lambda logits: nn.CrossEntropyLoss(ignore_index=1)(logits, NOISY),
    "unreduced": lambda logits: F.cross_entropy(logits, NOISY, reduction="none").mean(),
    "row by row": lambda logits: sum(map(F.cross_entropy, logits[::5], NOISY[::5], strict=True)),
    "masked by hand": lambda logits: F.cross_entropy(logits, NOISY, reduction="none")[5:].mean(),
    "by hand": lambda logits: -logits.log_softmax(1).gather(1, NOISY[:, None]).mean(),
}
IN_ONE_UNIT = ["function", "sum", "hundredth", "padded", "unreduced", "row by row", "batches"]


def skilled(skill: float) -> nn.Module:
    model = nn.Linear(2, 2, bias=False)
    model.weight.data = skill * torch.eye(2)
    return model


class Student:
    """It never changes. Up to the step `overfits`, its training labels are as noisy as those of its validation."""

    def __init__(
        self, validation: str, overfits: int = NEVER, skill: float = EQUAL, length: int = 400, **table: Any
    ) -> None:
        self.board, self.events, self.taught = MemoryBoard(), list[Event](), list[int]()
        self.validation, self.overfits, self.model = validation, overfits, skilled(2)
        self.publish(skill, 300)
        self.num_calls = 0
        self.site = Codistiller(
            self.model,
            CodistillationConfig(**table),
            exchange=self.board.exchange("a", "b", on_event=self.events.append),
            teachers=[{"b": 1.0}],
            validate=self.validate if validation in VALIDATIONS else None,
            outputs="classes",
            progress=TrainingProgress(length),
            clock=lambda: 0.0,
        )

    def publish(self, skill: float, step: int) -> None:
        self.board.exchange("b", "").publish(ModelPart.of(skilled(skill)).take_snapshot(step))

    def validate(self, model: nn.Module) -> Tensor:
        self.num_calls += 1
        return VALIDATIONS[self.validation](model(ROWS))

    def train(self, end: int) -> Student:
        for step in range(self.site.num_steps, end):
            if (term := self.site.loss(self.model(ROWS), ROWS, NOISY if step < self.overfits else CLEAN)) > 0:
                term.backward()
                self.taught.append(step)
            self.site.step()
            if step % 10 == 0 and self.validation == "logged":
                self.site.log(val_loss=abs(step - self.overfits) + 1.0)
            if step % 10 == 0 and self.validation == "batches":
                with torch.no_grad():
                    self.site.loss(self.model(ROWS), ROWS, NOISY)
        return self

    def state(self) -> SiteState:
        state = SiteState(site="a", teachers=("b",))
        for event in (*self.events, TrainingEnded(self.site.num_steps, True, 0.0, 0.0)):
            state.learning.update(event)
        return state


@pytest.mark.parametrize("validation", IN_ONE_UNIT)
def test_a_teacher_waits_until_the_student_overfits_whatever_the_validations_unit(validation: str) -> None:
    student = Student(validation, overfits=220).train(400)
    assert 220 < student.taught[0] < 350 and student.taught[-1] == 399
    assert not [event for event in student.events if isinstance(event, WorkerWarned)]


@pytest.mark.parametrize(
    ("validation", "options", "first"),
    [
        ("function", {"overfits": 50}, range(51, 100)),
        ("function", {"skill": BETTER}, range(20, 21)),
        ("function", {"skill": BETTER, "length": 5000}, range(20, 21)),
        ("batches", {"skill": BETTER, "length": 0}, range(20, 35)),
        ("by hand", {"skill": BETTER}, range(20, 21)),
        ("by hand", {"overfits": 50}, range(200, 201)),
        ("masked by hand", {"overfits": 50}, range(200, 201)),
        ("logged", {"overfits": 60}, range(71, 75)),
        ("none", {"overfits": 50}, range(200, 201)),
        ("function", {"burn_in_steps": 30}, range(30, 31)),
        ("function", {"burn_in_steps": 30, "skill": BETTER}, range(30, 31)),
        ("function", {"weight": 1.0}, range(40, 41)),
    ],
)
def test_when_teaching_begins(validation: str, options: dict[str, Any], first: range) -> None:
    assert Student(validation, **options).train(first.stop).taught[0] in first


def test_checkpoints_travel_from_the_end_of_burn_in_whoever_teaches() -> None:
    waiting, taught = Student("function").train(41), Student("function", skill=BETTER, length=5000).train(199)
    assert "a" in waiting.board.newest and not waiting.taught
    assert "a" not in taught.board.newest and taught.taught


def test_a_teacher_only_teaches_while_it_leads() -> None:
    student = Student("function").train(50)
    student.publish(BETTER, 700)
    assert 50 < student.train(100).taught[0] < 80
    student.publish(EQUAL, 1500)
    assert student.train(300).taught[-1] < 140
    state = student.state()
    assert state.learning.num_taught_steps(state.learning.of("b")) == len(student.taught)
    assert not has_declined_all(state)


def test_a_ruined_teacher_is_reported_although_it_waits() -> None:
    student = Student("function")
    student.train(15).site.teacher_models["b"].weight.data.fill_(torch.nan)
    assert student.train(60).state().learning.of("b").is_ruined and not student.taught


def test_a_site_that_was_taught_for_a_few_steps_does_not_say_that_none_had_to_teach() -> None:
    student = Student("function", skill=BETTER).train(25)
    student.publish(EQUAL, 700)
    (line,) = (line for line in figure_lines(student.train(1200).state(), "FILE") if "alone" in line)
    assert student.taught and "almost as if alone" in line


def test_a_long_wait_takes_few_validations() -> None:
    student = Student("function", length=2000).train(2000)
    assert not student.taught and student.num_calls < 20


@pytest.mark.parametrize("step", [55, 110])
def test_a_restart_changes_nothing(step: int) -> None:
    first, again = Student("function", 50).train(step), Student("function", 50)
    again.site.load_state_dict(first.site.state_dict())
    assert again.train(120).taught == [each for each in first.train(120).taught if each >= step] != []


@pytest.mark.parametrize(
    ("targets", "num_steps"),
    [(1 - CLEAN, 210), (0.7 * F.one_hot(CLEAN) + 0.15, 50)],
    ids=["another task", "smoothed"],
)
def test_targets_that_raise_the_training_loss_do_not_keep_teachers_out(
    targets: Tensor, num_steps: int
) -> None:
    student = Student("function")
    for _ in range(num_steps):
        is_taught = student.site.loss(student.model(ROWS), ROWS, targets) > 0
        student.site.step()
    assert is_taught and student.site.context.fit.need.is_for_all == targets.is_floating_point()


def test_a_stored_need_opens() -> None:
    student = Student("function", length=5000).train(25)
    fit = student.site.context.fit
    assert fit.student.is_waiting
    fit.load_state_dict(json.loads(Path(__file__).with_name("stored-need.json").read_text()))
    assert student.train(30).taught == [*range(25, 30)], "its teacher was leading"


@pytest.mark.parametrize(("scale", "is_known"), [(1, True), (50, False)])
def test_numbers_are_only_compared_in_the_unit_that_the_model_returns(scale: float, is_known: bool) -> None:
    board, model, targets = MemoryBoard(), skilled(2), F.one_hot(NOISY).float()
    board.exchange("b", "").publish(ModelPart.of(skilled(1.98)).take_snapshot(300))
    site = Codistiller(
        model,
        CodistillationConfig(),
        exchange=board.exchange("a", "b"),
        teachers=[{"b": 1.0}],
        validate=lambda model: F.l1_loss(scale * model(ROWS), scale * targets),
        outputs="numbers",
    )
    taught = []
    for step in range(210):
        taught += [step] * bool(site.loss(model(ROWS), ROWS, targets) > 0)
        site.step()
    assert taught == ([] if is_known else [*range(200, 210)])


@pytest.mark.parametrize(
    ("validation", "num_steps", "why"), [("function", 300, "did not overfit"), ("by hand", 150, "step 200")]
)
def test_the_node_says_why_nobody_had_to_teach_and_calls_it_no_fault(
    validation: str, num_steps: int, why: str
) -> None:
    state = Student(validation).train(num_steps).state()
    assert not state.learning.num_taught_steps(state.learning.of("b")) and _unlearnt(state, "b") is None
    (line,) = (line for line in figure_lines(state, "FILE") if "as if alone" in line)
    assert why in line and "--average" in line and "--global-model" in line


@pytest.mark.parametrize("is_soft", [False, True])
def test_the_training_loss_of_very_many_logits_is_that_of_a_seventh(
    is_soft: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    logits, labels = torch.randn(8, 2048, 3), torch.randint(3, (8, 2048))
    losses = torch.nn.functional.cross_entropy(logits.flatten(0, 1), labels.flatten(), reduction="none")
    labels = torch.eye(3)[labels] if is_soft else labels
    for least, expected in ((logits.numel() + 1, losses), (logits.numel(), losses[2::7])):
        monkeypatch.setattr(trigger, "_MIN_THINNED_LOGITS", least)
        watching = trigger.DistillationTrigger(None, Ranks(), applies=True)
        watching.note_batch(OutputSpec("classes"), logits, labels, 9)
        ((_, sums),) = watching.state_dict()["recent"]
        assert sums == pytest.approx([float(expected.sum()), len(expected)], rel=1e-4)
