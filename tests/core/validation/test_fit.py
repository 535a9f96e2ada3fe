"""Teachers get the weight that they earn on the site's own labels, and rest if they earn none."""

from __future__ import annotations

import copy
import json
from pathlib import Path
from typing import Any

import pytest
import torch
from helpers.variants import in_soak
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.board import MemoryBoard
from p2pcodistill import TeacherLoss
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.losses.head_logits import HeadLogits
from p2pcodistill.core.losses.outputs import OutputSpec
from p2pcodistill.core.models.batch import Batch
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.telemetry.training_events import (
    TeacherGated,
    TeachersWeighed,
    WorkerWarned,
)
from p2pcodistill.core.validation.predictions import CachedPredictions
from p2pcodistill.core.validation.repeats import RepeatDetector
from p2pcodistill.core.validation.teacher_weights import MAX_WEIGHT
from p2pcodistill.migrations import training_state

pytestmark = pytest.mark.usefixtures("any_confidence")


def model(skill: float, bias: float = 0.0) -> nn.Module:
    """Its outputs are its inputs times `skill`, of which 3 is right. The `bias` is for the first output."""
    layer = nn.Linear(4, 4)
    layer.load_state_dict({"weight": skill * torch.eye(4), "bias": torch.tensor([bias, 0, 0, 0])})
    return layer


class Site:
    """A student that never changes, among teachers that never do."""

    def __init__(
        self, student: nn.Module, teachers: dict[str, nn.Module], kind: Any = "classes", **options: Any
    ) -> None:
        torch.manual_seed(0)
        self.student = student
        self.kind = kind
        self.board = MemoryBoard()
        self.events: list[Any] = []
        self.truth = model(3)
        self.num_passes = 0
        for name, teacher in teachers.items():
            self.publish(name, teacher, 1000)
        config = CodistillationConfig(
            burn_in_steps=0, weight=options.pop("weight", "fitted"), **options.pop("config", {})
        )
        exchange = self.board.exchange("site", teachers, on_event=self.events.append)
        options = {
            "teachers": options.pop("schedule", [dict.fromkeys(teachers, 1.0)]),
            "forward": self._run,
        } | options
        self.codistiller = Codistiller(
            student, config, exchange=exchange, num_students=0, outputs=kind, **options
        )

    def _run(self, teacher: nn.Module, inputs: Tensor, state: None) -> tuple[Tensor, None]:
        self.num_passes += teacher is not self.student
        return teacher(inputs), None

    def publish(self, name: str, teacher: nn.Module, step: int) -> None:
        self.board.exchange(name, []).publish(ModelPart.of(teacher).take_snapshot(step))

    def draw(self, size: int) -> tuple[Tensor, Tensor]:
        inputs = torch.randn(size, 4)
        right = self.truth(inputs).detach()
        if self.kind == "classes":
            return inputs, right.softmax(1).multinomial(1)[:, 0]
        return inputs, right + torch.randn_like(
            right
        ) if self.kind == "numbers" else right.sigmoid().bernoulli()

    def loss(self, inputs: Tensor, targets: Tensor | None) -> Tensor:
        return self.codistiller.loss(self.student(inputs), inputs, targets)

    def train(self, num_steps: int = 20, *, validates: bool = True, batch: Any = None) -> Site:
        for _ in range(num_steps):
            if validates and self.codistiller.num_steps % 10 == 0:
                with torch.inference_mode():
                    assert self.loss(*self.draw(1024)) == 0
            self.loss(*(batch or self.draw(64)))
            self.codistiller.step()
        return self

    def all(self, kind: type) -> list[Any]:
        return [event for event in self.events if isinstance(event, kind)]

    @property
    def weights(self) -> dict[str, float]:
        return self.all(TeachersWeighed)[-1].weights


@pytest.mark.each_value_once
@pytest.mark.parametrize("validates", [True, False])
@pytest.mark.parametrize("kind", ["classes", "multi-label", "numbers"])
def test_an_equal_teacher_gets_one_a_better_one_more_and_a_wrong_one_nothing(
    kind: str, validates: bool
) -> None:
    equal = model(3)
    equal.bias.data[1] = 3
    site = Site(model(3, bias=3), {"equal": equal}, kind)
    site.draw = lambda _: Site.draw(site, 2048)
    site.train(validates=validates)
    assert site.weights == {"equal": 1.0}
    site = Site(model(1), {"better": model(3), "wrong": model(-3)}, kind).train(50, validates=validates)
    assert site.weights == {"better": pytest.approx(MAX_WEIGHT, abs=0.05), "wrong": 0.0}
    assert site.codistiller.teacher_weights == {"better": 1.0}
    assert site.loss(*site.draw(8)) == site.weights["better"] * site.codistiller.last_distillation_loss
    assert len(site.all(WorkerWarned)) == (not validates), "it says once what would be better"


def test_nobody_teaches_unmeasured_in_a_loop_that_validates() -> None:
    site = Site(model(3), {"weak": model(0)})
    assert not any(site.train(1).codistiller.teacher_weights for _ in range(9))
    assert site.weights == {"weak": 0.0}


@pytest.mark.parametrize("interval_steps", [50, *in_soak(125, 250), 313])
def test_a_rare_validation_counts_whenever_it_comes(interval_steps: int) -> None:
    site = Site(model(3), {"weak": model(1)})
    inputs = torch.randn(64, 4)
    repeated = inputs, inputs.argmax(1)
    assert site.train(interval_steps, validates=False, batch=repeated).weights["weak"] > 0.9
    with torch.no_grad():
        site.loss(*site.draw(1024))
    assert site.train(5, validates=False, batch=repeated).weights["weak"] < 0.2, "at the next round"
    assert site.train(130, validates=False, batch=repeated).weights["weak"] < 0.2


def test_a_validation_that_fails_is_told_after_the_advice_to_validate() -> None:
    site = Site(model(1), {"a": model(3)}).train(30, validates=False)
    with torch.no_grad():
        site.codistiller.loss(torch.zeros(8, 4), torch.zeros(8, 5), torch.zeros(8).long())
    advice, failure = site.train(60, validates=False).all(WorkerWarned)
    assert "no validation batch" in advice.why and "on a validation batch" in failure.why
    assert "validate=" in failure.why and "windows" in failure.why
    assert site.all(TeachersWeighed)[-1].step > 60, "it goes on with training batches"


def test_dropout_does_not_make_a_teacher_look_better_on_training_batches() -> None:
    student = nn.Sequential(nn.Dropout(0.3), model(5))
    site = Site(student, {"equal": copy.deepcopy(student)}).train(60, validates=False)
    assert {event.weights["equal"] for event in site.all(TeachersWeighed)} == {0.0}, "a twin adds nothing"
    assert all(module.training for module in student.modules())


class Keeping(nn.Module):
    """It keeps an auxiliary loss, and a cache in eval mode."""

    def __init__(self, max_norm: float | None) -> None:
        super().__init__()
        self.table = nn.Embedding(4, 4, max_norm=max_norm)
        self.dropout = nn.Dropout(0.1)
        self.cache: dict[str, Tensor] = {}

    def forward(self, inputs: Tensor) -> Tensor:
        hidden = self.dropout(inputs + self.table(inputs.argmax(1)))
        self.auxiliary_loss = hidden.square().mean()
        if not self.training:
            self.cache["table"] = self.table.weight.detach().clone()
        return functional.linear(hidden, self.table.weight)


@pytest.mark.parametrize("max_norm", [None, 1.0])
def test_measuring_without_dropout_leaves_no_trace_in_the_student(max_norm: float | None) -> None:
    student = Keeping(max_norm)
    site = Site(student, {"a": Keeping(max_norm)})
    for _ in range(20):
        inputs, targets = site.draw(64)
        logits = student(inputs)
        term = site.codistiller.loss(logits, inputs, targets)
        assert student.auxiliary_loss.requires_grad and not student.cache
        (functional.cross_entropy(logits, targets) + term).backward()
        site.codistiller.step()
    assert site.all(TeachersWeighed)[0].batches == "training"


def test_a_teacher_that_knows_all_there_is_to_know_of_a_hard_task_teaches() -> None:
    site = Site(model(0), {"a": model(0.45)})
    site.truth = model(0.45)
    assert site.train().weights["a"] > 1


def test_a_number_is_the_weight_whatever_the_teacher_knows() -> None:
    site = Site(model(3), {"weak": model(1)}, weight=0.5).train()
    assert site.loss(*site.draw(8)) == 0.5 * site.codistiller.last_distillation_loss
    assert not site.all(TeachersWeighed)


@pytest.mark.parametrize("validates", [True, False])
def test_a_resting_teacher_hardly_runs_and_wakes_when_it_has_improved(validates: bool) -> None:
    site = Site(model(2), {"a": model(0.5)}).train(validates=validates)
    site.num_passes = 0
    assert 0 < site.train(200, validates=validates).num_passes <= 20
    site.publish("a", model(3), 2000)
    assert site.train(90, validates=validates).weights["a"] > 1


def test_batches_that_the_student_may_know_by_heart_do_not_silence_a_teacher() -> None:
    site = Site(model(9), {"sound": model(2), "wrong": model(-3)})
    inputs = torch.randn(64, 4)
    site.train(validates=False, batch=(inputs, inputs.argmax(1)))
    assert site.weights == {"sound": pytest.approx(1, abs=0.05), "wrong": 0.0}
    site.codistiller.log(val_loss=0.1)  # so it really is that good
    assert site.train(70, validates=False, batch=(inputs, inputs.argmax(1))).weights["sound"] == 0


@pytest.mark.parametrize(("num_tokens", "are_fresh"), [(2000, False), (500_000, True)])
def test_text_is_recognised_wherever_it_is_cut(num_tokens: int, are_fresh: bool) -> None:
    torch.manual_seed(0)
    windows = torch.randint(50, (num_tokens,)).unfold(0, 64, 1)
    repeats = RepeatDetector()
    for _ in range(20):
        tokens = windows[torch.randint(len(windows), (8,))]
        repeats.add({"mask": torch.ones_like(tokens), "tokens": tokens})
    assert repeats.are_fresh() == are_fresh


@pytest.mark.parametrize("dtype", [torch.int64, torch.float32])
@pytest.mark.parametrize("num_rows", [64, 640])
def test_rows_are_recognised_in_a_reused_buffer_and_before_a_restart(
    dtype: torch.dtype, num_rows: int
) -> None:
    rows = torch.randint(1000, (num_rows, 4), generator=torch.Generator().manual_seed(0)).to(dtype)
    repeats, again, buffer = RepeatDetector(), RepeatDetector(), torch.empty_like(rows[:8])
    for step in range(16):
        repeats.add(buffer.copy_(rows[8 * step % num_rows :][:8]))
    repeats.add(rows[:1, :3])
    again.load_state_dict(repeats.state_dict())
    assert again.are_fresh() == repeats.are_fresh() == (num_rows > 64)


def test_the_gradient_is_that_of_the_loss_however_rare_a_class_is() -> None:
    site = Site(model(0, bias=4), {"a": model(3, bias=8)})
    site.truth = model(3, bias=8)
    inputs, targets = site.train().draw(256)
    logits = site.student(inputs)
    expected = MAX_WEIGHT * functional.cross_entropy(logits, site.truth(inputs).softmax(1))
    given = site.codistiller.loss(logits, inputs, targets)
    torch.testing.assert_close(*(torch.autograd.grad(each, logits) for each in (given, expected)))


def test_a_loss_of_ones_own_keeps_fit_and_gate() -> None:
    class Distance(TeacherLoss):
        def distil(self, batch: Any, predictions: Any, weights: Any) -> Any:
            return sum(
                share * batch.logits.dist(each) for each, share in zip(predictions, weights, strict=True)
            )

    site = Site(model(1), {"better": model(3), "wrong": model(-3)}, strategies=[Distance()]).train(25)
    inputs, targets = site.draw(64)
    torch.testing.assert_close(site.loss(inputs, targets), MAX_WEIGHT * inputs.dist(3 * inputs))
    site.publish("better", model(-3), 1100)
    assert site.train(12).loss(inputs, targets) == 0 and site.all(TeacherGated)


def test_a_teacher_that_only_knows_which_classes_are_frequent_at_its_site_rests() -> None:
    """The validation has all classes equally often."""
    site = Site(model(1, bias=3), {"a": model(0, bias=-3)})
    inputs, targets = site.draw(64)
    assert site.train(batch=(inputs, targets * (torch.arange(64) < 8))).weights == {"a": 0.0}


def test_the_gate_catches_a_version_that_goes_bad_between_two_fits() -> None:
    site = Site(model(2), {"a": model(3)}).train(25)
    site.publish("a", model(-3), 1100)
    site.train(15, validates=False)
    assert site.weights["a"] > 1 and site.all(TeacherGated) and not site.codistiller.teacher_weights


def test_a_resting_teacher_whose_predictions_are_no_longer_finite_is_reported() -> None:
    site = Site(model(2), {"a": model(0.5)}).train()
    assert site.weights == {"a": 0.0} and not site.all(TeacherGated)
    site.codistiller.teacher_models["a"].bias.fill_(torch.nan)
    assert "not finite" in site.train(50).all(TeacherGated)[0].why


def test_many_teachers_stay_within_the_highest_weight() -> None:
    site = Site(model(1), {str(index): model(3, bias=index / 10 - 1) for index in range(25)}).train()
    assert sum(site.weights.values()) == pytest.approx(MAX_WEIGHT, abs=0.01)


def test_teachers_that_take_turns_do_not_share_their_weight() -> None:
    site = Site(model(1), {"a": model(3), "b": model(3)}, schedule=[{"a": 1.0}, {"b": 1.0}]).train()
    assert site.weights == {"a": MAX_WEIGHT, "b": MAX_WEIGHT}


def test_a_long_validation_is_sampled_and_leaves_the_carried_state_alone() -> None:
    site = Site(model(2), {"a": model(0)}).train(12)  # the replay has just been checked
    site.num_passes = 0
    with torch.no_grad():
        for _ in range(400):
            site.loss(*site.draw(2))
    assert 8 <= site.train(validates=False).num_passes <= 16
    site = Site(
        model(1), {"a": model(3)}, forward=lambda teacher, inputs, _: (teacher(inputs), inputs)
    ).train(40)
    with torch.no_grad():
        site.loss(*site.draw(3))
    assert len(site.codistiller.context.teachers.teachers["a"].state) == 64


def test_what_cannot_be_fitted_keeps_the_papers_weight_and_is_told() -> None:
    site = Site(model(0), {"a": model(0)}).train(40, validates=False, batch=(torch.ones(8, 4), None))
    (warning,) = site.all(WorkerWarned)
    assert "no targets" in warning.why and not site.all(TeachersWeighed)
    assert site.loss(*site.draw(8)) == site.codistiller.last_distillation_loss


@pytest.mark.parametrize("validates", [True, False])
def test_the_criterion_is_what_the_weights_minimise(validates: bool) -> None:
    criterion = nn.CrossEntropyLoss(torch.tensor([20.0, 1, 1, 1]))  # for which a bias of 3 is right
    site = Site(model(3, bias=1), {"unweighted": model(3), "weighted": model(3, bias=3)}, criterion=criterion)
    assert site.train(validates=validates).weights == {"unweighted": 0.0, "weighted": MAX_WEIGHT}


def test_a_criterion_that_is_the_log_loss_changes_nothing() -> None:
    given, default = (
        Site(model(4, bias=1), {"a": model(4, bias=-1.2)}, criterion=each).train().weights
        for each in (functional.cross_entropy, None)
    )
    assert given == default and 0 < given["a"] < 2


def test_a_criterion_that_reads_the_loops_variables_gives_way_to_the_log_loss() -> None:
    def criterion(logits: Tensor, targets: Tensor) -> Tensor:
        return functional.cross_entropy(logits, targets, reduction="none") @ row_weights

    site = Site(model(1), {"a": model(3)}, criterion=criterion)
    for size in range(64, 160):
        row_weights = torch.rand(size) / size
        site.train(1, validates=False, batch=site.draw(size))
    assert site.weights["a"] > 1 and "criterion" in site.all(WorkerWarned)[0].why


def test_a_criterion_may_shift_the_targets() -> None:
    site = Site(model(1), {"a": model(3)}, criterion=lambda own, y: functional.cross_entropy(own[:-1], y[1:]))
    inputs, targets = site.draw(256)
    assert site.train(validates=False, batch=(inputs, targets.roll(1))).weights == {"a": 1.0}


@pytest.mark.parametrize("is_swapped_in", [False, True])
def test_a_moving_average_is_not_taken_for_the_student(is_swapped_in: bool) -> None:
    site = Site(model(3), {"weak": model(1)})
    site.codistiller.step()
    for _ in range(3):
        inputs, targets = site.draw(1024)
        with torch.no_grad():
            if is_swapped_in:
                site.student.load_state_dict(model(0.1).state_dict())
            site.codistiller.loss(model(0.1)(inputs), inputs, targets)
            site.student.load_state_dict(model(3).state_dict())
        site.train(10, validates=False)
    assert {(event.batches, event.weights["weak"]) for event in site.all(TeachersWeighed)} == {
        ("validation", 0)
    }


@pytest.mark.parametrize("rare_weight", [1.0, 20.0])
def test_a_logged_loss_of_another_kind_is_warned_of(rare_weight: float) -> None:
    site = Site(model(3, bias=-2), {"a": model(3)}).train(9)
    inputs, targets = site.draw(512)
    with torch.no_grad():
        site.loss(inputs, targets)
        weights = torch.tensor([rare_weight, 1, 1, 1])
        site.codistiller.log(val_loss=functional.cross_entropy(site.student(inputs), targets, weights))
    assert any("validate=" in event.why for event in site.all(WorkerWarned)) == (rare_weight > 1)


@pytest.mark.parametrize(("val_loss", "teaches"), [(0.6, True), (0.001, False)])
def test_the_generalisation_gap_allows_for_the_entropy_of_mixed_targets(
    val_loss: float, teaches: bool
) -> None:
    site = Site(model(1), {"a": model(1.7)})
    inputs = torch.randn(256, 4)
    site.codistiller.log(val_loss=val_loss)
    site.train(validates=False, batch=(inputs, inputs.softmax(1)))
    assert (site.weights["a"] > 0.5) == teaches


@pytest.mark.parametrize(("validates_once", "num_steps"), [(False, 50), (True, 120)])
def test_an_early_fit_does_not_silence_a_teacher_that_has_trained_on(
    validates_once: bool, num_steps: int
) -> None:
    site = Site(model(1), {"a": model(0)})
    batch = site.draw(16)
    assert site.train(30, validates=validates_once, batch=batch).weights == {"a": 0.0}
    site.publish("a", model(3), 2000)
    assert site.train(num_steps, validates=False, batch=batch).weights["a"] > 0.5


def test_the_loss_of_a_mixture_needs_no_whole_logits() -> None:
    own, theirs = (HeadLogits(torch.randn(3, 20, 2), torch.randn(5, 2)) for _ in range(2))
    labels = torch.randint(5, (3, 20)).masked_fill(torch.rand(3, 20) < 0.5, -100)
    maps = [each.project().transpose(1, 2) for each in (own, theirs)]
    expected = functional.cross_entropy((maps[0].softmax(1) + 2 * maps[1].softmax(1)).log(), labels)
    for outputs, first, second in ((OutputSpec(), own, theirs), (OutputSpec("classes", 1), *maps)):
        predictions = CachedPredictions(outputs, None, Ranks())
        predictions.add(Batch(first, None, labels, None), {"a": second})
        assert predictions.loss({"a": 2.0}) == pytest.approx(expected.item())


def test_the_weights_survive_a_restart() -> None:
    teachers = {"better": model(3), "weak": model(0)}
    site = Site(model(1), teachers).train()
    again = Site(model(1), teachers)
    again.codistiller.load_state_dict(copy.deepcopy(site.codistiller.state_dict()))
    batch = site.draw(8)
    assert again.codistiller.teacher_weights == {"better": 1.0} and again.loss(*batch) == site.loss(*batch)


@pytest.mark.parametrize("name", ["stored-fit.json", "stored-fit-0.5.0.json"])
def test_a_stored_fit_opens(name: str) -> None:
    site = Site(model(1), {"better": model(3), "weak": model(0)}).train(3)
    stored = json.loads(Path(__file__).with_name(name).read_text())
    site.codistiller.context.fit.load_state_dict(
        training_state.upgraded({"distillation": stored})["distillation"]
    )
    assert site.codistiller.teacher_weights == {"better": 1.0}
    assert [event.step for event in site.train(40).all(TeachersWeighed)][1:] == [31], (
        "the next fit was due at 31"
    )


@pytest.mark.parametrize(
    ("options", "num_running"),
    [
        ({}, 1),
        ({"config": {"loss": "squared-error", "aggregation": "mean-logits"}}, 1),
        ({"config": {"aggregation": "mean-logits"}}, 2),
        ({"weight": 1.0}, 2),
    ],
)
def test_fitted_teachers_take_turns_if_the_mean_gradient_stays_the_same(
    options: Any, num_running: int
) -> None:
    site = Site(model(1), {"a": model(3, bias=2), "b": model(3, bias=-2)}, **copy.deepcopy(options)).train()
    weights, (inputs, _) = site.codistiller.teacher_weights, site.draw(8)
    teaching, step = site.codistiller._teaching, site.codistiller.num_steps
    assert len(weights) == 2 and site.codistiller.num_running_teachers == num_running

    def gradient(step: int) -> Tensor:
        logits = site.student(inputs)
        return torch.autograd.grad(teaching.loss(Batch(logits, inputs, None, None), step), logits)[0]

    mean = torch.stack([gradient(step + each) for each in range(233)]).mean(0)
    site.codistiller.context.gate.evaluates_all = True  # which lets all run
    torch.testing.assert_close(mean, gradient(step), rtol=0, atol=0.02 * float(mean.abs().max()))
