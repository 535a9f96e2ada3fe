"""A copy to the host would abort the capture of a CUDA graph, so no hook makes one meanwhile."""

from unittest import mock

import pytest
import torch

from p2pcodistill.core.checks.replicas import _FirstGradients
from p2pcodistill.core.codistill.late_loading import LateLoadDetector
from p2pcodistill.core.distributed import devices
from p2pcodistill.core.models.part import ModelPart


@pytest.mark.parametrize("is_capturing", [False, True])
def test_the_hooks_of_gradients_and_optimizers_only_read_outside_of_a_capture(is_capturing, monkeypatch):
    model = torch.nn.Linear(4, 4)
    late = LateLoadDetector(ModelPart.of(model))
    gradients = _FirstGradients(dict(model.named_parameters()))
    cuda = mock.Mock(is_initialized=lambda: True, is_current_stream_capturing=lambda: is_capturing)
    monkeypatch.setattr(devices, "torch", mock.Mock(compiler=torch.compiler, cuda=cuda))
    copied = []
    monkeypatch.setattr(torch.Tensor, "cpu", lambda tensor: copied.append(tensor) or tensor)
    monkeypatch.setattr(late, "_sample", mock.Mock(wraps=late._sample))
    model(torch.ones(4)).sum().backward()
    torch.optim.SGD(model.parameters(), 0.1).step()
    late.close()
    assert late._sample.called == bool(copied) == bool(gradients.take()) == (not is_capturing)
