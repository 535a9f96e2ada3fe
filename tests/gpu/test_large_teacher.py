"""A teacher in fragments on the pretended GPU."""

from pathlib import Path

import pytest
import torch
from helpers.echo import EchoExchange, take_echo
from torch import nn

from benchmarks.sites.as_if_large import in_fragments
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig, FramesConfig


@pytest.mark.each_value_once
@pytest.mark.parametrize("on_device", [False, True], ids=["host", "device"])
@pytest.mark.parametrize("max_weights", [2000, 5000], ids=["large", "only-in-float32"])
def test_the_teacher_has_the_published_weights_wherever_they_are_encoded(
    gpu, tmp_path: Path, on_device: bool, max_weights: int
) -> None:
    model = nn.Sequential(*(nn.Linear(40, 40) for _ in range(3))).to("cuda:1")
    exchange = EchoExchange(tmp_path, frames=FramesConfig(delta="lossless", keyframe="fp32"))
    config = CodistillationConfig(burn_in_steps=0, exchange_interval_steps=1)
    with in_fragments(max_weights):
        codistiller = Codistiller(
            model, config, exchange=exchange, teachers=[{"echo": 1.0}], snapshots_on_device=on_device
        )
        for _ in range(2):
            model[1].weight.data += 0.01
            codistiller.step()
            take_echo(codistiller, exchange)
        codistiller.close()
    pairs = zip(codistiller.teacher_models["echo"].parameters(), model.parameters(), strict=True)
    assert len(exchange.chain) > 4 and all(torch.equal(theirs, own) for theirs, own in pairs)
