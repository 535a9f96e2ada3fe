"""Fine-tuned weights hardly move, and frames have to carry that little."""

import io
from dataclasses import replace

import pytest
import torch
from torch import nn

from p2pcodistill.core.checkpoint.codec.decoder import decode_frame
from p2pcodistill.core.checkpoint.codec.encoder import FrameEncoder
from p2pcodistill.core.checkpoint.initial_weights import InitFingerprint
from p2pcodistill.core.checkpoint.snapshot import DRAFT_ROUNDING, take_snapshot
from p2pcodistill.core.config.codistillation import FramesConfig
from p2pcodistill.errors import NonFiniteError


@pytest.mark.parametrize("drift", [0.002, 0.02])
def test_receivers_hold_95_percent_of_the_change_since_the_start(drift: float) -> None:
    torch.manual_seed(0)
    model = nn.Linear(256, 256, bias=False).requires_grad_(False)
    first = model.weight.clone()
    start, encoder, held = InitFingerprint(take_snapshot(model, 0)), FrameEncoder(FramesConfig()), None
    for step in range(1, 12):
        model.weight += drift * first.std() * torch.randn_like(first)
        frame = io.BytesIO()
        encoded = encoder.encode(start.mark(take_snapshot(model, step)), frame)
        held = decode_frame(frame.getvalue(), held, max_bytes=1 << 20)
        missing = (held.tensors["weight"].float() - model.weight).norm() / (model.weight - first).norm()
        assert missing <= 0.05, f"at step {step}"
    assert encoded.base_step is not None, "these were delta frames"


def _warming_up(config: FramesConfig, *, is_draft: bool, large: float = 0.0) -> list[tuple[int, float]]:
    """The bytes of each frame, and the error of the receivers, relative to the weights."""
    torch.manual_seed(0)
    model = nn.Linear(256, 256, bias=False).requires_grad_(False)
    start, encoder, held, found = InitFingerprint(take_snapshot(model, 0)), FrameEncoder(config), None, []
    for step in range(1, 5):
        model.weight += 1e-6 * torch.randn_like(model.weight)
        model.weight[0, 1] += large
        frame, snapshot = io.BytesIO(), start.mark(take_snapshot(model, step))
        encoded = encoder.encode(replace(snapshot, is_draft=is_draft and step == 1), frame)
        held = decode_frame(frame.getvalue(), held, max_bytes=1 << 20)
        missing = (held.tensors["weight"] - model.weight).norm() / model.weight.norm()
        found.append((encoded.num_bytes, float(missing)))
    return found


def test_a_draft_has_half_the_bytes_and_later_frames_make_up_for_that() -> None:
    drafted, plain = (_warming_up(FramesConfig(), is_draft=is_draft) for is_draft in (True, False))
    assert drafted[0][0] < 0.55 * plain[0][0] and plain[0][1] == 0 < drafted[0][1] < DRAFT_ROUNDING
    assert drafted[-1][1] < 1.2 * plain[-1][1] < DRAFT_ROUNDING / 100


@pytest.mark.parametrize(("keyframe", "large"), [("fp32", 0.0), ("fp16", 1e5)])
def test_a_draft_is_exact_if_the_file_or_its_range_needs_fp32(keyframe: str, large: float) -> None:
    assert _warming_up(FramesConfig(keyframe=keyframe), is_draft=True, large=large)[0][1] == 0


def test_a_draft_that_is_not_finite_does_not_travel() -> None:
    with pytest.raises(NonFiniteError, match="weight"):
        _warming_up(FramesConfig(), is_draft=True, large=torch.nan)
