"""Sites are told apart by what their adapters compute, and not by the precision of their base."""

from __future__ import annotations

import io
from typing import Any

import pytest
import torch
from torch import nn

from p2pcodistill.core.checkpoint.codec.decoder import decode_frame
from p2pcodistill.core.checkpoint.codec.encoder import FrameEncoder
from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.initial_weights import InitFingerprint
from p2pcodistill.core.checkpoint.snapshot import START
from p2pcodistill.core.config.codistillation import FramesConfig
from p2pcodistill.core.models.part import ModelPart, Published
from p2pcodistill.errors import SchemaMismatchError


def adapted(
    dtype: torch.dtype = torch.float32,
    *,
    noise: float = 0.0,
    published: Published = "trained",
    **settings: Any,
) -> ModelPart:
    import peft

    torch.manual_seed(0)
    base = nn.Sequential(nn.Linear(64, 64))
    base[0].weight.data[0, :2] = torch.tensor([-1e-12, 1e-12])  # too small for float16
    base[0].weight.data += noise * torch.randn(64, 64)
    config = peft.LoraConfig(**{"r": 4, "lora_alpha": 8, "target_modules": ["0"]} | settings)
    return ModelPart.of(peft.get_peft_model(base.to(dtype), config), published)


def send(sender: ModelPart, receiver: ModelPart, *, is_old: bool = False) -> Reference:
    """Earlier releases have no note."""
    snapshot = sender.take_snapshot(1)
    start, frame = InitFingerprint(snapshot), io.BytesIO()
    FrameEncoder(FramesConfig()).encode(snapshot if is_old else start.limit_error(snapshot), frame)
    return decode_frame(frame.getvalue(), None, max_bytes=1 << 20, schema=receiver.schema())


@pytest.mark.parametrize("published", ["trained", "all"])
@pytest.mark.parametrize("other", [{"lora_alpha": 32}, {"use_rslora": True}, {"alpha_pattern": {"0": 1}}])
def test_adapters_with_another_scaling_are_refused(other: dict[str, Any], published: Published) -> None:
    with pytest.raises(SchemaMismatchError, match="lora_alpha"):
        send(adapted(published=published, **other), adapted(published=published))


@pytest.mark.parametrize("other", [{"lora_dropout": 0.3}, {"lora_alpha": 4, "use_rslora": True}])
def test_settings_that_leave_the_function_as_it_is_may_differ(other: dict[str, Any]) -> None:
    assert send(adapted(**other), adapted()).step == 1


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_base_in_float16_is_the_same_base(dtype: torch.dtype) -> None:
    half, other = adapted(torch.float16), adapted(dtype)
    assert half.digest != other.digest
    assert send(half, other).step == send(other, half).step == 1


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16])
def test_a_base_that_was_trained_a_little_further_is_another(dtype: torch.dtype) -> None:
    with pytest.raises(SchemaMismatchError, match="same pretrained model"):
        send(adapted(dtype, noise=1e-3), adapted())


def test_a_site_without_a_tag_is_judged_by_its_digest() -> None:
    assert send(adapted(), adapted(), is_old=True).step == 1
    with pytest.raises(SchemaMismatchError, match="same pretrained model"):
        send(adapted(noise=1e-3), adapted(), is_old=True)


@pytest.mark.parametrize(
    ("dtype", "digest"),
    [
        (torch.float32, "31e69264be7d4c076a1f1f5ce17eac3a"),
        (torch.float16, "ca568893c3ffa281e52a4edf49c4915b"),
    ],
)
def test_the_digest_and_the_start_stay_those_of_stored_frames(dtype: torch.dtype, digest: str) -> None:
    base = nn.Linear(4, 4).requires_grad_(False)
    base.weight.copy_(torch.arange(16.0).view(4, 4) / 7 + 1.0039)
    base.bias.fill_(1 + 2**-8 + 2**-14)
    part = ModelPart.of(nn.Sequential(base.to(dtype), nn.Linear(4, 4)), "trained")
    assert part.digest == digest, "as 69f0b65 computes it"
    start, told = InitFingerprint(part.read()), send(part, part).tensors[START]
    assert start.is_same(told) and not torch.equal(told, start.describe())
