"""`context.distil` adds a term on other inputs and changes nothing else, and a `TeacherLoss` replaces psi everywhere."""

from __future__ import annotations

import runpy
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from core.strategies.test_written_text import OWN_BT, bigrams, student_of
from core.teachers.pupils import AVERAGES, ROWS, taught
from core.validation.test_fit import Site, model
from torch import Tensor, nn
from torch.nn import functional

from p2pcodistill import CodistillationConfig, Codistiller, Strategy, TeacherLoss
from p2pcodistill.core.strategies.base import Batch, Context
from p2pcodistill.errors import ConfigError

FURTHER = torch.randn(5, 4, generator=torch.Generator().manual_seed(1))
EXAMPLE = Path(__file__).parents[3] / "examples" / "mixed_inputs.py"
pytestmark = pytest.mark.usefixtures("any_confidence")


class Further(Strategy):
    def __init__(self, inputs: Any = FURTHER, **options: Any) -> None:
        self.inputs, self.options = inputs, options

    def setup(self, context: Context) -> None:
        self.context = context

    def loss(self, batch: Batch, step: int) -> Tensor:
        self.term = self.context.distil(self.inputs, **self.options)
        return self.term


class Recording(TeacherLoss):
    def __init__(self) -> None:
        self.batches: list[Batch] = []
        self.scale = nn.Parameter(torch.ones(()))

    def distil(self, batch: Batch, predictions: Sequence[Tensor], weights: Sequence[Any]) -> Tensor:
        self.batches.append(batch)
        return (
            self.scale
            * ((batch.logits - predictions[0]) * (1 if batch.mask is None else batch.mask)).abs().sum()
        )


def psi(student: nn.Module, teachers: Sequence[tuple[float, nn.Module]], scale: float = 1.0) -> float:
    target = sum(share * (scale * teacher(FURTHER)).softmax(-1) for share, teacher in teachers)
    return functional.cross_entropy(scale * student(FURTHER), target).item()


def site_with(*strategies: Strategy, **options: Any) -> Site:
    return Site(model(1), {"a": model(3), "b": model(2)}, strategies=strategies, **options)


@pytest.mark.parametrize(
    ("teachers", "weight", "shares"),
    [
        (None, 0.5, (0.5, 0.5)),
        (["b"], 1.0, (0, 1)),
        ({"a", "b", "no neighbour"}, 1.0, (0.5, 0.5)),
        ({"a": 3.0, "b": 1.0}, 4.0, (0.75, 0.25)),
    ],
)
def test_the_term_is_the_papers_on_the_further_inputs(teachers: Any, weight: float, shares: Any) -> None:
    site = site_with(further := Further(teachers=teachers), weight=0.5, members=["no neighbour"]).train(12)
    expected = weight * psi(site.student, [*zip(shares, (model(3), model(2)), strict=True)])
    assert further.term.item() == pytest.approx(expected, rel=1e-5)
    further.term.backward()
    assert site.student.weight.grad.any()


def test_the_fitted_weights_and_the_loops_temperature_apply() -> None:
    site = Site(model(0.5), {"a": model(3)}, strategies=[further := Further()], forward=None)
    site.loss = lambda inputs, targets: site.codistiller.loss(1.5 * site.student(inputs), inputs, targets)
    site.train(40)
    expected = site.weights["a"] * psi(site.student, [(1, model(3))], scale=1.5)
    assert further.term.item() == pytest.approx(expected, rel=1e-5) and site.weights["a"] > 1


def test_tokens_the_gate_and_the_fit_are_as_without_it() -> None:
    hostile = torch.full((300, 4), torch.nan)  # on which every teacher would be gated
    plain = site_with(Strategy()).train(40, validates=False)
    site = site_with(Further(hostile, teachers=["a", "b"])).train(40, validates=False)
    assert site.codistiller.num_tokens == plain.codistiller.num_tokens == 40 * 64
    assert site.weights == plain.weights and not site.codistiller.context.gate.gated
    assert site.codistiller.last_distillation_loss == plain.codistiller.last_distillation_loss


def test_recurrent_states_are_neither_used_nor_changed() -> None:
    def forward(net: nn.Module, inputs: Tensor, state: Tensor | None) -> tuple[Tensor, Tensor]:
        count = torch.zeros(4) if state is None else state
        return net(inputs) + count, count + torch.arange(4) / 10

    plain = site_with(Strategy(), forward=forward, weight=1.0).train(12, validates=False)
    site = site_with(further := Further(teachers=["a"]), forward=forward, weight=1.0).train(
        12, validates=False
    )
    states = [each.codistiller.context.teachers.teachers["a"].state for each in (plain, site)]
    assert torch.equal(*states) and states[0].any()
    assert further.term.item() == pytest.approx(psi(site.student, [(1, model(3))]), rel=1e-5)


def test_a_mask_selects_positions() -> None:
    mask = torch.tensor([True, True, False, False, False])
    site_with(masked := Further(mask=mask), weight=1.0).train(12)
    site_with(cut := Further(FURTHER[:2]), weight=1.0).train(12)
    assert masked.term.item() == pytest.approx(cut.term.item(), rel=1e-5)


def test_a_teacher_that_is_not_finite_is_left_out() -> None:
    site = site_with(further := Further(teachers=["a", "b"]), weight=0.0).train(12)
    site.codistiller.teacher_models["a"].weight.fill_(torch.nan)
    site.train(1, validates=False)
    assert further.term.item() == pytest.approx(psi(site.student, [(1, model(2))]), rel=1e-5)


def test_it_is_zero_without_teachers_and_fails_at_the_first_batch() -> None:
    net = model(1)
    alone = Codistiller(
        net, CodistillationConfig(), exchange=None, teachers=[], strategies=[Further(teachers=["a"])]
    )
    assert alone.loss(net(FURTHER), FURTHER) == 0
    site = site_with(Further())
    assert site.loss(*site.draw(8)) == 0
    site = site_with(Further(FURTHER[:, :3]))
    with pytest.raises(RuntimeError, match="shapes cannot be multiplied"):
        site.loss(*site.draw(8))


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: site_with(Further(teachers="a")).train(1), r"teachers=\['a'\]"),
        (lambda: site_with(Further(teachers=["typo"])).train(1), "'typo', which is no member"),
        (lambda: site_with(Further(teachers={"a": -1.0})).train(1), "at least 0"),
        (
            lambda: taught(
                net := nn.Linear(3, 4), settings=AVERAGES, outputs="none", strategies=[Further()]
            ).loss(net(ROWS), ROWS),
            "outputs=",
        ),
    ],
)
def test_what_cannot_be_distilled_is_refused(call: Callable[[], Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        call()


def test_the_example_adds_half_a_term_on_mixed_inputs() -> None:
    site = site_with(runpy.run_path(str(EXAMPLE))["MixedInputs"](), weight=1.0).train(12)
    same_rows = FURTHER[:1].expand(4, 4)  # which mixing leaves as they are
    assert site.loss(same_rows, None).item() == pytest.approx(
        1.5 * site.codistiller.last_distillation_loss.item()
    )
    assert site.loss(FURTHER, None).item() != pytest.approx(
        1.5 * site.codistiller.last_distillation_loss.item()
    )


@pytest.mark.parametrize("weight", ["fitted", 1.0])
def test_a_teacher_loss_gets_the_mask_that_the_targets_imply(weight: Any) -> None:
    site = Site(model(1), {"a": model(3)}, strategies=[loss := Recording()], weight=weight).train(20)
    targets = torch.tensor([0, -100, 2, -100, 1])
    site.loss(FURTHER, targets)
    assert loss.batches[-1].mask.tolist() == (targets != -100)[:, None].tolist()
    inferred = site.codistiller.last_distillation_loss.item()
    assert inferred == pytest.approx(2 * FURTHER[targets != -100].abs().sum().item())
    site.codistiller.loss(site.student(FURTHER), FURTHER, targets, mask=torch.ones(5))
    assert site.codistiller.last_distillation_loss.item() == pytest.approx(2 * FURTHER.abs().sum().item())


def test_a_teacher_loss_is_tried_on_the_first_batch_without_training_its_own_weights() -> None:
    site = Site(model(1), {"a": model(3)}, strategies=[loss := Recording()])
    assert site.loss(*site.draw(8)) == 0
    assert len(loss.batches) == 1 and loss.scale.grad is None and site.student.weight.grad is None


def test_a_teacher_loss_applies_to_further_inputs_and_written_text_without_targets() -> None:
    site_with(loss := Recording(), further := Further(teachers=["a"]), weight=0.0).train(12)
    assert further.term.item() == pytest.approx(2 * FURTHER.abs().sum().item())
    assert loss.batches[-1].inputs is FURTHER and loss.batches[-1].targets is None

    codistiller = student_of(net := bigrams(), strategies=[loss := Recording()])
    codistiller.loss(net(OWN_BT), OWN_BT, OWN_BT)
    assert loss.batches[-1].targets is None and (loss.batches[-1].inputs[:, 1:] >= 4).any()
