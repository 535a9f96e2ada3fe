"""What an exchange with `--average` asks of the bus and of the training thread, and that no stream runs ahead of another."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from gpu.hardware import PINNED, DeviceFault, Machine
from torch import Tensor, nn

from p2pcodistill import CodistillationConfig, Codistiller
from p2pcodistill.core.checkpoint import slabs, staging
from p2pcodistill.core.checkpoint.snapshot import Snapshot, copy_state
from p2pcodistill.core.checkpoint.staging import CopyStream
from p2pcodistill.core.codistill.progress import TrainingProgress
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.strategies.averaging import arithmetic
from p2pcodistill.core.strategies.averaging.arithmetic import (
    AveragingUpdate,
    ReferenceWeights,
    WeightBackup,
    copy_of,
    distance_and_size,
)
from p2pcodistill.core.strategies.averaging.owners import TensorOwners
from p2pcodistill.core.teachers import host_checkpoint
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import WeightsAveraged
from p2pcodistill.simulation.board import MemoryBoard

GPU, INTERVAL_STEPS = torch.device("cuda", 0), 4


class Pair:
    """A site on `device` and its neighbour. No two of their tensors have the same shape."""

    def __init__(self, device: str, num_tensors: int) -> None:
        def weights() -> nn.Module:
            torch.manual_seed(0)
            return nn.ParameterList(
                torch.randn(96_000 // num_tensors + index) for index in range(num_tensors)
            )

        self.model, self._other = weights().to(device), weights()
        self.num_weights = sum(each.numel() for each in self.model.parameters())
        self._board, self.events = MemoryBoard(), list[Event]()
        config = CodistillationConfig(
            burn_in_steps=0, exchange_interval_steps=INTERVAL_STEPS, averaging_share="auto"
        )
        exchange = self._board.exchange("a", ["b"], on_event=self.events.append)
        exchange.publish = lambda _snapshot: None  # at a real site, another thread encodes
        options: dict[str, Any] = {"progress": TrainingProgress(1000), "clock": lambda: 0.0}
        self._peer = Codistiller(
            self._other, config, exchange=self._board.exchange("b", []), teachers=[], **options
        )
        self._site = Codistiller(self.model, config, exchange=exchange, teachers=[{"b": 1.0}], **options)

    def train(self, num_intervals: int) -> None:
        for _ in range(num_intervals * INTERVAL_STEPS):
            for model, change in ((self.model, 0.01), (self._other, 0.02)):
                torch._foreach_add_([each.data for each in model.parameters()], change)
            self._peer.step()
            if (newest := self._board.newest.get("b")) and self.model[
                0
            ].is_cuda:  # as a real site decodes them
                newest.tensors = {name: each.pin_memory() for name, each in newest.tensors.items()}
            self._site.step()

    @property
    def num_means(self) -> int:
        return sum(isinstance(event, WeightsAveraged) for event in self.events)


@pytest.mark.in_ci("12")
@pytest.mark.parametrize("num_tensors", [2, 12])
def test_an_exchange_has_few_waits_and_only_uploads_on_training_s_stream(
    gpu: Machine, num_tensors: int
) -> None:
    pair = Pair("cuda", num_tensors)
    pair.train(4)
    before, gpu.num_blocking_bytes, gpu.num_default_stream_bytes = pair.num_means, 0, 0
    gpu.waits.clear()
    pair.train(3)
    assert pair.num_means == before + 3
    assert len(gpu.waits) <= 3 * 6, gpu.waits
    sampled_bytes = num_tensors * 256 * (4 + 8) + 1000  # and checksums, and the norms of blocks
    theirs_twice_and_origin = 3 * 4 * pair.num_weights
    assert gpu.num_blocking_bytes <= 3 * sampled_bytes
    assert gpu.num_default_stream_bytes <= 3 * (theirs_twice_and_origin + sampled_bytes)
    on_host = Pair("cpu", num_tensors)
    on_host.train(7)
    torch.testing.assert_close(pair.model.cpu().state_dict(), on_host.model.state_dict(), rtol=0, atol=0)


def test_each_phase_has_a_name_in_the_profiler() -> None:
    pair = Pair("cpu", 2)
    pair.train(2)
    with torch.autograd.profiler.profile() as profile:
        pair.train(3)
    names = {event.name for event in profile.function_events}
    assert {f"p2pcodistill.{phase}" for phase in ("origin", "distance", "backup", "move")} <= names


def some_weights() -> dict[str, Tensor]:
    return {str(index): torch.full((20_000,), float(index), device=GPU) for index in range(8)}


def test_all_readers_of_an_origin_follow_its_download(gpu: Machine) -> None:
    state, copy_stream = some_weights(), CopyStream(GPU)
    origin, theirs = (
        copy_of(state, state, copy_stream),
        {name: torch.zeros(20_000).pin_memory() for name in state},
    )
    published = copy_state(Snapshot(1, state, {}), made=[origin], copy_stream=CopyStream(GPU))
    assert not gpu.num_default_stream_bytes
    torch._foreach_add_([*state.values()], 1.0)  # the next update
    with pytest.raises(DeviceFault, match="without having waited"):
        AveragingUpdate(theirs, ReferenceWeights(origin.tensors), 0.5).add_to(state)
    gpu.faults.clear()
    backup = WeightBackup(TensorOwners(), copy_stream)
    backup.take(state, state)
    AveragingUpdate(theirs, ReferenceWeights(origin.for_training()), 0.5).add_to(state)
    moved = state["6"].clone()
    backup.restore(state)
    assert not gpu.waits
    published.wait()
    assert [each.cpu().unique().item() for each in (published.tensors["6"], moved, state["6"])] == [6, 4, 7]


def test_the_device_only_holds_a_piece_and_limited_stand_ins(
    gpu: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(slabs, "_MAX_SLAB_BYTES", 1 << 17)
    monkeypatch.setattr(arithmetic, "MAX_STAND_IN_BYTES", 1 << 17)
    monkeypatch.setattr(staging, "MAX_GPU_PIECE_ELEMENTS", 1 << 14)
    state = some_weights()
    own_bytes = gpu.num_bytes[str(GPU)]
    origin = copy_of(state, state, CopyStream(GPU)).for_training()
    AveragingUpdate(origin, ReferenceWeights(origin, None, 0.5), 0.5).add_to(state)
    assert distance_and_size(state, origin, [*state], Ranks())[0] == 0 and len(gpu.waits) == 1
    assert 0 < gpu.peak_bytes[str(GPU)] - own_bytes <= 1 << 17 < own_bytes / 4


def test_shards_from_other_ranks_are_pinned_with_one_wait(
    gpu: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host_checkpoint, "_BATCH_BYTES", 200_000)
    parts = ((str(index), torch.full((20_000,), float(index), device=GPU)) for index in range(8))
    tensors = host_checkpoint.HostCheckpoint(parts, {}).tensors
    assert len(gpu.waits) == 1 and not gpu.num_blocking_bytes
    assert [each.unique().item() for each in tensors.values()] == [*range(8)]
    assert gpu.peak_bytes[str(GPU)] <= 4 * 80_000 and gpu.num_bytes[PINNED] >= 8 * 80_000
