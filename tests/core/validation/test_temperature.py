"""A teacher has to add something to the student at its best temperature, and few rows only give it a small weight."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from core.validation.test_fit import Site, model
from core.validation.test_own_validation import HELD, LABELS, LOSSES, WithLoss, taught
from helpers.ranks import fork_ranks, run_ranks
from torch import Tensor, nn
from torch.nn import functional

from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.losses.head_logits import HeadLogits
from p2pcodistill.core.losses.outputs import OutputSpec
from p2pcodistill.core.models.batch import Batch
from p2pcodistill.core.validation.predictions import CachedPredictions
from p2pcodistill.core.validation.teacher_weights import MAX_WEIGHT
from p2pcodistill.core.validation.temperature import SHARP, SOFT

WORSE_THAN_GUESSING = -0.3


def by_hand(net: nn.Module) -> Tensor:
    return -(LABELS * net(HELD).log_softmax(1)).sum(1).mean()


@pytest.mark.parametrize("skill", [6, 15, 40])
@pytest.mark.parametrize(
    ("kind", "way"),
    [
        *((kind, way) for kind in ("classes", "multi-label") for way in ("function", "batches")),
        ("classes", "by hand"),
        ("classes", "criterion"),
    ],
)
def test_a_teacher_that_only_softens_gets_nothing(kind: str, way: str, skill: float) -> None:
    def weight(student: nn.Module, teacher: nn.Module) -> float:
        if way in ("function", "by hand"):
            validate = by_hand if way == "by hand" else LOSSES[kind]
            return taught(validate, student, {"a": teacher}, kind=kind).weights["a"]
        criterion = nn.CrossEntropyLoss(torch.tensor([1.0, 2, 1, 2])) if way == "criterion" else None
        return Site(student, {"a": teacher}, kind, criterion=criterion).train(12).weights["a"]

    assert weight(model(skill), model(WORSE_THAN_GUESSING)) == 0
    assert weight(model(skill, bias=2 * skill), model(3)) == MAX_WEIGHT, "it knows what the student does not"


def test_a_model_that_computes_its_own_loss_is_tempered_there() -> None:
    site = taught(lambda net: net(HELD, LABELS)[1], WithLoss(15), {"a": WithLoss(WORSE_THAN_GUESSING)})
    assert site.weights == {"a": 0.0}


def test_the_temperature_takes_no_further_call_and_the_curve_has_the_student_as_it_is() -> None:
    def calls_for(skill: float) -> int:
        calls: list[None] = []
        site = taught(lambda net: calls.append(None) or LOSSES["classes"](net), model(skill), {"a": model(0)})
        own_loss = LOSSES["classes"](model(skill)).item()
        assert site.codistiller.context.validator.known_loss[1] == pytest.approx(own_loss)
        return len(calls)

    assert calls_for(40) == calls_for(3)


@pytest.mark.parametrize("form", ["head", "maps", "shifted"])
def test_batches_give_the_loss_of_a_mixture_at_each_temperature(form: str) -> None:
    torch.manual_seed(0)
    own, theirs = (
        HeadLogits(torch.randn(60, 2), 4 * torch.randn(5, 2), transform=torch.neg) for _ in range(2)
    )
    labels = (-own.project() / 3).softmax(1).multinomial(1)[:, 0].masked_fill(torch.rand(60) < 0.2, -100)
    shift = torch.randn(5) / 10 if form == "shifted" else None
    predictions = CachedPredictions(OutputSpec("classes", 1 if form == "maps" else -1), None, Ranks(), shift)
    if form == "maps":
        first, second = (-each.project().view(6, 10, 5).mT for each in (own, theirs))
        predictions.add(Batch(first, None, labels.view(6, 10), None), {"a": second})
    else:
        predictions.add(Batch(own, None, labels, None), {"a": theirs})

    def expected(odds: float, temperature: float) -> float:
        student, teacher = (
            (-each.project() / divisor + (0 if shift is None else shift)).softmax(1)
            for each, divisor in ((own, temperature), (theirs, 1))
        )
        return functional.cross_entropy((student + odds * teacher).log(), labels).item()

    for temperature in (SHARP, 1.0, *SOFT):
        assert predictions.loss({"a": 2.0}, temperature) == pytest.approx(expected(2, temperature), rel=1e-4)
    assert predictions.temperatures() == [min(SOFT, key=lambda each: expected(0, each))]


@pytest.mark.parametrize(
    ("kind", "num_rows", "weight"),
    [
        ("classes", 30, 0.25),
        ("multi-label", 48, 0.25),
        ("numbers", 10, 0.5),
        ("numbers", 88, 1.25),
        ("classes", 128, 2.0),
    ],
)
def test_a_fit_on_few_rows_gives_a_small_weight(kind: str, num_rows: int, weight: float) -> None:
    def validate(net: nn.Module) -> Tensor:
        return sum(functional.mse_loss(net(rows), 3 * rows) for rows in HELD[:num_rows].split(8))

    def validate_classes(net: nn.Module) -> Tensor:
        return functional.cross_entropy(net(HELD[:num_rows]), LABELS[:num_rows])

    function = validate_classes if kind == "classes" else validate
    assert taught(function, model(-3), {"a": model(3)}, kind=kind).weights == {"a": weight}
    site = Site(model(-3), {"a": model(3)}, kind)
    site.draw = lambda _: Site.draw(site, num_rows)
    assert site.train(12).weights == {"a": weight}


def test_each_token_of_a_few_rows_counts() -> None:
    def validate(net: nn.Module) -> Tensor:
        return functional.cross_entropy(net(HELD.view(4, 64, 4)).mT, LABELS.view(4, 64, 4).mT)

    assert taught(validate, model(4, bias=5), {"a": model(3)}).weights == {"a": MAX_WEIGHT}


def test_ranks_share_one_temperature_and_their_rows(tmp_path: Path) -> None:
    run_ranks(__file__, tmp_path)


def rank_main(rank: int, folder: Path) -> None:
    dist.init_process_group("gloo", init_method=f"file://{folder}/ranks", rank=rank, world_size=2)
    rows = HELD.view(2, -1, 4)[rank]

    def weights(student: nn.Module, teacher: nn.Module, validate: Any) -> list[float]:
        """With a function, and with batches. Only rank 0 has events."""
        sites = [
            Site(student, {"a": teacher}, **options).train(15, validates=not options)
            for options in ({"validate": validate}, {})
        ]
        return [site.codistiller._teaching.fit.weights["a"] for site in sites]

    def of_rows(net: nn.Module, num_rows: int = 128) -> Tensor:
        # The labels of rank 0 alone would make the student underconfident.
        labels = (3 * rows).softmax(1) if rank else (30 * rows).softmax(1)
        return functional.cross_entropy(net(rows[:num_rows]), labels[:num_rows])

    assert weights(model(15), model(WORSE_THAN_GUESSING), of_rows) == [0, 0]
    assert weights(model(15), model(WORSE_THAN_GUESSING), lambda net: of_rows(net) if rank else None)[0] == 0
    assert weights(model(9, bias=20), model(4), lambda net: of_rows(net, 64)) == [MAX_WEIGHT] * 2
    dist.destroy_process_group()


if __name__ == "__main__":
    fork_ranks(rank_main)
