"""Between a model and the flat vector."""

import torch

from p2pcodistill.strategies.global_model.contribution import Layout
from p2pcodistill.strategies.global_model.weights import Weights
from p2pcodistill.teachers.part import ModelPart


def test_what_arrives_is_added_to_a_model_that_has_been_moved() -> None:
    part = ModelPart.of(torch.nn.Linear(2, 3))
    weights, ones_N = Weights(part, Layout(part.read())), torch.ones(9)
    weights.write(ones_N)
    weights.add(ones_N)
    part.module.double()
    weights.add(ones_N)
    assert weights.read()[0].tolist() == [3.0] * 9
