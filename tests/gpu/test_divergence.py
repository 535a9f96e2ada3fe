"""The check for weights that are not finite runs at every rank, and must not copy a large weight there."""

from __future__ import annotations

import math
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from gpu.hardware import Machine
from torch import nn

from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.strategies.divergence import has_diverged


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("value", [1e38, math.nan, math.inf, -math.inf])
def test_one_bad_number_is_found_without_a_copy(gpu: Machine, dtype: torch.dtype, value: float) -> None:
    embedding = torch.full((1000, 512), 1e38, dtype=dtype)  # whose sum is not finite
    embedding[617, 3] = value
    model = nn.ParameterList([torch.empty(0, 512), embedding]).to("cuda")  # as FSDP2 may leave a shard empty
    context: Any = SimpleNamespace(model=model, ranks=Ranks())
    gpu.reset_peaks()
    assert has_diverged(context) == (not math.isfinite(value))
    assert gpu.peak_bytes["cuda:0"] < 1.05 * embedding.nbytes


@pytest.mark.parametrize("value", [1.0, math.inf])
def test_a_conjugate_view_is_checked_too(value: float) -> None:
    model = nn.ParameterList([torch.tensor([[1j, complex(0, value)]]).mH])
    assert model[0].is_conj()
    context: Any = SimpleNamespace(model=model, ranks=Ranks())
    assert has_diverged(context) == math.isinf(value)
