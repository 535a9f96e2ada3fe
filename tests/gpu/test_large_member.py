"""A member of a global model that works beside training, on the pretended GPU."""

import pytest
import torch
from gpu import test_strategies
from gpu.hardware import Machine
from gpu.sites import Sites
from torch import nn

from benchmarks.sites.as_if_large import as_if_large
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.federated.global_model.aggregation_weights import importance_of
from p2pcodistill.federated.global_model.contribution import FlatLayout
from p2pcodistill.federated.global_model.training.weights import FlatWeights


@pytest.mark.parametrize("second_device", ["cuda:0", "cuda:1"])
def test_it_trains_saves_and_ends_without_reading_unfinished_copies(
    second_device: str, sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    with as_if_large(1, piece=50):
        test_strategies.train(sites, test_strategies.WAYS["a global model"], monkeypatch, second_device)


def test_importance_is_read_without_waiting_for_the_steps_that_fused_adam_counts_on_the_gpu(
    gpu: Machine,
) -> None:
    part = ModelPart.of(nn.Linear(3, 1, bias=False).to("cuda"))
    optimizer = torch.optim.Adam(part.module.parameters(), betas=(0.9, 0.99))
    optimizer.state[part.module.weight] = {
        "step": torch.tensor(2.0, device="cuda"),
        "exp_avg_sq": (1 - 0.99**2) * torch.tensor([[1.0, 16.0, 1 / 64]], device="cuda"),
    }
    weights = FlatWeights(part, FlatLayout(part.read()))
    exponents_N = weights.new_vector(3, torch.int8)
    gpu.waits.clear()
    weights.read_exponents(optimizer, exponents_N)
    assert not gpu.waits
    weights.wait()
    assert importance_of(exponents_N).tolist() == [0, 2, -3]
