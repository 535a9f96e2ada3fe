"""A script's own use of Opacus is refused, whether it wraps the model before or after it joins."""

from __future__ import annotations

import pytest
import torch
from opacus import PrivacyEngine
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import p2pcodistill
from p2pcodistill.errors import ConfigError

pytestmark = pytest.mark.filterwarnings("ignore:Secure RNG turned off")


def wrap(model: nn.Module, mode: str) -> nn.Module:
    return PrivacyEngine().make_private(
        module=model,
        optimizer=torch.optim.SGD(model.parameters(), lr=0.1),
        data_loader=DataLoader(TensorDataset(torch.zeros(8, 2)), batch_size=2),
        noise_multiplier=1.0,
        max_grad_norm=1.0,
        grad_sample_mode=mode,
    )[0]


@pytest.mark.parametrize("mode", ["hooks", "ghost", "functorch", "ew"])
def test_a_wrapped_model_cannot_join(mode: str) -> None:
    model = nn.Linear(2, 2)
    for joined in (wrap(model, mode), model):
        with pytest.raises(ConfigError, match="its epsilon would not hold"):
            p2pcodistill.join(joined)


def test_a_model_that_is_wrapped_after_it_has_joined_is_refused_at_its_first_step() -> None:
    model = nn.Linear(2, 2)
    codistiller = p2pcodistill.join(model)
    wrap(model, "hooks")
    with pytest.raises(ConfigError, match="its epsilon would not hold"):
        codistiller.step()
