"""Between a model and the flat vector."""

from unittest import mock

import pytest
import torch
from torch import nn

from p2pcodistill.strategies.global_model.contribution import Layout
from p2pcodistill.strategies.global_model.weights import Weights
from p2pcodistill.teachers.part import ModelPart, Published


def half_frozen(published: Published) -> ModelPart:
    return ModelPart.of(nn.Sequential(nn.Linear(2, 3), nn.Linear(3, 1).requires_grad_(False)), published)


@pytest.mark.parametrize(("published", "num_weights"), [("all", 13), ("trained", 9)])
def test_what_arrives_is_added_to_a_model_that_has_been_moved(published: Published, num_weights: int) -> None:
    part = half_frozen(published)
    weights, ones_N = Weights(part, Layout(part.read())), torch.ones(num_weights)
    weights.write(ones_N)
    weights.add(ones_N)
    part.module.double()
    weights.add(ones_N)
    assert weights.read()[0].tolist() == [3.0] * num_weights


def test_writing_searches_the_modules_once_and_adding_not_at_all() -> None:
    part = half_frozen("trained")
    weights = Weights(part, Layout(part.read()))
    with mock.patch.object(part.module, "named_modules", wraps=part.module.named_modules) as search:
        weights.write(torch.ones(9))
        weights.add(torch.ones(9))
    assert search.call_count == 1
