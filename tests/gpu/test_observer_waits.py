"""The observer of updates makes no step wait for the device, and still answers as it does on the host."""

from __future__ import annotations

import pytest
import torch
from gpu.hardware import Machine
from torch import nn

from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.observer.observer import UpdateObserver


@pytest.mark.parametrize("kind", ["hand", "optimizer", "fused"])
def test_a_rollback_and_skipped_steps_are_found_without_a_wait(gpu: Machine, kind: str) -> None:
    torch.manual_seed(0)
    model, inputs = nn.Linear(8, 8).to("cuda"), torch.randn(110, 4, 8).to("cuda")
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, fused=kind == "fused")
    flags = (torch.arange(110) >= 98).float().to("cuda")
    observer = UpdateObserver(ModelPart(model), observes=True, detects_rollbacks=True, min_updates=4)
    gpu.waits.clear()
    for step in range(110):
        model.zero_grad()
        model(inputs[step]).square().mean().backward()
        if kind == "fused":
            optimizer.found_inf = flags[step]  # as a GradScaler does
            optimizer.step()
        elif step < 98 and kind == "optimizer":
            optimizer.step()
        elif step < 98:
            model.weight.data -= 0.1 * model.weight.grad
        observer.after_step()
        if step == 3:
            earlier = model.weight.detach().clone()
        if step == 10:
            with observer.writing():
                model.weight.data += 0.1
        if step == 75:
            model.weight.data.copy_(earlier)
    assert observer.rollbacks(waits=False) == ["weight"] and not observer.has_too_few_updates(30)
    assert not gpu.waits
    assert [observer.has_too_few_updates(num_steps) for num_steps in (12, 13, 15, 16)] == [
        False,
        True,
        True,
        False,
    ]


def test_steps_on_zeroed_gradients_do_not_count_and_do_not_wait(gpu: Machine) -> None:
    model, inputs = nn.Linear(8, 8).to("cuda"), torch.randn(4, 8).to("cuda")
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    observer = UpdateObserver(ModelPart(model), observes=True, min_updates=4)
    gpu.waits.clear()
    for step in range(8):
        model.zero_grad(set_to_none=False)
        if step % 4 == 0:
            model(inputs).square().mean().backward()
        optimizer.step()
        observer.after_step()
    assert not gpu.waits and observer.num_updates(8) == 2
