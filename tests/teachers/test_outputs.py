"""Each kind of output has its distillation loss and its criterion, and nothing but classes is taken for granted."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import pytest
import torch
from codistill.scripted import EACH_STEP, ScriptedExchange
from torch import Tensor, nn
from torch.nn import functional

from p2pcodistill.checkpoint.initial_weights import Start
from p2pcodistill.codistill.codistiller import Codistiller
from p2pcodistill.errors import ConfigError
from p2pcodistill.simulation.board import MemoryBoard
from p2pcodistill.strategies.shared_examples import Shared, SharedPredictions
from p2pcodistill.teachers.outputs import Baseline, Outputs
from p2pcodistill.teachers.part import ModelPart
from p2pcodistill.telemetry.event import Event
from p2pcodistill.telemetry.training_events import WeightsAveraged, WeightsKept, WorkerWarned

ROWS = torch.randn(6, 3, generator=torch.Generator().manual_seed(0))
IMAGES = torch.randn(2, 3, 4, 6, generator=torch.Generator().manual_seed(0))
BCE = functional.binary_cross_entropy_with_logits


def taught(
    student: nn.Module,
    teacher: nn.Module | None = None,
    *,
    settings: dict[str, Any] | None = None,
    events: list[Event] | None = None,
    **options: Any,
) -> Codistiller:
    """A codistiller that has loaded `teacher`, which has started from the student's weights."""
    board = MemoryBoard()
    start = Start(ModelPart.of(student).read())
    board.exchange("a", []).publish(start.mark(ModelPart.of(teacher or student).take_snapshot(1)))
    config = EACH_STEP.model_copy(update={"loss": "soft-cross-entropy"} | (settings or {}))
    exchange = board.exchange("b", ["a"], on_event=([] if events is None else events).append)
    codistiller = Codistiller(student, config, exchange=exchange, teachers=[{"a": 1.0}], **options)
    while not codistiller.teacher_versions:
        codistiller.step()
    return codistiller


def of_pixels(logits: Tensor, labels: Tensor) -> Tensor:
    return functional.cross_entropy(logits, labels[:, 0])


def one_number() -> nn.Module:
    return nn.Sequential(nn.Linear(3, 1), nn.Flatten(0))


PIXELS = torch.ones(2, 1, 4, 6, dtype=torch.int64)
CASES = {
    "segmentation": ("classes", 1, lambda: nn.Conv2d(3, 5, 1), IMAGES, PIXELS[:, 0]),
    "channel-of-labels": ("classes", 1, lambda: nn.Conv2d(3, 5, 1), IMAGES, PIXELS.float()),
    "one-hot-pixels": ("classes", 1, lambda: nn.Conv2d(3, 2, 1), IMAGES, torch.cat([PIXELS, 0 * PIXELS], 1)),
    "labels": ("multi-label", -1, lambda: nn.Linear(3, 4), ROWS, torch.eye(6)[:, :4]),
    "one-logit": ("multi-label", -1, lambda: nn.Linear(3, 1), ROWS, ROWS[:, 0] > 0),
    "one-mask": ("multi-label", 1, lambda: nn.Conv2d(3, 1, 1), IMAGES, PIXELS[:, 0]),
    "number": ("numbers", -1, one_number, ROWS, ROWS[:, 0]),
    "numbers": ("numbers", -1, lambda: nn.Linear(3, 3), ROWS, ROWS),
}
EXPECTED: dict[str, Callable[[Tensor, Tensor], Tensor]] = {
    "classes": lambda own, theirs: functional.cross_entropy(own, theirs.softmax(1)),
    "multi-label": lambda own, theirs: BCE(own, theirs.sigmoid()),
    "numbers": functional.mse_loss,
}


@pytest.mark.parametrize("share", [1.0, 0.5])
@pytest.mark.parametrize("case", CASES)
def test_the_distillation_loss_and_its_gradient_are_those_of_pytorch(case: str, share: float) -> None:
    kind, axis, make, inputs, targets = CASES[case]
    torch.manual_seed(0)
    student = make()
    settings = {"gate_margin": 100.0, "teacher_batch_share": share}
    codistiller = taught(student, make(), settings=settings, outputs=kind, class_axis=axis)
    logits, num_rows = student(inputs), round(share * len(inputs))
    found = codistiller.loss(logits, inputs, targets)
    expected = EXPECTED[kind](logits[:num_rows], codistiller.teacher_models["a"](inputs[:num_rows]))
    torch.testing.assert_close(found, expected)
    torch.testing.assert_close(*(torch.autograd.grad(loss, logits)[0] for loss in (found, expected)))


@pytest.mark.parametrize("kind", EXPECTED)
def test_a_mask_leaves_out_positions_or_single_labels(kind: Any) -> None:
    student = nn.Conv2d(3, 5, 1)
    settings = {"gate_margin": 100.0}
    codistiller = taught(student, nn.Conv2d(3, 5, 1), settings=settings, outputs=kind, class_axis=1)
    logits, theirs = student(IMAGES), codistiller.teacher_models["a"](IMAGES)
    targets = PIXELS if kind == "classes" else torch.zeros_like(logits)
    left = (torch.arange(6) < 2).expand(2, 4, 6)
    for mask in (left, left[:, None]):
        found = codistiller.loss(logits, IMAGES, targets, mask=mask)
        torch.testing.assert_close(found, EXPECTED[kind](logits[..., :2], theirs[..., :2]))
    some = logits > 0
    if kind == "classes":
        with pytest.raises(ValueError, match="the mask has the shape"):
            codistiller.loss(logits, IMAGES, mask=some)
    else:
        found = codistiller.loss(logits, IMAGES, targets, mask=some)
        torch.testing.assert_close(found, EXPECTED[kind](logits[some], theirs[some]))


def test_missing_labels_and_numbers_do_not_count() -> None:
    logits, labels = ROWS[:2], torch.tensor([[1.0, -100.0, 0.0], [torch.nan, 255.0, -1.0]])
    several, numbers = Outputs("multi-label"), Outputs("numbers")
    known = several.labels(labels, logits)
    torch.testing.assert_close(several.label_loss(logits, known), BCE(logits[0, ::2], labels[0, ::2]))
    assert several.count(logits, known) == 1
    found = numbers.label_loss(logits, numbers.labels(labels, logits))
    torch.testing.assert_close(found, (logits - labels).square().nanmean())


def test_the_baseline_of_numbers_is_their_variance_even_in_batches_of_one() -> None:
    baseline, numbers = Baseline(), 1000 + ROWS.flatten()
    for batch in (torch.tensor([torch.nan]), numbers[:5], *numbers[5:].split(1)):
        baseline.add(batch)
    torch.testing.assert_close(
        baseline.loss(Outputs("numbers")), numbers.var(correction=0), rtol=1e-3, atol=0
    )


def scaled(model: nn.Module, factor: float) -> nn.Module:
    other = copy.deepcopy(model)
    for parameter in other.parameters():
        parameter.data *= factor
    return other


def teaches(student: nn.Module, teacher: nn.Module, label: Callable[[Tensor], Tensor], kind: str) -> bool:
    codistiller = taught(student, teacher, settings={"exchange_interval_steps": 2}, outputs=kind)
    for _ in range(3):
        inputs = torch.randn(256, 3)
        codistiller.loss(student(inputs), inputs, label(student(inputs).detach()))
        codistiller.step()
    return bool(codistiller.teacher_weights)


@pytest.mark.parametrize("unit", [1e-2, 1e3])
def test_teachers_of_numbers_are_judged_alike_in_any_unit(unit: float) -> None:
    torch.manual_seed(0)
    student = scaled(nn.Linear(3, 1, bias=False), unit)
    assert teaches(student, scaled(student, 0.7), lambda own: own, "numbers")
    assert not teaches(student, scaled(student, -1.0), lambda own: own, "numbers")


def test_a_teacher_that_knows_nothing_of_rare_labels_is_gated() -> None:
    """Its binary cross-entropy is only 0.69 nats."""
    torch.manual_seed(0)
    student = scaled(nn.Linear(3, 20), 8.0)
    student.bias.data.fill_(-10.0)
    assert teaches(student, scaled(student, 0.5), lambda own: own > 0, "multi-label")
    assert not teaches(student, scaled(student, 0.0), lambda own: own > 0, "multi-label")


# --- nothing to compare ----------------------------------------------------------------------------------------------

AVERAGES = {"averaging_share": 0.5, "weight": 0.0}


def cox(risks: Tensor, times: Tensor) -> Tensor:
    latest_first = risks[times.argsort(descending=True)]
    return (latest_first.logcumsumexp(0) - latest_first).mean()


@pytest.mark.parametrize("options", [{}, {"outputs": "none"}])
@pytest.mark.parametrize(("factor", "result"), [(1.1, WeightsAveraged), (-9.0, WeightsKept)])
def test_a_site_that_only_averages_judges_by_any_criterion(
    factor: float, result: type[Event], options: dict[str, Any]
) -> None:
    torch.manual_seed(0)
    student, events = scaled(one_number(), 3.0), list[Event]()
    settings = AVERAGES | {"exchange_interval_steps": 2}
    codistiller = taught(
        student, scaled(student, factor), settings=settings, events=events, criterion=cox, **options
    )
    for _ in range(4):
        inputs = torch.randn(256, 3)
        assert codistiller.loss(student(inputs), inputs, -student(inputs).detach()) == 0
        codistiller.step()
    assert [type(event) for event in events if isinstance(event, WeightsAveraged | WeightsKept)] == [result]


def test_a_loop_without_outputs_need_not_call_loss() -> None:
    student, events = nn.Linear(3, 4), list[Event]()
    before = student.weight.detach().clone()
    codistiller = taught(student, scaled(student, 2.0), settings=AVERAGES, events=events, outputs="none")
    codistiller.step()
    assert any(isinstance(event, WeightsAveraged) for event in events)
    assert student.weight.norm() > 1.1 * before.norm()


def test_a_site_that_would_learn_nothing_is_refused() -> None:
    with pytest.raises(ConfigError, match="averaging_share"):
        taught(nn.Linear(3, 4), outputs="none")


# --- what is not said ------------------------------------------------------------------------------------------------

ONE_HOT = torch.eye(4)[[0, 1, 2, 3, 0, 1]]


@pytest.mark.parametrize(
    ("model", "inputs", "targets", "criterion", "advice"),
    [
        (nn.Conv2d(3, 5, 1), IMAGES, PIXELS[:, 0], None, "on axis 1: pass"),
        (nn.Conv2d(3, 5, 1), IMAGES, PIXELS, None, "on axis 1: pass"),
        (nn.Conv2d(3, 5, 1), IMAGES, {"y": PIXELS}, lambda own, y: of_pixels(own, y["y"]), "on axis 1: pass"),
        (
            nn.Conv2d(3, 4, 1),
            IMAGES[..., :4],
            PIXELS[:, 0, :, :4],
            functional.cross_entropy,
            "on axis 1: pass",
        ),
        (nn.Conv2d(3, 5, 1), IMAGES, None, None, "come from a convolution"),
        (nn.Conv2d(3, 1, 1), IMAGES, PIXELS[:, 0], None, "multi-label"),
        (nn.Linear(3, 4), ROWS, ONE_HOT, BCE, "does not treat"),
        (nn.Linear(3, 4), ROWS, 0 * ONE_HOT, BCE, "does not treat"),
        (nn.Linear(3, 4), ROWS, ONE_HOT.softmax(-1), functional.mse_loss, "does not treat"),
        (nn.Linear(3, 4), ROWS, 1 - ONE_HOT, None, "neither classes nor distributions"),
        (nn.Linear(3, 1), ROWS, ROWS[:, :1], None, "no axis of classes"),
    ],
)
def test_what_speaks_against_classes_is_refused_at_once(
    model: nn.Module, inputs: Tensor, targets: Any, criterion: Any, advice: str
) -> None:
    codistiller = taught(model, settings={"burn_in_steps": 100}, criterion=criterion)
    with pytest.raises(ConfigError, match=advice) as raised:
        codistiller.loss(model(inputs), inputs, targets)
    assert "outputs=" in str(raised.value) and "\n" not in str(raised.value)


@pytest.mark.parametrize(
    ("model", "targets", "criterion"),
    [
        (nn.Linear(3, 4), ONE_HOT.argmax(-1), None),
        (nn.Linear(3, 4), ONE_HOT.softmax(-1), None),
        (nn.Linear(3, 4), ONE_HOT, functional.cross_entropy),
        (nn.Sequential(nn.Linear(3, 4), nn.LogSoftmax(-1)), ONE_HOT.argmax(-1), functional.nll_loss),
    ],
)
def test_classes_that_are_certain_need_no_word(
    model: nn.Module, targets: Tensor, criterion: Any, caplog: pytest.LogCaptureFixture
) -> None:
    assert taught(model, criterion=criterion).loss(model(ROWS), ROWS, targets) > 0
    assert not caplog.messages


def test_scripts_without_evidence_go_on_with_one_warning(caplog: pytest.LogCaptureFixture) -> None:
    model = nn.Conv2d(3, 5, 1)
    codistiller = taught(model, forward=lambda model, inputs, _: (model(inputs).movedim(1, -1), None))
    for _ in range(2):
        assert codistiller.loss(model(IMAGES).movedim(1, -1), IMAGES) > 0
    (warning,) = caplog.messages
    assert "outputs=" in warning


def test_labels_that_look_like_classes_at_first_are_refused_when_they_show(
    caplog: pytest.LogCaptureFixture,
) -> None:
    model = nn.Linear(3, 4)
    codistiller = taught(model)
    codistiller.loss(model(ROWS), ROWS, ONE_HOT)
    assert "may also be independent labels" in caplog.text
    with pytest.raises(ConfigError, match="multi-label"):
        codistiller.loss(model(ROWS), ROWS, 1 - ONE_HOT)


def test_a_first_batch_without_targets_does_not_end_the_check() -> None:
    model = nn.Linear(3, 4)
    codistiller = taught(model)
    codistiller.loss(model(ROWS), ROWS)
    with pytest.raises(ConfigError, match="multi-label"):
        codistiller.loss(model(ROWS), ROWS, 1 - ONE_HOT)


def hinge(logits: Tensor, labels: Tensor) -> Tensor:
    return (1 - logits.gather(1, labels[:, None])).relu().mean()


@pytest.mark.parametrize(
    ("model", "inputs", "targets", "criterion", "meant"),
    [
        (nn.Linear(3, 4), ROWS, None, None, {"outputs": "classes"}),
        (nn.Linear(3, 4), ROWS, None, None, {"outputs": "numbers"}),
        (nn.Linear(3, 4), ROWS, ONE_HOT, None, {"outputs": "classes"}),
        (nn.Linear(3, 4), ROWS, ONE_HOT, None, {"outputs": "multi-label"}),
        (nn.Linear(3, 4), ROWS, ONE_HOT.argmax(-1), hinge, {"outputs": "classes"}),
        (nn.Conv1d(3, 6, 1), IMAGES[:, :, 0], PIXELS[:, 0, 0], None, {"outputs": "classes", "class_axis": 1}),
    ],
)
def test_a_doubt_is_told_to_the_node_and_its_advice_gives_the_right_loss(
    model: nn.Module, inputs: Tensor, targets: Any, criterion: Any, meant: dict[str, Any]
) -> None:
    for said, num_warnings in (({}, 1), (meant, 0)):
        events, settings = list[Event](), {"gate_margin": 100.0}
        codistiller = taught(model, settings=settings, events=events, criterion=criterion, **said)
        logits = 2 * model(inputs)
        found = codistiller.loss(logits, inputs, targets)
        warnings = [event.why for event in events if isinstance(event, WorkerWarned)]
        assert [f'"{meant["outputs"]}"' in why for why in warnings] == [True] * num_warnings
    torch.testing.assert_close(
        found, EXPECTED[meant["outputs"]](logits, codistiller.teacher_models["a"](inputs))
    )


def test_independent_labels_are_refused_with_shared_examples(exchange: ScriptedExchange) -> None:
    model = nn.Linear(3, 4)
    shared = SharedPredictions(model, Shared(ROWS))
    codistiller = Codistiller(model, EACH_STEP, exchange=exchange, teachers=[{"a": 1.0}], shared=shared)
    codistiller.loss(model(ROWS), ROWS, ONE_HOT)
    with pytest.raises(ConfigError, match="shared= is for classifiers"):
        codistiller.loss(model(ROWS), ROWS, 1 - ONE_HOT)
    codistiller.loss(model(ROWS), ROWS)


@pytest.mark.parametrize(
    "targets", [0.9 * ONE_HOT + 0.1, 3 * ONE_HOT, 2 * ONE_HOT - 1], ids=["smoothed", "weighted", "signs"]
)
def test_a_classifier_with_shared_examples_may_write_its_targets_in_any_way(
    exchange: ScriptedExchange, targets: Tensor, caplog: pytest.LogCaptureFixture
) -> None:
    model = nn.Linear(3, 4)
    shared = SharedPredictions(model, Shared(ROWS))
    codistiller = Codistiller(model, EACH_STEP, exchange=exchange, teachers=[{"a": 1.0}], shared=shared)
    for _ in range(2):
        codistiller.loss(model(ROWS), ROWS, targets)
    assert caplog.text.count("shared= is for classifiers") == 1


def test_the_squared_error_of_the_sites_file_still_compares_anything() -> None:
    student = nn.Linear(3, 3)
    settings = {"loss": "squared-error", "gate_margin": 100.0}
    codistiller = taught(student, nn.Linear(3, 3), settings=settings, criterion=functional.mse_loss)
    expected = functional.mse_loss(student(ROWS), codistiller.teacher_models["a"](ROWS))
    torch.testing.assert_close(codistiller.loss(student(ROWS), ROWS, ROWS), expected)


@pytest.mark.parametrize(
    ("model", "options", "advice"),
    [
        (nn.Linear(3, 4), {"outputs": "regression"}, "is not known"),
        (nn.Linear(3, 4), {"class_axis": "1"}, "is no axis"),
        (nn.Linear(3, 4), {"class_axis": 2}, "is no axis of outputs"),
        (nn.Linear(3, 1), {"outputs": "classes"}, "multi-label"),
        (
            nn.Sequential(nn.Linear(3, 1), nn.Sigmoid(), nn.Flatten(0)),
            {"outputs": "multi-label"},
            "a sigmoid",
        ),
    ],
)
def test_what_is_said_and_cannot_be_is_refused(
    model: nn.Module, options: dict[str, Any], advice: str, exchange: ScriptedExchange
) -> None:
    with pytest.raises(ConfigError, match=advice):
        Codistiller(model, EACH_STEP, exchange=exchange, teachers=[{"a": 1.0}], **options).loss(
            model(ROWS), ROWS
        )
