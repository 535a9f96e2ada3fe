"""Learning from shared examples does not make a step wait for the device."""

from __future__ import annotations

import pytest
import torch
from gpu.hardware import Machine
from torch import nn

from benchmarks.board import MemoryBoard
from p2pcodistill import CodistillationConfig, Codistiller, Shared
from p2pcodistill.core.strategies.shared_examples import SharedPredictions


@pytest.mark.parametrize("where", ["cpu", "cuda"])
def test_the_loss_waits_for_nothing_wherever_the_examples_are(gpu: Machine, where: str) -> None:
    torch.manual_seed(0)
    shared, board = Shared(torch.randn(40, 3).to(where)), MemoryBoard()
    model = nn.Linear(3, 4).to("cuda")
    config = CodistillationConfig(burn_in_steps=0, exchange_interval_steps=5)
    sites = [
        Codistiller(
            model,
            config,
            exchange=board.exchange(name, [other]),
            teachers=[{other: 1.0}],
            clock=lambda: 0.0,
            shared=SharedPredictions(model, shared),
        )
        for name, other in ("ab", "ba")
    ]
    inputs = torch.randn(8, 3).to("cuda")
    for _ in range(8):
        for site in sites:
            site.loss(model(inputs), inputs)
            site.step()
    gpu.waits.clear()
    sites[0].loss(model(inputs), inputs).backward()
    assert gpu.waits == [] and sites[0].last_distillation_loss is not None
