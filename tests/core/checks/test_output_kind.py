"""If nobody says what the outputs mean, nothing but classes is taken for granted."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

import pytest
import torch
from core.codistill.scripted import EACH_STEP, ScriptedExchange
from core.teachers.pupils import AVERAGES, BCE, EXPECTED, IMAGES, PIXELS, ROWS, taught
from torch import Tensor, nn
from torch.nn import functional

from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.strategies.shared_examples import Shared, SharedPredictions
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import WorkerWarned
from p2pcodistill.errors import ConfigError

ONE_HOT = torch.eye(4)[[0, 1, 2, 3, 0, 1]]


def of_pixels(logits: Tensor, labels: Tensor) -> Tensor:
    return functional.cross_entropy(logits, labels[:, 0])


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
        codistiller.step()
    (warning,) = caplog.messages
    assert "outputs=" in warning


def test_labels_that_look_like_classes_at_first_are_refused_when_they_show(
    caplog: pytest.LogCaptureFixture,
) -> None:
    model = nn.Linear(3, 4)
    codistiller = taught(model)
    codistiller.loss(model(ROWS), ROWS, ONE_HOT)
    codistiller.step()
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
        codistiller.step()
        warnings = [event.why for event in events if isinstance(event, WorkerWarned)]
        assert [f'"{meant["outputs"]}"' in why for why in warnings] == [True] * num_warnings
    torch.testing.assert_close(
        found, EXPECTED[meant["outputs"]](logits, codistiller.teacher_models["a"](inputs))
    )


CLASSES = ONE_HOT.argmax(-1)


def update(codistiller: Codistiller, logits: Tensor, own: Callable[[Tensor], Tensor], *batch: Any) -> None:
    (own(logits) + codistiller.loss(logits, *batch)).backward()
    codistiller.step()


def pupil(*, is_taught: bool, **settings: Any) -> tuple[nn.Module, Codistiller]:
    torch.manual_seed(0)
    settings |= {"gate_margin": 100.0, "burn_in_steps": 0 if is_taught else 100}
    return (model := nn.Linear(3, 4)), taught(model, nn.Linear(3, 4), settings=settings)


@pytest.mark.parametrize("is_taught", [False, True])
@pytest.mark.parametrize(
    "own",
    [
        lambda logits: BCE(logits, (ROWS[:, [0, 1, 2, 0]] > 0).float()),
        lambda logits: BCE(logits, functional.pad(torch.ones(1, 2), (0, 2, 0, 5))),
        lambda logits: functional.mse_loss(logits, ROWS[:, :1].expand(6, 4)),
    ],
    ids=["several labels", "rare labels", "numbers"],
)
def test_a_script_whose_own_loss_is_no_classifiers_is_refused_in_its_first_update(
    own: Any, is_taught: bool
) -> None:
    model, codistiller = pupil(is_taught=is_taught)
    with pytest.raises(ConfigError, match=r"the script's own loss is not.*outputs="):
        update(codistiller, model(ROWS), own, ROWS)


def with_margin(cosines: Tensor, one_hot: Tensor) -> Tensor:
    """ArcFace."""
    return functional.cross_entropy(30 * (cosines.tanh().acos() + 0.5 * one_hot).cos(), one_hot)


CLASSIFIERS: dict[str, Callable[[Tensor, Tensor], Tensor]] = {
    "cross-entropy": functional.cross_entropy,
    "mixup": lambda logits, y: functional.cross_entropy(logits, (y + y.roll(1, 0)) / 2, label_smoothing=0.1),
    "z-loss": lambda logits, y: (
        functional.cross_entropy(logits, y) + 1e-4 * logits.logsumexp(-1).square().mean()
    ),
    "small logits": lambda logits, y: functional.cross_entropy(logits, y) + 0.01 * logits.square().mean(),
    "far below distillation": lambda logits, y: 1e-3 * functional.cross_entropy(logits, y),
    "sigmoids for one class": BCE,
    "a margin": with_margin,
    "only a penalty shows": lambda logits, y: logits.square().mean(),
    "only a z-loss shows": lambda logits, y: logits.logsumexp(-1).square().mean(),
    "overflow": lambda logits, y: torch.inf * functional.cross_entropy(logits, y),
    "only distillation": lambda logits, y: torch.zeros(()),
}


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("name", [*CLASSIFIERS, "log-probabilities"])
def test_no_classifier_is_refused_however_well_it_has_learnt(name: str, dtype: torch.dtype) -> None:
    torch.manual_seed(0)
    inputs, one_hot = torch.randn(16, 3), torch.eye(100, dtype=dtype)[torch.randint(100, (16,))]
    for lead in (0.0, 3.0, 7.0, 9.0, 20.0):
        model = nn.Linear(3, 100)
        codistiller = taught(model, nn.Linear(3, 100))
        logits = (model(inputs) + lead * one_hot).to(dtype)
        if name in CLASSIFIERS:
            own = CLASSIFIERS[name](logits, one_hot)
        else:
            logits = logits.log_softmax(-1)
            own = -(logits * (one_hot + one_hot.roll(1, 0))).mean()
        psi = codistiller.loss(logits, inputs)
        (own + psi).backward()
        codistiller.step()
        assert psi > 0


def test_certain_classes_in_the_same_update_outweigh_the_gradient() -> None:
    """As in semi-supervised training."""
    model, codistiller = pupil(is_taught=True)
    unlabelled = model(ROWS)
    ((unlabelled - 1).square().mean() + codistiller.loss(unlabelled, ROWS)).backward()
    update(codistiller, model(ROWS), lambda logits: functional.cross_entropy(logits, CLASSES), ROWS, CLASSES)
    assert codistiller.loss(model(ROWS), ROWS) > 0


def test_watching_the_gradient_does_not_change_it() -> None:
    model, codistiller = pupil(is_taught=True)
    logits, theirs = model(ROWS), codistiller.teacher_models["a"](ROWS)
    own = functional.cross_entropy(logits, CLASSES)
    (found,) = torch.autograd.grad(own + codistiller.loss(logits, ROWS), model.weight, retain_graph=True)
    (expected,) = torch.autograd.grad(own + EXPECTED["classes"](logits, theirs), model.weight)
    torch.testing.assert_close(found, expected)


def test_a_classifier_may_make_other_backward_passes() -> None:
    model, codistiller = pupil(is_taught=True)
    logits = model(inputs := ROWS.clone().requires_grad_())
    psi = codistiller.loss(logits, ROWS)
    torch.autograd.grad(-logits.sum(), inputs, retain_graph=True)  # a saliency map
    psi.backward(retain_graph=True)
    functional.cross_entropy(logits, CLASSES).backward()
    codistiller.step()
    assert psi > 0


@pytest.mark.parametrize("axis", [1, -1])
def test_the_gradient_tells_two_axes_of_one_length_apart(axis: int) -> None:
    torch.manual_seed(0)
    model, inputs, labels = nn.Conv1d(3, 6, 1), IMAGES[:, :, 0], PIXELS[:, 0, 0]
    with pytest.raises(ConfigError, match="on axis 1: pass") if axis == 1 else contextlib.nullcontext():
        update(
            taught(model),
            model(inputs),
            lambda logits: functional.cross_entropy(logits.movedim(axis, 1), labels),
            inputs,
            labels,
        )


def test_a_site_that_only_averages_goes_on_whatever_its_loss() -> None:
    model, codistiller = pupil(is_taught=True, **AVERAGES)
    for _ in range(2):
        update(codistiller, model(ROWS), lambda logits: BCE(logits, 1 - ONE_HOT), ROWS)
    assert codistiller.loss(model(ROWS), ROWS, 1 - ONE_HOT) == 0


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
