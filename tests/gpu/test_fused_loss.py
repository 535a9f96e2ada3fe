"""Distillation beside a fused loss, on the pretended GPU."""

import torch
from gpu.hardware import Machine
from torch import nn

from benchmarks.board import MemoryBoard
from p2pcodistill import HeadLogits
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.config.codistillation import CodistillationConfig


def test_no_chunk_makes_the_host_wait(gpu: Machine) -> None:
    model = nn.Sequential(nn.Embedding(9, 4), nn.Linear(4, 1 << 14)).to("cuda")
    tokens = torch.arange(9, device="cuda").view(1, -1)

    def forward(model: nn.Sequential, tokens: torch.Tensor, state: None) -> tuple[HeadLogits, None]:
        return HeadLogits(model[0](tokens), model[1].weight, model[1].bias), None

    codistiller = Codistiller(
        model,
        CodistillationConfig(burn_in_steps=0),
        exchange=MemoryBoard().exchange("berlin", ["tokyo"]),
        teachers=[{"tokyo": 1.0}],
        forward=forward,
    )
    codistiller.context.teachers.teachers["tokyo"].version = Version(0, 1)
    for _ in range(2):  # the first batch is checked
        gpu.waits.clear()
        codistiller.loss(forward(model, tokens, None)[0], tokens, tokens, mask=tokens > 2).backward()
    assert not gpu.waits and codistiller.last_distillation_loss.is_cuda and model[1].weight.grad.is_cuda
