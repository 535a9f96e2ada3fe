"""A script hands over its validation, and the teachers' weights minimise what that returns."""

from __future__ import annotations

import random
from typing import Any

import numpy as np
import pytest
import torch
from core.validation.test_fit import Site, model
from torch import Tensor, nn
from torch.nn import functional

from p2pcodistill.core.codistill.progress import TrainingProgress
from p2pcodistill.core.models import half_precision
from p2pcodistill.core.telemetry.training_events import Evaluated, TeacherGated, TeachersWeighed, WorkerWarned
from p2pcodistill.errors import ConfigError

pytestmark = pytest.mark.usefixtures("any_confidence")

HELD = torch.randn(256, 4, generator=torch.Generator().manual_seed(1))
LABELS = (3 * HELD).softmax(1)
LOSSES = {
    "classes": lambda net: functional.cross_entropy(net(HELD), LABELS),
    "multi-label": lambda net: functional.binary_cross_entropy_with_logits(net(HELD), (3 * HELD).sigmoid()),
    "numbers": lambda net: functional.l1_loss(net(HELD), 3 * HELD).item(),
}


def taught(validate: Any, student: Any = None, teachers: Any = None, **options: Any) -> Site:
    teachers = teachers or {"wrong": model(-3), "better": model(3)}
    return Site(student or model(1), teachers, validate=validate, **options).train(15, validates=False)


@pytest.mark.parametrize("kind", LOSSES)
def test_the_better_teacher_gets_all_the_weight(kind: str) -> None:
    site = taught(LOSSES[kind], kind=kind)
    assert site.weights == {"wrong": 0.0, "better": 2.0} and not site.all(WorkerWarned)
    assert site.student.training and "forward" not in vars(site.student)


@pytest.mark.parametrize(("bias", "weight"), [(0, 2.0), (9, 0.0)])
def test_an_error_rate_over_windows_serves_and_a_tie_gives_nothing(bias: float, weight: float) -> None:
    def error_rate(net: nn.Module) -> Tensor:
        logits = torch.cat([net(window).mul_(-1) for window in HELD.split(100)])
        return (logits.argmin(1) != HELD.argmax(1)).float().mean()

    assert taught(error_rate, model(1, bias=20), {"a": model(1 if bias else 9, bias)}).weights == {
        "a": weight
    }


class WithLoss(nn.Module):
    """It counts its passes over validation rows."""

    def __init__(self, skill: float, criterion: Any = functional.cross_entropy) -> None:
        super().__init__()
        self.skill = nn.Parameter(torch.tensor([float(skill)]))
        self.criterion = criterion
        self.num_passes = 0

    def forward(self, inputs: Tensor, targets: Tensor | None = None) -> Any:
        self.num_passes += len(inputs) == len(HELD)
        logits = self.skill * inputs
        return logits if targets is None else (logits, self.criterion(logits, targets))


def test_a_loss_that_the_model_computes_is_that_of_the_mixture() -> None:
    losses = []

    def validate(net: nn.Module) -> Tensor:
        losses.append(net(HELD, LABELS)[1].item())
        return losses[-1]

    assert taught(validate, WithLoss(1), {"a": WithLoss(3)}).weights == {"a": 2.0}
    expected = functional.cross_entropy((HELD.softmax(1) + 2 * LABELS).log(), LABELS)
    assert min(losses) == pytest.approx(expected.item(), rel=1e-5)


@pytest.mark.parametrize(("shuffles", "num_passes"), [(False, 1), (True, 3)])
def test_a_teacher_runs_once_on_inputs_that_come_again(shuffles: bool, num_passes: int) -> None:
    order = torch.Generator().manual_seed(0)

    def validate(net: nn.Module) -> Tensor:
        rows = torch.randperm(len(HELD), generator=order if shuffles else None)
        return functional.cross_entropy(net(HELD[rows]), LABELS[rows])

    site = taught(validate, WithLoss(1), {"a": WithLoss(3)})
    assert site.weights == {"a": 2.0} and site.codistiller.teacher_models["a"].num_passes == 1 + num_passes, (
        "one for the trial"
    )


def test_all_mixtures_draw_the_same_numbers_and_training_keeps_its_own() -> None:
    drawn = []

    def validate(net: nn.Module) -> Tensor:
        drawn.append((random.random(), np.random.rand(), torch.rand(()).item(), net.training))
        loss = LOSSES["classes"](net)
        net.train()
        return loss

    after = taught(validate).draw(1)[0]
    assert len(drawn) > 7 and len(set(drawn[3:-3])) == 1, "between the trial and the check for a score"
    assert torch.equal(after, taught(None).draw(1)[0])


@pytest.mark.parametrize(("call_s", "num_fits"), [(0.01, 10), (1.0, 5), (30.0, 4)])
def test_fits_keep_to_the_budget_and_their_extra_passes(call_s: float, num_fits: int) -> None:
    seconds = {"training": 0.0, "validation": 0.0}

    def validate(net: nn.Module) -> Tensor:
        seconds["validation"] += call_s
        return LOSSES["classes"](net)

    site = Site(model(1), {"a": model(3)}, validate=validate, clock=lambda: sum(seconds.values()))
    for _ in range(200):
        seconds["training"] += 1
        site.train(1, validates=False)
    assert len(site.all(TeachersWeighed)) == num_fits
    once_s = (
        12 * call_s
    )  # the trial of a mixture, the first fit, and whether it gives a loss, and the same one twice
    assert seconds["validation"] - once_s <= 0.03 * seconds["training"] + 15 * call_s


@pytest.mark.parametrize(
    ("validate", "why"),
    [
        (lambda _: LOSSES["classes"](model(2)), "the model that it is given"),
        (lambda net: net(HELD, LABELS)[1], "does not depend"),
        (lambda net: net(HELD).sum() * torch.nan, "no finite loss"),
        (lambda net: net(HELD)[net.num_passes].sum(), "other data"),
    ],
)
def test_a_validation_that_cannot_compare_is_told_and_batches_serve(validate: Any, why: str) -> None:
    site = taught(validate, WithLoss(1, torch.dist), {"a": WithLoss(3)}).train(5, validates=False)
    assert why in site.all(WorkerWarned)[0].why
    assert [event.batches for event in site.all(TeachersWeighed)] == ["training"]


def test_outputs_that_may_be_numbers_are_not_mixed_as_classes() -> None:
    site = taught(
        LOSSES["numbers"], kind=None, criterion=functional.mse_loss, config={"loss": "squared-error"}
    )
    assert not site.all(TeachersWeighed)
    assert any("no outputs=" in event.why for event in site.all(WorkerWarned))


def test_a_model_with_a_state_is_fitted_on_the_batches_that_its_validation_shows() -> None:
    def validate(net: nn.Module) -> Tensor:
        site.codistiller.loss(net(HELD), HELD, LABELS)
        return LOSSES["classes"](net)

    site = Site(model(1), {"a": model(3)}, validate=validate, forward=lambda net, rows, _: (net(rows), rows))
    assert site.train(validates=False).weights == {"a": 2.0} and not site.all(WorkerWarned)


def test_the_losses_of_mixtures_are_not_logged() -> None:
    def validate(net: nn.Module) -> Tensor:
        site.codistiller.log(val_loss=LOSSES["classes"](net))
        return LOSSES["classes"](net)

    site = Site(model(1), {"a": model(3)}, validate=validate)
    assert site.train(validates=False).weights and not site.all(Evaluated)


def test_a_compiled_model_does_not_keep_the_mixture() -> None:
    compiled = torch.compile(WithLoss(1), backend="eager")
    site = taught(lambda _: LOSSES["classes"](compiled), compiled._orig_mod, {"a": WithLoss(3)})
    with torch.no_grad():
        assert site.weights == {"a": 2.0} and torch.equal(compiled.eval()(HELD), HELD)


@pytest.mark.parametrize("validate", [0.5, lambda: 0.5, lambda net: {"loss": 0.5}, lambda net: net(HELD)])
def test_what_is_no_function_from_a_model_to_a_number_is_refused(validate: Any) -> None:
    with pytest.raises(ConfigError, match="validate"):
        taught(validate)


def test_a_ruined_teacher_is_reported_and_shows_the_validation_no_nan() -> None:
    def validate(net: nn.Module) -> Tensor:
        assert net(HELD).isfinite().all()
        return LOSSES["classes"](net)

    site = taught(validate, clock=lambda: 0.0)
    site.codistiller.teacher_models["wrong"].bias.fill_(torch.nan)
    assert site.train(validates=False).weights == {"wrong": 0.0, "better": 2.0}
    assert "not finite" in site.all(TeacherGated)[0].why


def test_the_gate_accepts_the_version_that_has_earned_a_weight_but_no_worse_one() -> None:
    site = taught(lambda net: 1 - net(HELD).softmax(1)[:, 0].mean(), model(3), {"a": model(3, bias=8)})
    assert site.codistiller.teacher_weights and site.loss(*site.draw(64)) > 0
    site.publish("a", model(-3, bias=8), 2000)
    assert site.train(7, validates=False).all(TeacherGated)


def test_a_validation_that_cannot_be_mixed_is_told_in_the_first_step() -> None:
    site = Site(model(1), {"a": model(3)}, validate=lambda _: 0.5).train(1, validates=False)
    assert not site.codistiller.teacher_versions and "no logits" in site.all(WorkerWarned)[0].why


def test_an_error_that_only_a_mixture_causes_does_not_end_the_training() -> None:
    def validate(net: nn.Module) -> Tensor:
        if not torch.equal(net(HELD), HELD):
            raise torch.OutOfMemoryError
        return LOSSES["classes"](net)

    site = taught(validate)
    assert "OutOfMemoryError" in site.all(WorkerWarned)[0].why and site.weights["better"] > 1


def test_one_early_fit_does_not_decide_a_short_run() -> None:
    calls = []

    def validate(net: nn.Module) -> Tensor:
        calls.append(2.0)  # as long as two steps
        return LOSSES["classes"](net)

    site = Site(model(1), {"a": model(0)}, validate=validate, clock=lambda: sum(calls))
    for step in range(80):
        if step == 40:
            assert site.weights == {"a": 0.0}
            site.publish("a", model(3), 2000)
        calls.append(1.0)
        site.train(1, validates=False)
    assert site.weights == {"a": 2.0}


@pytest.mark.parametrize(
    "validate",
    [
        lambda net: LOSSES["classes"](net).bfloat16(),
        lambda net: LOSSES["classes"](net).bfloat16().item() / 3,
        lambda net: functional.cross_entropy(net(HELD).bfloat16(), HELD.argmax(1)).float(),
    ],
)
def test_a_loss_of_sixteen_bits_is_warned_of(validate: Any) -> None:
    (warning,) = taught(validate).all(WorkerWarned)
    assert "logits.float()" in warning.why


def test_a_validation_whose_masks_are_not_rewound_is_warned_of() -> None:
    worker = torch.Generator().manual_seed(0)

    def validate(net: nn.Module, generator: torch.Generator | None = None) -> Tensor:
        return functional.cross_entropy(
            net(HELD * (torch.rand(HELD.shape, generator=generator) > 0.01)), LABELS
        )

    assert not taught(validate).all(WorkerWarned)
    assert "persistent_workers" in taught(lambda net: validate(net, worker)).all(WorkerWarned)[-1].why


def test_a_step_within_autocast_validates_the_present_weights() -> None:
    site = taught(lambda net: LOSSES["classes"](lambda rows: net(rows).float()))
    with torch.autocast("cpu", torch.bfloat16):
        site.student(HELD)
        site.student.weight.data.mul_(3)
        with (judge := site.codistiller.context.validator).asking("mean"):
            loss = judge.loss()
    assert loss == pytest.approx(LOSSES["classes"](model(3)).item(), rel=0.01)


def test_outputs_that_the_next_call_overwrites_are_mixed_as_they_were() -> None:
    pool = torch.empty(HELD.shape)

    class Graphed(WithLoss):
        """As with CUDA graphs, all copies answer in the same memory."""

        def forward(self, inputs: Tensor) -> Tensor:
            return pool.copy_(self.skill * inputs) if len(inputs) == len(HELD) else self.skill * inputs

    site = taught(LOSSES["classes"], Graphed(1), {"wrong": Graphed(-3), "better": Graphed(3)})
    assert site.weights == {"wrong": 0.0, "better": 2.0} and not site.all(WorkerWarned)


def test_a_compiled_part_gets_no_graph_for_a_mixture_and_keeps_room_for_those_of_the_script() -> None:
    graphs = []

    def compiled(skill: float) -> nn.Module:
        return nn.Sequential(
            torch.compile(WithoutCount(skill), backend=backend, fullgraph=True, dynamic=False)
        )

    def backend(graph: Any, _: Any) -> Any:
        graphs.append(graph)
        return graph.forward

    class WithoutCount(WithLoss):
        def forward(self, inputs: Tensor) -> Tensor:
            return self.skill * inputs

    with torch._dynamo.config.patch(recompile_limit=8):
        site = taught(LOSSES["classes"], compiled(1), {"a": compiled(3)})
        assert site.weights == {"a": 2.0} and not site.all(WorkerWarned)
        assert len(graphs) <= 6, "it took eight while all operations were watched"
        for num_rows in range(2, 8):  # the script then has eight of its own
            site.student(HELD[:num_rows])


@pytest.mark.parametrize("key", ["cache", "past_key_values"])
def test_no_teacher_writes_to_the_students_cache(key: str) -> None:
    class Caching(WithLoss):
        def forward(self, inputs: Tensor, **caches: list[nn.Module]) -> Any:
            caches.get(key, []).append(self)
            return super().forward(inputs)

    cache: list[nn.Module] = []
    site = taught(lambda net: net(HELD, **{key: cache}).std(), Caching(1), {"a": Caching(3)})
    assert set(cache) == {site.student} and site.all(WorkerWarned)


def test_what_a_model_compiles_stays_compiled_and_what_it_replicates_is_its_own() -> None:
    mark = torch.compile(lambda rows: rows + torch.compiler.is_compiling(), backend="eager")
    seen = set()

    class Wrapper(nn.Sequential):
        def forward(self, inputs: Tensor) -> Tensor:
            replica = self[0]._replicate_for_data_parallel()
            is_tried = isinstance(torch.overrides._get_current_function_mode(), half_precision._AsIfWide)
            if not (self[0]._forward_hooks or is_tried):  # which make it guess, once
                seen.add((bool(mark(torch.zeros(()))), getattr(replica.forward, "__self__", None) is replica))
            return self[0](inputs)

    assert taught(LOSSES["classes"], Wrapper(model(1)), {"a": Wrapper(model(3))}).weights == {"a": 2.0}
    assert seen == {(True, True)}


@pytest.mark.parametrize(
    ("change", "is_told"),
    [
        (lambda logits: logits[:, [1, 0, 2, 3]], True),
        (lambda logits: logits / 2, True),
        (lambda logits: logits.double(), False),
        (lambda logits: logits.log_softmax(1), False),
    ],
)
def test_a_forward_that_the_mixtures_lack_is_told(change: Any, is_told: bool) -> None:
    site = taught(LOSSES["classes"], forward=lambda net, inputs, _: (change(net(inputs)), None))
    assert any("forward= changes" in event.why for event in site.all(WorkerWarned)) == is_told


def test_the_extra_passes_last_until_late_in_a_run_whose_length_is_known() -> None:
    seconds = [0.0]

    def validate(net: nn.Module) -> Tensor:
        seconds[0] += 30
        return LOSSES["classes"](net)

    site = Site(
        model(1), {"a": model(3)}, validate=validate, clock=lambda: seconds[0], progress=TrainingProgress(300)
    )
    for _ in range(300):
        seconds[0] += 1
        site.train(1, validates=False)
    steps = [each.step for each in site.all(TeachersWeighed)]
    assert len(steps) == 4 and steps[1] < 50 < steps[2] < 150 < steps[3]
