"""The outer optimizer evens out matrices on the GPU of their parameters."""

import pytest
import torch
from torch import Tensor, nn

from p2pcodistill.core.teachers.part import ModelPart
from p2pcodistill.federated.global_model import outer
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import Layout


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
