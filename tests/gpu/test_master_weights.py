"""The search for master weights makes no step wait for the device."""

from __future__ import annotations

import pytest
import torch
from gpu.hardware import Machine

from p2pcodistill.core.checks.erased_writes import ErasedWritesCheck


@pytest.mark.parametrize("has_master", [False, True])
def test_an_erased_write_is_found_without_a_wait(gpu: Machine, has_master: bool) -> None:
    torch.manual_seed(0)
    weight, moves = torch.randn(40, 40).to("cuda").requires_grad_(), torch.randn(20, 40, 40).to("cuda")
    found: list[str] = []
    updated = weight.detach().clone() if has_master else weight.detach()
    writes = ErasedWritesCheck(lambda: {"w": weight}, found.append)
    gpu.waits.clear()
    for step in range(len(moves)):
        updated.add_(moves[step], alpha=0.01)
        if has_master:
            weight.detach().copy_(updated)
        writes.after_update(step)
        if step % 5 == 4:
            weight.detach().add_(moves[0], alpha=0.1)
        writes.before_update()
    assert not gpu.waits
    assert ["'w'" in warning for warning in found] == [True] * has_master
