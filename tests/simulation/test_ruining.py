"""What the fault `corrupt` publishes at a real node."""

from types import SimpleNamespace

import pytest
import torch
from torch import nn

from p2pcodistill.core.checkpoint.codec.decoder import decode_frame
from p2pcodistill.core.checkpoint.codec.encoder import FrameEncoder
from p2pcodistill.core.checkpoint.position import RunPosition
from p2pcodistill.core.checkpoint.snapshot import take_snapshot
from p2pcodistill.core.config.codistillation import FramesConfig
from p2pcodistill.simulation.processes.hostile_node import checkpoint_to_ruin, ruin


@pytest.mark.parametrize("has_keyframe", [True, False])
def test_a_site_ruins_a_checkpoint_of_its_model_even_without_any_keyframe(tmp_path, has_keyframe):
    model, encoder, frames = (
        nn.Sequential(nn.Linear(64, 64), nn.BatchNorm1d(64)),
        FrameEncoder(FramesConfig()),
        [],
    )
    for step in (1, 2):
        model[0].weight.data += 0.001
        with (path := tmp_path / f"{step}.frame").open("wb") as file:
            frame = encoder.encode(RunPosition(step / 9, 0.1, False).add_to(take_snapshot(model, step)), file)
        frames.append(
            SimpleNamespace(path=path, signed=SimpleNamespace(base=frame.base_step, manifest=frame))
        )
    held = frames[not has_keyframe :]
    store = SimpleNamespace(frames=lambda _: held, chain=lambda _: held * has_keyframe, origins=())
    data, _, schema_hash = ruin(checkpoint_to_ruin(store, "tokyo"), 3)
    ruined = decode_frame(data, None, max_bytes=1 << 20, schema=take_snapshot(model, 3).schema)
    assert frame.base_step == 1 and schema_hash == frame.schema_hash
    assert not torch.allclose(ruined.tensors["0.weight"].float(), model[0].weight, atol=0.1)
    assert (ruined.tensors["1.running_var"] > 0).all()
