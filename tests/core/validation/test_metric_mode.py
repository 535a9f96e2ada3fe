"""A figure that rises as the model learns decides nothing, and gets no verdict. A loss that rises still does."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from core.validation.test_fit import Site, model
from core.validation.test_own_validation import HELD, LABELS, LOSSES, taught
from sklearn.metrics import roc_auc_score
from torch.nn import functional
from torch.utils._python_dispatch import TorchDispatchMode

from p2pcodistill.core.models.copying import same_random_numbers
from p2pcodistill.core.models.noise_probe import injecting_noise
from p2pcodistill.core.strategies.base import Strategy, unmeasured
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.training_events import Evaluated, TeachersWeighed, WorkerWarned
from p2pcodistill.core.validation.trend import falls
from p2pcodistill.report.fairness import is_score, looks_like_score
from p2pcodistill.report.history import SiteHistory

SCORES = {
    "accuracy": ("classes", lambda net: (net(HELD).argmax(1) == HELD.argmax(1)).float().mean()),
    "percent": ("multi-label", lambda net: 100 * (net(HELD) * HELD > 0).float().mean()),
    "area": ("multi-label", lambda net: roc_auc_score(HELD[:, 0] > 0, net(HELD)[:, 0].detach())),
    "r squared": ("numbers", lambda net: 1 - functional.mse_loss(net(HELD), 3 * HELD) / (3 * HELD).var()),
    "likelihood": ("classes", lambda net: -LOSSES["classes"](net)),
}


@pytest.mark.parametrize(("kind", "score"), SCORES.values(), ids=SCORES)
def test_a_score_is_told_once_and_what_it_has_decided_is_dropped(kind: str, score: Any) -> None:
    site = taught(score, kind=kind, clock=lambda: 0.0)
    assert not site.codistiller.context.validator.is_available
    site.train(40, validates=False)
    assert ["higher is better" in event.why for event in site.all(WorkerWarned)] == [True]
    assert site.all(TeachersWeighed)[-1].batches == "training" and site.weights["wrong"] == 0
    site.codistiller.finish()
    assert site.all(Evaluated)[-1].is_loss is False

    site = taught(lambda net: 1 - score(net), kind=kind, clock=lambda: 0.0).train(40, validates=False)
    site.codistiller.finish()
    assert site.all(Evaluated)[-1].is_loss and not site.all(WorkerWarned)


@pytest.mark.parametrize(
    "student", [model(1, bias=30), model(-20), model(-1e6)], ids=["skewed", "wrong", "diverged"]
)
def test_the_loss_of_a_model_that_is_worse_than_its_opposite_still_counts(student: Any) -> None:
    site = taught(LOSSES["classes"], student, clock=lambda: 0.0).train(40, validates=False)
    assert site.codistiller.context.validator.is_available and not site.all(WorkerWarned)


def test_a_perplexity_may_overflow_and_a_certain_loss_is_not_checked_again() -> None:
    losses = []

    def perplexity(net: Any) -> float:
        losses.append(functional.cross_entropy(net(HELD), LABELS).item())
        return 2.718 ** losses[-1]

    site = taught(perplexity, clock=lambda: 0.0).train(40, validates=False)
    site.codistiller.finish()
    assert site.all(Evaluated)[-1].is_loss and sum(loss > 100 for loss in losses) == 1


def test_an_error_rate_that_begins_above_chance_is_trusted_once_the_model_has_learnt() -> None:
    site = taught(lambda net: 1 - SCORES["accuracy"][1](net), model(-1), clock=lambda: 0.0)
    assert not site.codistiller.context.validator.is_available
    site.student.load_state_dict(model(1).state_dict())
    site.train(10, validates=False)
    assert site.codistiller.context.validator.is_available and not site.all(WorkerWarned)


@pytest.mark.parametrize("name", ["r squared", "accuracy"])
@pytest.mark.parametrize("sign", [1, -1])
def test_an_ending_gets_no_score(name: str, sign: int) -> None:
    given = []

    class Ending(Strategy):
        name = "ending"

        def finish(self, evaluate: Any, step: int) -> bool:
            given.append(evaluate)
            return False

    site = Site(model(1), {"a": model(3)}, weight=1.0, strategies=[Ending()]).train(3, validates=False)
    site.codistiller.finish(lambda: sign * float(SCORES[name][1](site.student).detach()))
    assert ({*given} <= {unmeasured}) == (sign > 0) == bool(site.all(WorkerWarned))


@pytest.mark.parametrize(
    ("curve", "expected"),
    [
        ([0.6, 0.8, 0.85], False),
        ([61, 60.5, 80], False),
        ([-3.0, 0.8, 0.6], False),
        ([0.9, 0.5, 0.4], True),
        ([0.6, 0.4, 0.9], True),
        ([2.3, 5.0, 8.0], None),
        ([0.5], None),
        ([float("nan")], None),
    ],
)
def test_a_curve_tells_a_loss_from_a_score(curve: list[float], expected: bool | None) -> None:
    assert falls(curve) is expected


@pytest.mark.parametrize(("curve", "counts"), [([0.6, 0.8, 0.9], False), ([0.6, 0.4, 0.9], True)])
def test_a_logged_score_does_not_reach_the_gate(curve: list[float], counts: bool) -> None:
    site = Site(model(1), {"a": model(3)}, weight=1.0)
    for figure in curve:
        site.codistiller.log(val_loss=figure)
        site.train(10, validates=False)
    assert site.codistiller.context.gate.held_out_loss == (0.9 if counts else None)
    assert ["has risen" in event.why for event in site.all(WorkerWarned)] == [True] * (not counts)


def test_a_logged_loss_that_rises_at_once_counts_if_the_shown_batches_have_it() -> None:
    site = Site(model(3), {"a": model(3)})
    for skill in (9, 8, 7):
        site.student.load_state_dict(model(skill).state_dict())
        with torch.no_grad():
            site.loss(HELD, HELD.argmax(1))
            site.codistiller.log(val_loss=functional.cross_entropy(site.student(HELD), HELD.argmax(1)))
        site.train(5, validates=False)
    assert falls(each.val_loss for each in site.all(Evaluated)) is False
    assert site.all(Evaluated)[-1].is_loss and not site.all(WorkerWarned)


def run(*curve: float, is_loss: bool | None = None) -> SiteHistory:
    return SiteHistory.of(
        to_record(Evaluated(step, each, 0.0, is_loss=is_loss)) for step, each in enumerate(curve)
    )


def test_the_verdict_goes_by_what_the_ranks_know_and_else_by_all_curves() -> None:
    rising, falling = run(0.5, 0.7), run(0.7, 0.5)
    assert is_score([falling, run(0.5, is_loss=False)], looks_like_score([falling] * 4))
    assert not is_score([rising, run(0.5, 0.7, is_loss=True)], looks_like_score([rising] * 4))
    assert is_score([falling, falling], looks_like_score([falling, run(0.5, is_loss=False)]))
    assert is_score([rising, falling], looks_like_score([rising] * 3 + [falling]))
    assert not is_score([rising, rising], looks_like_score([rising] * 2 + [falling] * 4))


def test_batch_norm_does_not_learn_the_noise_of_a_guess() -> None:
    net = torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.BatchNorm1d(3))
    variance = net[1].running_var
    with torch.no_grad(), injecting_noise(net, 1, lambda _: None):
        net(torch.randn(8, 3))
    assert net[1].running_var is variance and variance.tolist() == [1, 1, 1]


@pytest.mark.parametrize(
    "use",
    [
        lambda spread: functional.binary_cross_entropy((spread - spread).sigmoid(), torch.ones_like(spread)),
        lambda spread: torch.bernoulli(spread / (1 + spread)),
        lambda spread: spread.multinomial(1),
        lambda spread: torch.poisson(spread - spread),
        lambda spread: functional.embedding(spread.long(), torch.eye(9)),
        lambda spread: functional.one_hot(spread.long(), 9),
        lambda spread: torch.eye(9).gather(dim=1, index=spread.long()),
        lambda spread: torch.ones(1, 9)[None, :, spread.long()],
        lambda spread: torch.ones(1, 1, 9)[..., spread.long()],
    ],
)
def test_no_noise_reaches_a_kernel_that_would_assert_on_a_gpu(use: Any) -> None:
    class Kernels(TorchDispatchMode):
        def __torch_dispatch__(self, operator: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
            try:
                return operator(*args, **(kwargs or {}))
            except RuntimeError, IndexError:
                pytest.fail(f"{operator} was reached")

    torch.manual_seed(0)
    layer = torch.nn.Linear(1, 8)
    with torch.no_grad(), Kernels(), injecting_noise(layer, 1, lambda _: None):
        use(torch.full((8, 8), 2.0))
        with pytest.raises(ValueError, match="range"):
            use(layer(torch.zeros(8, 1)).exp())


@pytest.mark.parametrize("kind", ["cuda", "mps", "xpu"])
def test_a_validation_leaves_the_generator_of_any_device_as_it_was(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    generator = torch.Generator()
    monkeypatch.setattr(getattr(torch, kind), "get_rng_state", lambda _: generator.get_state())
    monkeypatch.setattr(getattr(torch, kind), "set_rng_state", lambda state, _: generator.set_state(state))
    with same_random_numbers(torch.device(kind)):
        drawn = torch.rand(3, generator=generator)
    assert torch.equal(drawn, torch.rand(3, generator=generator))
