"""Sparse outer steps are selected on the GPU, and members there get the bits of those without one."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from gpu import hardware
from gpu.hardware import Machine
from torch import Tensor, nn

from p2pcodistill.core.checkpoint import staging
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import FlatLayout
from p2pcodistill.federated.global_model.owners import VectorShards
from p2pcodistill.federated.global_model.sparse import optimizer
from p2pcodistill.federated.global_model.sparse.coding import UNIT
from p2pcodistill.federated.global_model.sparse.entries import Bodies
from p2pcodistill.federated.global_model.sparse.optimizer import SparseOptimizer
from p2pcodistill.federated.global_model.sparse.total import StepSum, SumShard, add
from p2pcodistill.federated.global_model.warm_up import warm_up

GPU = torch.device("cuda", 0)
SHAPES = {"a_bias": (7,), "b_experts": (3, 20, 30), "c_gain": (9,), "d_empty": (0, 4), "e_weight": (300, 70)}


@pytest.fixture(autouse=True)
def small_windows(monkeypatch: pytest.MonkeyPatch) -> None:
    """They hold several tensors, and cut the largest."""
    monkeypatch.setattr(staging, "MIN_GPU_PIECE_ELEMENTS", 10_002)


class Member:
    def __init__(self, gpu: torch.device | None, name: Any = "nesterov", shapes: Any = SHAPES) -> None:
        model = nn.ParameterDict({name: torch.empty(shape) for name, shape in shapes.items()})
        self.layout = FlatLayout(ModelPart(model).read())
        self.owners = VectorShards(self.layout.fragment_sizes, gpu=gpu)
        self.config = GlobalModelConfig(outer_optimizer=name, density=0.05)
        self.optimizer = SparseOptimizer(self.config, self.layout, self.owners)

    def noise(self, seed: int) -> Tensor:
        values_N = torch.randn(self.layout.num_weights, generator=torch.Generator().manual_seed(seed)) / 100
        return values_N if self.owners.copy_stream.gpu is None else values_N.pin_memory()

    def steps(self) -> list[Bodies]:
        """Three, of which one is clipped, and one follows a pause."""
        made = [
            self.optimizer.step(self.noise(seed), [0], 0.5, factor, 1.0)
            for seed, factor in enumerate((1, 0.3))
        ]
        self.optimizer.skip(2)
        return [*made, self.optimizer.step(self.noise(2), [0], 0.5, 1.0, 1.0)]

    def outcome(self) -> list[Tensor]:
        """The sum of these steps, and the error that they leave."""
        total = SumShard(self.layout, self.owners)
        for bodies in self.steps():
            add(self.owners, total, bodies)
        return [total.amounts().flat_N * UNIT, self.optimizer.error().flat_N]


@pytest.mark.parametrize("has_room", [True, False])
@pytest.mark.parametrize("name", ["nesterov", "orthogonal"])
def test_the_gpu_selects_what_the_host_would(
    gpu: Machine, monkeypatch: pytest.MonkeyPatch, name: str, has_room: bool
) -> None:
    on_host, on_gpu, largest_places, devices = (
        Member(None, name),
        Member(GPU, name),
        optimizer.largest_places,
        set(),
    )
    expected = on_host.outcome()

    def watched(values_P: Tensor, *arguments: Any) -> Tensor:
        if values_P.is_cuda and not has_room:
            raise torch.OutOfMemoryError
        devices.add(values_P.device.type)
        return largest_places(values_P, *arguments)

    monkeypatch.setattr(optimizer, "largest_places", watched)
    rounding = 1e-3 * (name == "orthogonal")  # products of matrices depend on where they lie in memory
    torch.testing.assert_close(on_gpu.outcome(), expected, rtol=rounding, atol=rounding / 100)
    assert devices == {"cuda" if has_room else "cpu"} and not gpu.default_stream().num_queued


@pytest.mark.parametrize("name", ["nesterov", "orthogonal"])
def test_a_step_only_launches_kernels_that_are_loaded(gpu: Machine, name: str) -> None:
    member = Member(GPU, name)
    warm_up(member.config, member.layout, member.owners.copy_stream, 2)
    loaded = {*gpu.kernels}
    member.steps()
    assert loaded and gpu.kernels == loaded


def test_the_host_only_writes_samples_and_what_is_sent(gpu: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(staging, "MIN_GPU_PIECE_ELEMENTS", 1 << 17)
    member, written, write = Member(GPU, shapes={"weight": (1000, 1000)}), [], gpu.write
    gradient_N = member.noise(0)

    def noted(tensor: Tensor) -> None:
        written.append(tensor.numel() * (hardware.device_of(tensor) == hardware.HOST))
        write(tensor)

    monkeypatch.setattr(gpu, "write", noted)
    member.optimizer.step(gradient_N, [0], 1.0, 1.0, 1.0)
    assert 0 < sum(written) < 0.4 * len(gradient_N)
    assert gpu.peak_bytes[str(GPU)] < gradient_N.nbytes / 2


@pytest.mark.usefixtures("gpu")
def test_members_on_gpus_and_on_hosts_have_one_sum_in_any_order() -> None:
    steps, found = [*Member(GPU, "orthogonal").steps(), *Member(None).steps()], []
    for member, ordered in ((Member(GPU), steps), (Member(None), steps[::-1])):
        known = StepSum(member.noise(9), member.layout, member.owners)
        before = known.digest({})
        for bodies in ordered:
            add(member.owners, known.total, bodies)
        found.append((known.checksums(), known.digest({})))
    assert found[0] == found[1] and found[0][1] != before
