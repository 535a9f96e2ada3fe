"""The search for master weights makes no step wait for the device, until it has found an erased write."""

from __future__ import annotations

import gc

import pytest
import torch
from gpu.hardware import Machine

from p2pcodistill.core.codistill.erased_writes import ErasedWrites


@pytest.mark.parametrize("has_master", [False, True])
def test_only_an_erased_write_makes_the_host_wait(
    gpu: Machine, has_master: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    torch.manual_seed(0)
    weight, moves = torch.randn(40, 40).to("cuda").requires_grad_(), torch.randn(20, 40, 40).to("cuda")
    updated, writes = weight.detach().clone() if has_master else weight.detach(), ErasedWrites({"w": weight})
    monkeypatch.setattr(
        gc, "get_objects", lambda: [weight, moves, updated]
    )  # not those of earlier pretended GPUs
    gpu.waits.clear()
    for step in range(len(moves)):
        assert not gpu.waits
        updated.add_(moves[step], alpha=0.01)
        if has_master:
            weight.detach().copy_(updated)
        if found := writes.after_update():
            break
        if step % 5 == 4:
            weight.detach().add_(moves[0], alpha=0.1)
        writes.before_update()
    assert found == ("w" if has_master else None)
