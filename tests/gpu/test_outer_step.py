"""The outer optimizer evens out matrices on the GPU of their parameters."""

import itertools

import pytest
import torch
from torch import Tensor, nn
from torch.profiler import ProfilerActivity, profile

from p2pcodistill.assembly.config import CodistillationConfig
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.core.teachers import device_memory
from p2pcodistill.core.teachers.part import ModelPart
from p2pcodistill.core.telemetry.training_events import WorkerWarned
from p2pcodistill.federated.global_model import outer
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import Layout
from p2pcodistill.federated.global_model.owners import Owners
from p2pcodistill.federated.global_model.sparse import optimizer as sparse
from p2pcodistill.federated.global_model.sparse.coding import decode_body
from p2pcodistill.federated.global_model.training.outer_memory import orthogonalising_bytes
from p2pcodistill.simulation.board import MemoryBoard


def step_on(device: str) -> Tensor:
    layout = Layout(ModelPart(nn.Linear(12, 20).to(device)).read())
    optimizer = outer.OuterOptimizer(GlobalModelConfig(outer_optimizer="orthogonal"), layout)
    progress_N = torch.randn(layout.num_weights, generator=torch.Generator().manual_seed(0))
    return torch.cat([piece for _, piece in optimizer.step(progress_N, share=0.5, factor=1.0)])


@pytest.mark.usefixtures("gpu")
@pytest.mark.parametrize("has_room", [True, False])
def test_the_gpu_takes_the_step_if_it_has_room(
    has_room: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    expected_N, orthogonalised, devices = step_on("cpu"), outer.orthogonalised, []

    def watched(matrix: Tensor) -> Tensor:
        devices.append(matrix.device.type)
        if matrix.is_cuda and not has_room:
            raise torch.OutOfMemoryError
        return orthogonalised(matrix)

    monkeypatch.setattr(outer, "orthogonalised", watched)
    torch.testing.assert_close(step_on("cuda"), expected_N)
    assert devices == (["cuda"] if has_room else ["cuda", "cpu"])
    assert ("'weight'" in caplog.text) != has_room


@pytest.mark.usefixtures("gpu")
def test_the_gpu_selects_a_sparse_step(monkeypatch: pytest.MonkeyPatch) -> None:
    largest_places, devices, steps = sparse.largest_places, [], []

    def watched(values_T: Tensor, density: float) -> Tensor:
        devices.append(values_T.device.type)
        return largest_places(values_T, density)

    monkeypatch.setattr(sparse, "largest_places", watched)
    for device in ("cpu", "cuda"):
        layout = Layout(ModelPart(nn.Linear(12, 20, bias=False).to(device)).read())
        optimizer = sparse.SparseOptimizer(
            GlobalModelConfig(outer_optimizer="nesterov", density=0.05), layout, Owners([240])
        )
        steps.append(optimizer.step(torch.arange(240.0) / 240, [0], 1, 1, 1)[0])
    assert devices == ["cpu", "cuda"]
    assert steps[0] == steps[1] and decode_body(steps[0], [240])[0].places.tolist() == [*range(228, 240)]


@pytest.mark.parametrize("shape", [(300, 40), (40, 300), (64, 64)])
def test_the_memory_of_the_step_is_known_beforehand(shape: tuple[int, int]) -> None:
    with profile(activities=[ProfilerActivity.CPU], profile_memory=True, acc_events=True) as profiler:
        outer.orthogonalised(torch.randn(shape))
    events = [event for event in profiler.profiler.kineto_results.events() if event.name() == "[memory]"]
    changes = (event.nbytes() for event in sorted(events, key=lambda event: event.start_ns()))
    assert max(itertools.accumulate(changes)) == pytest.approx(orthogonalising_bytes(shape), rel=0.1)


@pytest.mark.parametrize(
    ("in_join", "in_training", "num_warnings"), [(0, 0, 1), (10**6, 0, 1), (10**6, 10**6, 0)]
)
def test_a_lack_of_room_is_told_once_and_before_the_first_exchange(
    in_join: int, in_training: int, num_warnings: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    events: list[object] = []
    monkeypatch.setattr(device_memory, "spare_bytes", lambda _: in_join)
    codistiller = make_codistiller(
        nn.Linear(12, 20),
        CodistillationConfig(),
        exchange=MemoryBoard().exchange("berlin", ["berlin", "tokyo"], on_event=events.append),
        teachers=[{"tokyo": 1.0}],
        site="berlin",
        global_model=GlobalModelConfig(outer_optimizer="orthogonal", wait_s=0.0),
        outputs="none",
    )
    monkeypatch.setattr(device_memory, "spare_bytes", lambda _: in_training)
    for _ in range(3):
        codistiller.step(num_tokens=1)
    assert sum(isinstance(event, WorkerWarned) and "GPU" in event.why for event in events) == num_warnings
