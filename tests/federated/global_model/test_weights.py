"""Between a model and the flat vector."""

from unittest import mock

import pytest
import torch
from torch import nn

from p2pcodistill.core.models.part import ModelPart, Published
from p2pcodistill.federated.global_model.contribution import FlatLayout
from p2pcodistill.federated.global_model.training.weights import FlatWeights


def half_frozen(published: Published) -> ModelPart:
    return ModelPart.of(nn.Sequential(nn.Linear(2, 3), nn.Linear(3, 1).requires_grad_(False)), published)


@pytest.mark.parametrize(("published", "num_weights"), [("all", 13), ("trained", 9)])
def test_what_arrives_is_added_to_a_model_that_has_been_moved(published: Published, num_weights: int) -> None:
    part = half_frozen(published)
    layout = FlatLayout(part.read())
    weights, ones, found_N = (
        FlatWeights(part, layout),
        layout.split(torch.ones(num_weights)),
        torch.empty(num_weights),
    )
    weights.write(ones.items())
    weights.subtract(torch.ones(layout.num_weights))
    part.module.double()
    weights.subtract(torch.ones(layout.num_weights))
    weights.read(found_N)
    assert found_N.tolist() == [-1.0] * num_weights


def test_writing_searches_the_modules_once_and_subtracting_not_at_all() -> None:
    part = half_frozen("trained")
    layout = FlatLayout(part.read())
    weights, ones = FlatWeights(part, layout), layout.split(torch.ones(9))
    with mock.patch.object(part.module, "named_modules", wraps=part.module.named_modules) as search:
        weights.write(ones.items())
        weights.subtract(torch.ones(layout.num_weights))
    assert search.call_count == 1
