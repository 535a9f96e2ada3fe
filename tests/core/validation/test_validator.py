"""The judge gives the validation loss of the student's present weights, wherever the validation comes from."""

from __future__ import annotations

import math

import pytest
import torch
from core.validation.test_fit import Site, model
from torch.nn import functional

from p2pcodistill.core.strategies.base import Strategy
from p2pcodistill.core.telemetry.training_events import WorkerWarned

ROWS = torch.randn(100, 4, generator=torch.Generator().manual_seed(1))
LABELS = (3 * ROWS).softmax(1).multinomial(1, generator=torch.Generator().manual_seed(1))[:, 0]
BATCHES = [*zip(ROWS.split(32), LABELS.split(32), strict=True)]
WAYS = ["script", "trainer", "drawn", "shown"]


def validate(net):
    return functional.cross_entropy(net(ROWS), LABELS)


def served(way, student, teachers, **options):
    site = Site(student, teachers, validate=validate if way == "script" else None, **options)
    judge = site.codistiller.context.validator
    assert judge.is_available == (way == "script")
    if way == "trainer":
        judge.serve(validate=validate, advice="")
    elif way == "drawn":
        judge.serve(draw=lambda _: BATCHES, advice="")
    elif way == "shown":
        with torch.inference_mode():
            for batch in BATCHES:
                site.loss(*batch)
    return site.train(5, validates=False), judge


@pytest.mark.parametrize("way", WAYS)
def test_it_judges_whatever_weights_the_student_has(way):
    site, judge = served(way, model(1), {"a": model(3)}, weight=1.0, strategies=[Strategy()])
    with judge.asking("mean"):
        for skill in (1, math.nan, 3):
            site.student.load_state_dict(model(skill).state_dict())
            assert judge.loss() == pytest.approx(validate(model(skill)).item(), nan_ok=True)
    assert judge.is_available and site.student.training and not site.all(WorkerWarned)


def test_a_trainers_failure_is_told_and_leaves_no_judge():
    site = Site(model(1), {"a": model(3)}, weight=1.0)
    judge = site.codistiller.context.validator
    judge.serve(validate=lambda _: 1 / 0, advice="mend it")
    with judge.asking("mean"):
        assert math.isnan(judge.loss()) and not judge.is_available
    assert "ZeroDivisionError" in site.all(WorkerWarned)[0].why


@pytest.mark.parametrize(("bias", "teaches"), [(-1, True), (-2, True), (-4, True), (3, False)])
def test_the_same_rows_give_the_same_weight_in_every_way(bias, teaches):
    (weight,) = {served(way, model(3, bias=2), {"a": model(3, bias)})[0].weights["a"] for way in WAYS}
    assert (weight > 0) == teaches
