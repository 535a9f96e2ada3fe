"""Averaging takes one more copy of the trained weights on the device, as the manual says, also for the last mean. It
does not make the training thread wait for copies."""

from __future__ import annotations

import itertools
from types import SimpleNamespace

import pytest
import torch
from gpu.hardware import Machine
from torch import nn

from p2pcodistill import CodistillationConfig, Codistiller
from p2pcodistill.core.codistill.progress import Progress
from p2pcodistill.core.config.codistillation import FramesConfig
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.group import capacity
from p2pcodistill.core.models import device_memory
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import WeightsAveraged
from p2pcodistill.errors import ConfigError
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
    losses = itertools.count(100, -1)
    while (has_changed := site.ending.combine(lambda: next(losses), 8)) is None:
        pass
    assert has_changed and any(isinstance(event, WeightsAveraged) for event in events)
    assert 3 * num_bytes <= gpu.peak_bytes["cuda:0"] < 3.5 * num_bytes


@pytest.mark.parametrize(("share", "judges"), [("auto", {"rule", "validation"}), (0.5, {""})])
def test_an_exchange_copies_less_than_a_tenth_of_the_model_while_the_training_thread_waits(
    gpu: Machine, monkeypatch: pytest.MonkeyPatch, share: float | str, judges: set[str]
) -> None:
    def layers() -> nn.Module:
        torch.manual_seed(0)
        return nn.Sequential(*(nn.Linear(256, 256) for _ in range(3)))

    config = CodistillationConfig(
        burn_in_steps=0, exchange_interval_steps=4, averaging_share=share, weight=0.0
    )
    board, events, model = MemoryBoard(), list[Event](), layers().to("cuda")
    others = [layers(), layers()]
    peers = [
        Codistiller(other, config, exchange=board.exchange(name, []), teachers=[])
        for name, other in zip("bc", others, strict=True)
    ]
    exchange = board.exchange("a", ["b", "c"], on_event=events.append)
    monkeypatch.setattr(exchange, "publish", lambda _snapshot: None)  # at a real site, another thread encodes
    site = Codistiller(
        model,
        config,
        exchange=exchange,
        teachers=[{"b": 1.0, "c": 1.0}],
        validate=lambda model: 2 - model[0].bias.mean(),
        progress=Progress(32),
        clock=lambda: 0.0,
    )
    inputs = torch.zeros(1, 256).to("cuda")
    for step in range(1, 33):
        if step == 2:  # the first update takes samples of the start
            assert gpu.num_blocking_bytes > 0
            gpu.num_blocking_bytes = 0
        site.loss(model(inputs), inputs)
        for each, change in zip((model, *others), (0.01, 0.02, 0.02), strict=True):
            each[0].bias.data += change
        for name, peer in zip("bc", peers, strict=True):
            peer.step()
            if held := board.newest.get(name):  # as a real site decodes them
                held.tensors = {key: each.pin_memory() for key, each in held.tensors.items()}
        site.step()
    taken = [event for event in events if isinstance(event, WeightsAveraged)]
    assert len(taken) >= 7 and {each.chosen_by for each in taken} == judges
    assert gpu.num_blocking_bytes / 8 < 0.1 * sum(weight.nbytes for weight in model.parameters())


def test_join_counts_a_copy_on_the_device_and_a_snapshot_for_each_rank_that_shares_none(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    part, asked = ModelPart.of(nn.Linear(1000, 1000, bias=False)), list[float]()
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "8")
    monkeypatch.setattr(capacity, "require_memory", lambda num_bytes, _: asked.append(num_bytes))
    monkeypatch.setattr(device_memory, "spare_bytes", lambda _: 10_000_000)

    def check(share: float | str) -> None:
        config = CodistillationConfig(averaging_share=share)
        spec = SimpleNamespace(teachers=[{"b": 1.0, "c": 1.0}], frames=FramesConfig(), codistillation=config)
        capacity.Capacity(part.read(), spec).require_memory(part, Ranks())

    check(0.0)
    with pytest.raises(ConfigError, match=r"0\.012 GB.*fewer neighbours"):
        check("auto")
    assert asked[1] - asked[0] == 7 * 4_000_000  # that of rank 0 is the published one
