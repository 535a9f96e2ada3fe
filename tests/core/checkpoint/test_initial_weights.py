"""Fine-tuned weights hardly move, and frames have to carry that little."""

import io

import pytest
import torch
from torch import nn

from p2pcodistill.assembly.config import FramesConfig
from p2pcodistill.core.checkpoint.codec.decoder import decode_frame
from p2pcodistill.core.checkpoint.codec.encoder import FrameEncoder
from p2pcodistill.core.checkpoint.initial_weights import Start
from p2pcodistill.core.checkpoint.snapshot import take_snapshot


@pytest.mark.parametrize("drift", [0.002, 0.02])
def test_receivers_hold_95_percent_of_the_change_since_the_start(drift: float) -> None:
    torch.manual_seed(0)
    model = nn.Linear(256, 256, bias=False).requires_grad_(False)
    first = model.weight.clone()
    start, encoder, held = Start(take_snapshot(model, 0)), FrameEncoder(FramesConfig()), None
    for step in range(1, 12):
        model.weight += drift * first.std() * torch.randn_like(first)
        frame = io.BytesIO()
        encoded = encoder.encode(start.mark(take_snapshot(model, step)), frame)
        held = decode_frame(frame.getvalue(), held, max_bytes=1 << 20)
        missing = (held.tensors["weight"].float() - model.weight).norm() / (model.weight - first).norm()
        assert missing <= 0.05, f"at step {step}"
    assert encoded.base_step is not None, "these were delta frames"
