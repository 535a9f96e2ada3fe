"""An outer step on the GPU: its results, what it leaves to the host, and its kernels."""

import itertools
from dataclasses import replace
from typing import Any
from unittest import mock

import pytest
import torch
from gpu.hardware import Machine
from torch import Tensor
from torch.profiler import ProfilerActivity, profile

from benchmarks.cost.bus_counter import BusCounter
from p2pcodistill.core.checkpoint import staging
from p2pcodistill.core.checkpoint.snapshot import Snapshot
from p2pcodistill.federated.global_model import dense, outer
from p2pcodistill.federated.global_model.aggregation_weights import AggregationWeights
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import Contribution, ContributionMetadata, FlatLayout
from p2pcodistill.federated.global_model.contribution_sum import ContributionSum, exact_length
from p2pcodistill.federated.global_model.correction import Correction, CorrectionVector
from p2pcodistill.federated.global_model.matrices import orthogonalised
from p2pcodistill.federated.global_model.owners import VectorShards
from p2pcodistill.federated.global_model.rebalancing import RebalancingStep
from p2pcodistill.federated.global_model.vectors import WeightDeltas
from p2pcodistill.federated.global_model.warm_up import warm_up

GPU = torch.device("cuda", 1)
SHAPES = {"a": (150, 130), "b": (7,), "c": (0, 3), "experts": (3, 20, 33), "gain": (900,)}
WAYS = {
    "shares": {},
    "capped": {"max_share": 0.4},
    "nesterov": {"outer_optimizer": "nesterov"},
    "orthogonal": {"outer_optimizer": "orthogonal"},
}


class Member:
    """Beside two others, of which one is much longer."""

    def __init__(self, way: str, gpu: torch.device | None, dtype: torch.dtype = torch.float32) -> None:
        self.config = GlobalModelConfig(**WAYS[way])
        self.layout = FlatLayout(
            Snapshot(0, {name: torch.zeros(shape, dtype=dtype) for name, shape in SHAPES.items()}, {})
        )
        self.owners = VectorShards(self.layout.fragment_sizes, gpu=gpu)
        start_N, self.vector_N, *rest = torch.randn(
            5, self.owners.size, generator=torch.Generator().manual_seed(0)
        )
        self.own, *self.others = (
            Contribution(
                ContributionMetadata(has_importance=True),
                WeightDeltas((size * each).half()),
                each.to(torch.int8),
                {},
            )
            for size, each in zip((1e-6, 0.1, 3.0), rest, strict=True)
        )
        self.known = ContributionSum(start_N, self.config.max_share, self.owners)
        self.correction = Correction(
            self.known, CorrectionVector(self.layout, self.owners, self.vector_N, lambda: None)
        )
        self.correction.clear([0])
        self.rule: Any = AggregationWeights(
            self.own, self.others, self.others[:1], self.config.max_share, self.owners
        )
        if self.config.has_outer_optimizer:
            self.rule = outer.OuterOptimizer(self.config, self.layout, self.owners)

    def add(self, name: str, contribution: Contribution) -> None:
        before = self.correction.base()
        self.correction.follow(before, self.known.put(name, contribution))

    def exchange(self) -> None:
        gradient_N = self.correction.subtract_global_model([0])
        options = {"share": 0.5, "factor": 1 / self.owners.rms(gradient_N, [0]), "num_intervals": 3}
        moves = [RebalancingStep(0, 0.01, self.others[0].amounts)]
        amounts = dense.with_step(
            self.owners, self.layout, self.own.amounts, self.rule, gradient_N, [0], moves=moves, **options
        )
        self.own = replace(self.own, amounts=amounts)
        for name, each in zip("abc", (self.own, *self.others), strict=True):
            self.add(name, each)

    def numbers(self) -> Tensor:
        return self.own.amounts[0 : self.owners.size].float()


@pytest.fixture(autouse=True)
def small_windows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(staging, "MIN_GPU_PIECE_ELEMENTS", 18_000)


@pytest.mark.parametrize("way", WAYS)
def test_a_gpu_takes_the_step_of_a_cpu_and_leaves_the_host_next_to_nothing(gpu: Machine, way: str) -> None:
    on_cpu, on_gpu, counter = Member(way, None), Member(way, GPU), BusCounter(gpu)
    for _ in range(2):
        on_cpu.exchange()
        with counter.counting():
            on_gpu.exchange()
    assert counter.host_writes.total() < 0.1 * on_gpu.owners.size < counter.totals()["down"], (
        counter.host_writes
    )
    torch.testing.assert_close(on_gpu.numbers(), on_cpu.numbers(), rtol=2e-3, atol=2e-3)
    torch.testing.assert_close(on_gpu.vector_N, on_cpu.vector_N, rtol=2e-3, atol=4e-3)
    if on_gpu.config.has_outer_optimizer:
        assert on_gpu.rule.tolerances(is_last=False) == pytest.approx(
            on_cpu.rule.tolerances(is_last=False), rel=1e-3
        )


@pytest.mark.usefixtures("gpu")
@pytest.mark.parametrize("way", ["shares", "capped"])
def test_members_on_a_gpu_and_on_a_cpu_add_up_the_same_bits(way: str) -> None:
    members = Member(way, None), Member(way, GPU)
    for member in members:
        for name, each in zip("abc", (member.own, *member.others), strict=True):
            member.add(name, each)
    assert bool(members[0].known.factors) == (way == "capped")
    assert (
        len({(each.known.digest({}), exact_length(each.others[1].amounts, each.owners)) for each in members})
        == 1
    )


@pytest.mark.each_value_once
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("way", WAYS)
def test_it_needs_no_kernel_that_has_not_been_loaded(gpu: Machine, way: str, dtype: torch.dtype) -> None:
    on_cpu = Member(way, None, dtype)
    warm_up(on_cpu.config, on_cpu.layout, staging.CopyStream(GPU), 3)
    loaded, member = {*gpu.kernels}, Member(way, GPU, dtype)
    member.exchange()
    member.exchange()
    member.known.digest({})
    assert gpu.kernels - loaded == set()


def test_loading_them_leaves_no_memory_to_a_stream_of_its_own(gpu: Machine) -> None:
    member = Member("orthogonal", GPU)
    with mock.patch.object(torch.cuda, "Stream", wraps=torch.cuda.Stream) as new_stream:
        warm_up(member.config, member.layout, member.owners.copy_stream, 3)
    assert gpu.kernels
    new_stream.assert_not_called()


@pytest.mark.usefixtures("gpu")
@pytest.mark.parametrize("way", ["nesterov", "orthogonal"])
def test_the_host_repeats_a_window_without_room_and_the_momentum_counts_once(
    way: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    on_cpu, on_gpu, rounded = Member(way, None), Member(way, GPU), dense.round_stochastically

    def without_room(values_P: Tensor, *rest: int) -> Tensor:
        if values_P.is_cuda:
            raise torch.OutOfMemoryError
        return rounded(values_P, *rest)

    monkeypatch.setattr(dense, "round_stochastically", without_room)
    for member in (on_cpu, on_gpu) * 2:
        member.exchange()
    torch.testing.assert_close(on_gpu.numbers(), on_cpu.numbers(), rtol=2e-3, atol=2e-3)
    assert ("'a'" in caplog.text) == (way == "orthogonal")


@pytest.mark.usefixtures("gpu")
def test_a_large_matrix_is_orthogonalised_in_float16_to_nearly_the_same_step(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    left, right = torch.randn(2, 8, 512, generator=torch.Generator().manual_seed(0))
    matrix = left.T @ right  # in all other directions, the iteration amplifies nothing but rounding
    expected, _ = orthogonalised(matrix)

    def error() -> float:
        return float((orthogonalised(matrix.to(GPU))[0].cpu() - expected).norm() / expected.norm())

    assert 1e-3 < error() < 0.08
    monkeypatch.setattr(torch.backends.cuda, "matmul", mock.Mock(allow_fp16_accumulation=True))
    assert error() < 1e-3


@pytest.mark.parametrize("shape", [(300, 40), (40, 300), (64, 64)])
def test_the_step_holds_three_copies_of_a_matrix_and_two_of_its_gram_matrix(shape: tuple[int, int]) -> None:
    with profile(activities=[ProfilerActivity.CPU], profile_memory=True, acc_events=True) as profiler:
        orthogonalised(torch.randn(shape))
    events = [event for event in profiler.profiler.kineto_results.events() if event.name() == "[memory]"]
    changes = (event.nbytes() for event in sorted(events, key=lambda event: event.start_ns()))
    expected_bytes = 4 * (3 * shape[0] * shape[1] + 2 * min(shape) ** 2)
    assert max(itertools.accumulate(changes)) == pytest.approx(expected_bytes, rel=0.1)
