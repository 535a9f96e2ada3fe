"""Averaging takes one more copy of the trained weights on the device, as the manual says, also for the last mean."""

from __future__ import annotations

import torch
from gpu.hardware import Machine
from torch import nn

from p2pcodistill import CodistillationConfig, Codistiller
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import WeightsAveraged
from p2pcodistill.simulation.board import MemoryBoard


def test_student_teacher_and_one_copy_are_all_that_is_on_the_device(gpu: Machine) -> None:
    def layers() -> nn.Module:
        torch.manual_seed(0)
        return nn.Sequential(*(nn.Linear(64, 64) for _ in range(10)))

    config = CodistillationConfig(burn_in_steps=0, exchange_interval_steps=4, averaging_share=0.5, weight=0.0)
    board, events, model = MemoryBoard(), list[Event](), layers().to("cuda")
    num_bytes = sum(weight.nbytes for weight in model.parameters())
    peer = Codistiller(layers(), config, exchange=board.exchange("b", []), teachers=[])
    exchange = board.exchange("a", ["b"], on_event=events.append)
    site = Codistiller(model, config, exchange=exchange, teachers=[{"b": 1.0}])
    inputs = torch.zeros(1, 64).to("cuda")
    for step in range(1, 9):
        site.loss(model(inputs), inputs)
        peer.step(is_last=step == 8)
        site.step(is_last=step == 8)
    losses = iter([3.0, 2.0, 1.0])
    while (has_changed := site.try_final_mean(lambda: next(losses))) is None:
        pass
    assert has_changed and any(isinstance(event, WeightsAveraged) for event in events)
    assert 3 * num_bytes <= gpu.peak_bytes["cuda:0"] < 3.5 * num_bytes
