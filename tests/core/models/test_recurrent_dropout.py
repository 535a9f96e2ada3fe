"""Our passes neither advance nor reseed the dropout of cuDNN's recurrent layers."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor, nn

from p2pcodistill.core.models.copying import isolated_eval, same_random_numbers


class Generator:
    """What `CUDAGeneratorImpl` does: aliases share the numbers, and each has its own flag for cuDNN."""

    def __init__(self, numbers: Tensor) -> None:
        self.numbers, self.reseeds_cudnn = numbers, False

    def get_state(self) -> Tensor:
        return self.numbers.clone()

    def set_state(self, state: Tensor) -> None:
        self.numbers.copy_(state)
        self.reseeds_cudnn = True

    def graphsafe_get_state(self) -> Generator:
        return Generator(self.numbers)


def test_a_gpus_generator_is_rewound_without_reseeding(monkeypatch: pytest.MonkeyPatch) -> None:
    generator = Generator(torch.zeros(2))
    monkeypatch.setattr(torch.cuda, "default_generators", (generator,))
    monkeypatch.setattr(torch.cuda.random, "_lazy_init", lambda: None)
    monkeypatch.setattr(torch.cuda.random, "_lazy_call", lambda call, **_: call())
    with same_random_numbers(torch.device("cuda", 0)):
        generator.numbers += 4
    assert torch.cuda.default_generators == (generator,)
    assert not generator.numbers.any() and not generator.reseeds_cudnn


@pytest.mark.parametrize(("dropout", "keeps_mode"), [(0.5, True), (0.5, False), (0.0, True)])
def test_cudnn_is_left_out_of_our_passes_only_if_it_would_drop(dropout: float, keeps_mode: bool) -> None:
    with isolated_eval(nn.LSTM(2, 2, 2, dropout=dropout), keeps_hooks=False, keeps_mode=keeps_mode):
        assert torch.backends.cudnn.enabled != bool(dropout and keeps_mode)
    assert torch.backends.cudnn.enabled
