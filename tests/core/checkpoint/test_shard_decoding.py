"""A rank that decodes only its shards holds the same bits there as one that decodes everything."""

from __future__ import annotations

import io
from collections.abc import Iterator
from typing import Any

import pytest
import torch
from torch import nn

from p2pcodistill.core.checkpoint.blocks import num_blocks
from p2pcodistill.core.checkpoint.codec import decoder
from p2pcodistill.core.checkpoint.codec.decoder import can_decode_shard, decode_frame, decode_shards
from p2pcodistill.core.checkpoint.codec.encoder import FrameEncoder
from p2pcodistill.core.checkpoint.codec.entries import SMALL_SIZE
from p2pcodistill.core.checkpoint.codec.quantize import SEGMENT_ELEMENTS
from p2pcodistill.core.checkpoint.snapshot import schema_of, take_snapshot
from p2pcodistill.core.config.codistillation import FramesConfig
from p2pcodistill.errors import ChecksumError, SchemaMismatchError

WIDTH, MAX_BYTES = 515, 1 << 26  # rows end within blocks
ALL = slice(0, WIDTH)


def frames_of(model: nn.Module, **config: Any) -> Iterator[bytes]:
    """A keyframe, a frame with changes that are large enough to flip signs, and one without any."""
    encoder = FrameEncoder(FramesConfig(**config))
    for step, change in enumerate((0.0, 3.0 if config.get("delta") == "lossless" else 0.01, 0.0)):
        with torch.no_grad():
            for weight in model.parameters():
                weight += change * torch.randn_like(weight)
        frame = io.BytesIO()
        encoder.encode(take_snapshot(model, step), frame)
        yield frame.getvalue()


@pytest.mark.parametrize(
    "config",
    [{}, {"delta": "lossless"}, {"delta": "off", "keyframe": "int8"}, {"delta": "4-bit", "keyframe": "fp32"}],
)
def test_shards_are_those_of_the_whole_reference(config: dict[str, str]) -> None:
    torch.manual_seed(0)
    model = nn.Linear(WIDTH, WIDTH)
    assert can_decode_shard(model.weight) and not can_decode_shard(model.bias) and WIDTH**2 < 2 * SMALL_SIZE
    cuts = [(slice(101, 300), ALL), (ALL, slice(258, WIDTH)), (slice(WIDTH, WIDTH), ALL)]
    whole, shards = None, [None] * len(cuts)
    for frame in frames_of(model, **config):
        whole = decode_frame(frame, whole, max_bytes=MAX_BYTES)
        for index, cut in enumerate(cuts):
            own = decode_shards(
                frame, shards[index], {"weight": cut}, max_bytes=MAX_BYTES, schema=schema_of(model)
            )
            shards[index], expected = own, whole.tensors | {"weight": whole.tensors["weight"][cut]}
            assert own.schema == whole.schema and own.checksum == whole.checksum
            torch.testing.assert_close(own.tensors, expected, rtol=0, atol=0)
            assert own.tensors["weight"].untyped_storage().nbytes() == expected["weight"].nbytes


def test_segments_outside_of_a_shard_are_not_decoded(monkeypatch: pytest.MonkeyPatch) -> None:
    torch.manual_seed(0)
    border = SEGMENT_ELEMENTS // WIDTH  # this row lies in both segments
    model, decoded, read = nn.Linear(WIDTH, border + 40, bias=False), [], decoder._read_codes
    key, delta, _ = frames_of(model, delta="ternary")
    whole = decode_frame(delta, decode_frame(key, None, max_bytes=MAX_BYTES), max_bytes=MAX_BYTES)
    monkeypatch.setattr(
        decoder, "_read_codes", lambda *given: (decoded.append(len(given[3].scales)), read(*given))
    )
    sizes = [num_blocks(model.weight.numel() - SEGMENT_ELEMENTS), num_blocks(SEGMENT_ELEMENTS)]
    for first, segments in ((border, sizes), (border + 1, sizes[:1])):
        cut, own = (slice(first, border + 40), ALL), None
        decoded.clear()
        for frame in (key, delta):
            own = decode_shards(frame, own, {"weight": cut}, max_bytes=MAX_BYTES, schema=schema_of(model))
        assert sorted(decoded) == segments and torch.equal(
            own.tensors["weight"], whole.tensors["weight"][cut]
        )


def test_frames_of_another_model_or_base_are_refused() -> None:
    model, cuts = nn.Linear(WIDTH, WIDTH), {"weight": (slice(0, 9), ALL)}
    key, _, last = frames_of(model)
    with pytest.raises(SchemaMismatchError):
        decode_shards(key, None, cuts, max_bytes=MAX_BYTES, schema=schema_of(nn.Linear(WIDTH + 1, WIDTH)))
    base = decode_shards(key, None, cuts, max_bytes=MAX_BYTES, schema=schema_of(model))
    with pytest.raises(ChecksumError):
        decode_shards(last, base, cuts, max_bytes=MAX_BYTES, schema=schema_of(model))
