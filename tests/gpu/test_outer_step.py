"""The outer optimizer evens out matrices on the GPU of their parameters."""

import itertools

import pytest
import torch
from torch import Tensor, nn
from torch.profiler import ProfilerActivity, profile

from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.federated.global_model import outer
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import Layout
from p2pcodistill.federated.global_model.owners import Owners
from p2pcodistill.federated.global_model.sparse import optimizer as sparse
from p2pcodistill.federated.global_model.sparse.coding import decode_body


def step_on(device: str) -> Tensor:
    layout = Layout(ModelPart(nn.Linear(12, 20).to(device)).read())
    optimizer = outer.OuterOptimizer(GlobalModelConfig(outer_optimizer="orthogonal"), layout)
    progress_N = torch.randn(layout.num_weights, generator=torch.Generator().manual_seed(0))
    return torch.cat(
        [piece for _, piece in optimizer.step(progress_N, slice(0, len(progress_N)), share=0.5, factor=1.0)]
    )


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
    assert devices[1:] == (["cuda"] if has_room else ["cuda", "cpu"]), "after one call that loads kernels"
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
    assert devices == ["cpu", "cuda", "cuda"], "the first call on the GPU loads kernels"
    assert steps[0] == steps[1] and decode_body(steps[0], [240])[0].places.tolist() == [*range(228, 240)]


@pytest.mark.parametrize("shape", [(300, 40), (40, 300), (64, 64)])
def test_the_step_holds_three_copies_of_a_matrix_and_two_of_its_gram_matrix(shape: tuple[int, int]) -> None:
    with profile(activities=[ProfilerActivity.CPU], profile_memory=True, acc_events=True) as profiler:
        outer.orthogonalised(torch.randn(shape))
    events = [event for event in profiler.profiler.kineto_results.events() if event.name() == "[memory]"]
    changes = (event.nbytes() for event in sorted(events, key=lambda event: event.start_ns()))
    expected_bytes = 4 * (3 * shape[0] * shape[1] + 2 * min(shape) ** 2)
    assert max(itertools.accumulate(changes)) == pytest.approx(expected_bytes, rel=0.1)
