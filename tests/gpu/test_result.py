"""The result is written from the device, tested there and loaded into it, without a copy of the model on it."""

from __future__ import annotations

from pathlib import Path

import torch
from gpu.hardware import Machine
from results.test_kept_model import Site
from torch import nn

from p2pcodistill import load_weights


def build() -> nn.Module:
    torch.manual_seed(0)
    layers = [nn.Conv2d(16, 16, 3) for _ in range(8)]
    layers[0].requires_grad_(False)
    return nn.Sequential(*layers, nn.BatchNorm2d(16)).to(memory_format=torch.channels_last).to("cuda")


def test_the_result_is_written_tested_and_loaded(
    gpu: Machine, tmp_path: Path, nothing_borrowed: None
) -> None:
    def ruin(model: nn.Module) -> tuple[dict[str, float], int]:
        model[1].weight.data.zero_()
        return {"size": 1.0}, 1

    site = Site(tmp_path, build(), test=ruin)
    site.model[1].weight.data.mul_(2)
    site.codistiller.step()
    expected = {name: each.cpu() for name, each in site.model.state_dict().items()}
    assert site.finish().codistiller.tested
    assert gpu.peak_bytes["cuda:0"] < 1.9 * sum(each.nbytes for each in expected.values())
    for model in (site.model, load_weights(build(), tmp_path)):
        torch.testing.assert_close({name: each.cpu() for name, each in model.state_dict().items()}, expected)
