"""A neighbour that is averaged takes no memory on the device, also for the last mean, and the gate's trials take one copy.
Averaging does not make the training thread wait for copies."""

from __future__ import annotations

import itertools
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import torch
from gpu.hardware import Machine
from torch import nn

from p2pcodistill import CodistillationConfig, Codistiller
from p2pcodistill.core.checkpoint import staging
from p2pcodistill.core.codistill.progress import TrainingProgress
from p2pcodistill.core.config.codistillation import FramesConfig
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.group import capacity
from p2pcodistill.core.models import device_memory
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.models.unallocated import UnallocatedCopy
from p2pcodistill.core.observer import sampling
from p2pcodistill.core.strategies.averaging import roles
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import (
    FinalMeanTried,
    TeachersWeighed,
    WarningWithdrawn,
    WeightsAveraged,
    WorkerWarned,
)
from p2pcodistill.errors import ConfigError
from p2pcodistill.simulation.board import MemoryBoard

pytestmark = pytest.mark.usefixtures("nothing_borrowed")


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    """As with a real model, a piece is a small part of it, and so is the observer's sample."""
    monkeypatch.setattr(sampling, "_MAX_NUMBERS", 2)
    monkeypatch.setattr(staging, "MAX_GPU_PIECE_ELEMENTS", 1 << 13)


class Ring:
    """A site on the GPU between two neighbours, whose weights move further in each step."""

    def __init__(self, *, of_peers: Any = "auto", validates: bool = True, **keys: Any) -> None:
        def layers() -> nn.Module:
            torch.manual_seed(0)
            return nn.Sequential(*(nn.Linear(64, 64) for _ in range(12)))

        keys = {"burn_in_steps": 0, "exchange_interval_steps": 4, "averaging_share": "auto"} | keys
        board, self.events, self.model = MemoryBoard(), list[Event](), layers().to("cuda")
        self.num_bytes = sum(weight.nbytes for weight in self.model.parameters())
        self.others = [layers(), layers()]
        config = CodistillationConfig(**keys | {"averaging_share": of_peers})
        self.peers = [
            Codistiller(
                other, config, exchange=board.exchange(name, []), teachers=[], progress=TrainingProgress(32)
            )
            for name, other in zip("bc", self.others, strict=True)
        ]
        exchange = board.exchange("a", ["b", "c"], on_event=self.events.append)
        exchange.publish = lambda _snapshot: None  # at a real site, another thread encodes
        self.site = Codistiller(
            self.model,
            CodistillationConfig(**keys),
            exchange=exchange,
            teachers=[{"b": 1.0, "c": 1.0}],
            validate=self.validate if validates else None,
            outputs="classes",
            progress=TrainingProgress(32),
            clock=lambda: 0.0,
        )

    def validate(self, model: nn.Module) -> torch.Tensor:
        return 2 - model[0].bias.mean()

    def train(self) -> None:
        inputs = torch.zeros(1, 64).to("cuda")
        for step in range(1, 33):
            self.site.loss(self.model(inputs), inputs, torch.zeros(1, dtype=torch.int64).to("cuda"))
            for model, change in zip((self.model, *self.others), (0.001, 0.002, 0.002), strict=True):
                for weight in model.parameters():
                    weight.data += change
            for each in (*self.peers, self.site):
                each.step(is_last=step == 32)
        losses = itertools.count(100, -1)
        while self.site.ending.combine(lambda: next(losses), 32) is None:
            pass

    def told(self, kind: type) -> list[Any]:
        return [event for event in self.events if isinstance(event, kind)]


@pytest.mark.in_ci("options0-0", "options3-2")
@pytest.mark.parametrize(
    ("options", "num_copies"),
    [
        ({}, 0),
        ({"validates": False}, 1),
        ({"averaging_share": 0.5, "weight": 0.0}, 1),
        ({"weight": "fitted"}, 2),
    ],
)
def test_only_what_runs_is_on_the_device(gpu: Machine, options: dict[str, Any], num_copies: int) -> None:
    ring = Ring(**options)
    assert gpu.peak_bytes["cuda:0"] < (1.25 + 2 * (num_copies == 2)) * ring.num_bytes
    ring.train()
    assert ring.told(WeightsAveraged) and ring.told(FinalMeanTried)[0].teachers == ["b", "c"]
    assert 1 + num_copies <= gpu.peak_bytes["cuda:0"] / ring.num_bytes < 1.35 + num_copies


def test_neighbours_that_do_not_average_get_their_copies_when_they_come(gpu: Machine) -> None:
    ring = Ring(of_peers=0.0)
    assert gpu.peak_bytes["cuda:0"] < 1.25 * ring.num_bytes
    ring.train()
    assert 3 <= gpu.peak_bytes["cuda:0"] / ring.num_bytes < 3.3 and ring.told(TeachersWeighed)


@pytest.mark.each_value_once
@pytest.mark.parametrize("is_foreseen", [True, False])
@pytest.mark.parametrize(
    ("options", "named"), [({"of_peers": 0.0}, "model of b"), ({"validates": False}, "validate=")]
)
def test_a_site_without_room_for_a_copy_warns_and_trains_on(
    gpu: Machine, monkeypatch: pytest.MonkeyPatch, options: dict[str, Any], named: str, is_foreseen: bool
) -> None:
    ring = Ring(**options)
    if is_foreseen:
        monkeypatch.setattr(device_memory, "spare_bytes", lambda _: ring.num_bytes - 1)
    else:
        monkeypatch.setattr(UnallocatedCopy, "allocate", mock.Mock(side_effect=torch.OutOfMemoryError))
    ring.train()
    assert any("no room" in each.why and named in each.why for each in ring.told(WorkerWarned))
    assert gpu.peak_bytes["cuda:0"] < 1.35 * ring.num_bytes


def test_a_teacher_without_room_is_tried_again(gpu: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    ring = Ring(of_peers=0.0)
    monkeypatch.setattr(roles, "_RETRY_STEPS", 8)
    monkeypatch.setattr(device_memory, "spare_bytes", lambda _: 0 if ring.site.num_steps < 16 else 1 << 30)
    ring.train()
    warned = {each.why for each in ring.told(WorkerWarned) if "model of" in each.why}
    assert len(warned) == 2 and warned <= {each.why for each in ring.told(WarningWithdrawn)}
    assert all(each.teaches and each.is_allocated for each in ring.site.context.teachers.teachers.values())


@pytest.mark.parametrize(("share", "judges"), [("auto", {"rule", "validation"}), (0.5, {""})])
def test_an_exchange_copies_less_than_a_tenth_of_the_model_while_the_training_thread_waits(
    gpu: Machine, monkeypatch: pytest.MonkeyPatch, share: float | str, judges: set[str]
) -> None:
    monkeypatch.setattr(staging, "MAX_GPU_PIECE_ELEMENTS", 1 << 18)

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
        progress=TrainingProgress(32),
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


def test_join_counts_teachers_on_the_device_and_a_snapshot_for_each_rank_that_shares_none(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    part, asked = ModelPart.of(nn.Linear(1000, 1000, bias=False)), list[float]()
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "8")
    monkeypatch.setattr(capacity, "require_memory", lambda num_bytes, _: asked.append(num_bytes))
    monkeypatch.setattr(device_memory, "spare_bytes", lambda _: 3_000_000)

    def check(**keys: Any) -> None:
        config = CodistillationConfig(**keys)
        spec = SimpleNamespace(teachers=[{"b": 1.0, "c": 1.0}], frames=FramesConfig(), codistillation=config)
        capacity.Capacity(part.read(), spec).require_memory(part, Ranks())

    with pytest.raises(ConfigError, match=r"0\.004 GB.*teacher_precision"):
        check()
    check(averaging_share="auto")
    with pytest.raises(ConfigError, match=r"0\.008 GB.*fewer neighbours"):
        check(averaging_share="auto", weight="fitted")
    assert asked[1] - asked[0] == 7 * 4_000_000  # that of rank 0 is the published one
