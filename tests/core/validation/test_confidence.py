"""A student whose logits validate better if they are sharper only gets a small weight, however good its teacher is."""

from typing import Any

import pytest
from core.validation.test_fit import Site, model
from core.validation.test_own_validation import HELD, LOSSES, WithLoss, taught
from torch import Tensor, nn

from p2pcodistill.core.validation.teacher_weights import MAX_UNDERCONFIDENT_WEIGHT, MAX_WEIGHT

STUDENTS = pytest.mark.parametrize(
    ("skill", "bias", "weight"), [(1, 0, MAX_UNDERCONFIDENT_WEIGHT), (4, 5, MAX_WEIGHT)]
)


@STUDENTS
@pytest.mark.parametrize("kind", ["classes", "multi-label"])
def test_by_a_function_and_by_batches(kind: Any, skill: float, bias: float, weight: float) -> None:
    assert taught(LOSSES[kind], model(skill, bias), {"a": model(3)}, kind=kind).weights == {"a": weight}
    assert Site(model(skill, bias), {"a": model(3)}, kind).train().weights == {"a": weight}


def test_a_model_that_computes_its_own_loss() -> None:
    labels = model(3)(HELD).detach().softmax(1)
    site = taught(lambda net: net(HELD, labels)[1], WithLoss(1), {"a": WithLoss(3)})
    assert site.weights == {"a": MAX_UNDERCONFIDENT_WEIGHT}


def test_numbers_have_no_confidence() -> None:
    assert taught(LOSSES["numbers"], model(1), {"a": model(3)}, kind="numbers").weights == {"a": MAX_WEIGHT}


@pytest.mark.parametrize(("skill", "weight"), [(0.97, 0.0), (1.03, MAX_UNDERCONFIDENT_WEIGHT)])
def test_under_a_dice_loss_the_slightest_lead_earns_no_high_weight(skill: float, weight: float) -> None:
    def dice_loss(net: nn.Module) -> Tensor:
        found, right = net(HELD).sigmoid(), HELD > 0
        return 1 - 2 * (found * right).sum() / (found + right).sum()

    assert taught(dice_loss, model(1), {"a": model(skill)}, kind="multi-label").weights == {"a": weight}
