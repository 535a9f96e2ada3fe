"""Each kind of output has its distillation loss and its criterion."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import pytest
import torch
from core.codistill.scripted import EACH_STEP, ScriptedExchange
from core.teachers.pupils import AVERAGES, BCE, EXPECTED, IMAGES, PIXELS, ROWS, taught
from torch import Tensor, nn

from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.losses.outputs import ConstantBaseline, OutputSpec
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import WeightsAveraged, WeightsKept
from p2pcodistill.errors import ConfigError


def one_number() -> nn.Module:
    return nn.Sequential(nn.Linear(3, 1), nn.Flatten(0))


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
    several, numbers = OutputSpec("multi-label"), OutputSpec("numbers")
    known = several.labels(labels, logits)
    torch.testing.assert_close(several.label_loss(logits, known), BCE(logits[0, ::2], labels[0, ::2]))
    assert several.count(logits, known) == 1
    found = numbers.label_loss(logits, numbers.labels(labels, logits))
    torch.testing.assert_close(found, (logits - labels).square().nanmean())


def test_the_baseline_of_numbers_is_their_variance_even_in_batches_of_one() -> None:
    baseline, numbers = ConstantBaseline(), 1000 + ROWS.flatten()
    for batch in (torch.tensor([torch.nan]), numbers[:5], *numbers[5:].split(1)):
        baseline.add(batch)
    torch.testing.assert_close(
        baseline.loss(OutputSpec("numbers")), numbers.var(correction=0), rtol=1e-3, atol=0
    )


def scaled(model: nn.Module, factor: float) -> nn.Module:
    other = copy.deepcopy(model)
    for parameter in other.parameters():
        parameter.data *= factor
    return other


def teaches(student: nn.Module, teacher: nn.Module, label: Callable[[Tensor], Tensor], kind: str) -> bool:
    codistiller = taught(
        student, teacher, settings={"exchange_interval_steps": 2, "weight": 1.0}, outputs=kind
    )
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
