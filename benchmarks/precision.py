"""The mixed precision in which benchmarks train on a GPU."""

from __future__ import annotations

import torch
from torch import Tensor

_FLOAT16_LOSS_SCALE = 256.0


def half_precision(device: torch.device) -> torch.dtype | None:
    """The 16 bits in which a GPU computes natively; a T4 or V100 only emulates bfloat16. None for a CPU."""
    if device.type != "cuda":
        return None
    return torch.bfloat16 if torch.cuda.is_bf16_supported(including_emulation=False) else torch.float16


def autocast(device: torch.device, dtype: torch.dtype | None) -> torch.autocast:
    """Does nothing without a `dtype`."""
    return torch.autocast(device.type, dtype, enabled=dtype is not None)


def scaled(loss: Tensor, dtype: torch.dtype | None) -> Tensor:
    """Small gradients would vanish in float16. Adam's steps do not depend on their scale."""
    return _FLOAT16_LOSS_SCALE * loss if dtype == torch.float16 else loss
