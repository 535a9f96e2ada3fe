"""Contributions to a global model are encoded and decoded on their owner's GPU, whole and in fragments."""

import io

import pytest
import torch
from gpu.hardware import Machine
from torch import Tensor

from benchmarks.cost.bus_counter import BusCounter
from benchmarks.sites.as_if_large import in_fragments
from p2pcodistill.core.checkpoint.codec import encoder
from p2pcodistill.core.checkpoint.codec.warm_up import warm_up
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.checkpoint.snapshot import Snapshot
from p2pcodistill.core.config.codistillation import FramesConfig
from p2pcodistill.core.series.decoding import EarlierChain
from p2pcodistill.core.series.encoding import Series
from p2pcodistill.core.series.unfragmented import SnapshotEncoder
from p2pcodistill.federated.global_model.contribution import Contribution, ContributionMetadata, FlatLayout
from p2pcodistill.federated.global_model.owners import VectorShards
from p2pcodistill.federated.global_model.series import ContributionDecoder, ContributionEncoder
from p2pcodistill.federated.global_model.vectors import WeightDeltas

GPU, CONFIG = torch.device("cuda", 1), FramesConfig()
SHAPES = {"a": (300, 500), "b": (7,), "c": (0, 3), "d": (400, 333)}
NUM_WEIGHTS = 300 * 500 + 7 + 400 * 333
type Frames = list[tuple[Version, bytes]]


class Member:
    def __init__(self, max_weights: int, gpu: torch.device | None) -> None:
        with in_fragments(max_weights):
            self._layout = FlatLayout(
                Snapshot(0, {name: torch.zeros(shape) for name, shape in SHAPES.items()}, {})
            )
        parts = self._layout, self._layout, VectorShards(self._layout.fragment_sizes, gpu=gpu)
        self._encoder = ContributionEncoder(*parts, torch.zeros(8), tells_importance=True)
        self.follower, self._whole = ContributionDecoder(*parts, max_bytes=1 << 30), SnapshotEncoder(CONFIG)

    def encode(self, own: Contribution, number: int) -> Frames:
        series = self._encoder.version(own, number, {}, is_exact=False, fits_links=False)
        if isinstance(series, Snapshot):
            series = Series(self._whole, number, series)
        frames = []
        for pending in series.encoder.frames(series, CONFIG, None):
            frames.append((Version(1, pending.write(file := io.BytesIO()).step), file.getvalue()))
        return frames

    def decode(self, frames: Frames) -> WeightDeltas:
        for version, frame in frames:
            self.follower.apply(version, frame)
        return self.follower.reference.amounts

    def tensors_of(self, amounts: WeightDeltas) -> list[Tensor]:
        return [each for each in self._layout.views(amounts, SHAPES).values() if each.numel()]


def versions(count: int) -> list[Contribution]:
    generator, importance_N = torch.Generator().manual_seed(0), torch.ones(NUM_WEIGHTS, dtype=torch.int8)
    steps_VN = torch.randn(count, NUM_WEIGHTS, generator=generator)
    return [
        Contribution(ContributionMetadata(), WeightDeltas(each_N.half()), importance_N, {})
        for each_N in steps_VN.cumsum(0)
    ]


def numbers(amounts: WeightDeltas) -> Tensor:
    return amounts[0:NUM_WEIGHTS].clone()


@pytest.fixture(params=[10**6, 200_000], ids=["whole", "fragments"])
def max_weights(request: pytest.FixtureRequest) -> int:
    return request.param


def test_members_on_a_gpu_and_on_a_cpu_hold_the_same_bits(gpu: Machine, max_weights: int) -> None:
    sender, on_gpu, on_cpu = (Member(max_weights, device) for device in (GPU, GPU, None))
    for number, own in enumerate(versions(3)):
        frames = sender.encode(own, number)
        pinned, plain = on_gpu.decode(frames), on_cpu.decode(frames)
        assert torch.equal(numbers(pinned), numbers(plain))
        assert pinned.rms == pytest.approx(
            float(numbers(own.amounts).float().square().mean().sqrt()), rel=0.02
        )
        assert all(map(Tensor.is_pinned, on_gpu.tensors_of(pinned)))


def test_the_host_writes_next_to_nothing_of_a_delta_frame(
    gpu: Machine, max_weights: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(encoder, "NUM_SAMPLES", 0)  # they would be many, beside so few weights
    member, (first, second), counter = Member(max_weights, GPU), versions(2), BusCounter(gpu)
    member.decode(member.encode(first, 0))
    with counter.counting():
        before = counter.totals()
        member.decode(member.encode(second, 1))
        counts = counter.totals() - before
    assert counts["host"] < 0.1 * NUM_WEIGHTS < counts["down"], counter.host_writes


def test_they_need_no_kernel_that_join_has_not_loaded(gpu: Machine, max_weights: int) -> None:
    warm_up({torch.float32, torch.float16, torch.int8, torch.uint8}, GPU, on_device=False)
    member, loaded = Member(max_weights, GPU), {*gpu.kernels}
    for number, own in enumerate(versions(2)):
        member.decode(member.encode(own, number))
    assert gpu.kernels - loaded == set()


def test_a_chain_that_goes_on_after_a_restart_has_its_reference_in_pinned_memory(gpu: Machine) -> None:
    member, resumed = Member(10**6, GPU), SnapshotEncoder(CONFIG)
    member.decode(member.encode(versions(1)[0], 0))
    resumed.continue_chain(EarlierChain(member.follower), CONFIG)
    assert resumed.reference is not None and resumed.reference.tensors["a"].is_pinned()


@pytest.mark.parametrize("device", [GPU, None], ids=["gpu", "cpu"])
def test_only_amounts_that_nobody_has_taken_move_in_place(
    gpu: Machine, max_weights: int, device: torch.device | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    member, empty, allocated = Member(max_weights, device), FlatLayout.empty, []
    first, *later = (member.encode(own, number) for number, own in enumerate(versions(4)))
    kept = numbers(counting := member.decode(first))
    monkeypatch.setattr(
        FlatLayout, "empty", lambda self, names, *rest: allocated.extend(names) or empty(self, names, *rest)
    )
    newest = member.decode([frame for frames in later for frame in frames])
    assert torch.equal(numbers(counting), kept) and not torch.equal(numbers(newest), kept)
    assert allocated == [*SHAPES], "catching up takes the memory of one version"
