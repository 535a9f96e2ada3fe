"""Gives a task's new model the weights of a saved one, so that it can be trained further: the inverse of `model_file`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from safetensors import SafetensorError
from safetensors.torch import load_file, load_model
from torch import Tensor, nn

from p2pcodistill.errors import ConfigError
from p2pcodistill.training.tasks.fine_tuning.network_model import NetworkModel
from p2pcodistill.training.tasks.pretrained import load_network
from p2pcodistill.training.trainer.learner import Learner

_ADAPTERS = "adapter_model.safetensors"


def load_weights(learner: Learner, path: Path) -> None:
    """Give the model of `learner` what `save_model` has written to `path`. Raises ConfigError if it does not fit."""
    model = learner.model
    try:
        if path.is_file():
            load_model(model, path)
        elif learner.offers.load_folder is not None:
            learner.offers.load_folder(model, path)
        elif isinstance(model, NetworkModel) and model.has_adapters:
            _load_adapters(model.network, load_file(path / model.network_folder / _ADAPTERS))
            model.load_head(path)
        elif isinstance(model, NetworkModel):
            network = model.network
            saved, missing = load_network(str(path / model.network_folder), "main", type(network).__name__)
            if missing:
                raise KeyError(missing[0])
            _load(network, saved.state_dict(), [name for name, _ in network.named_parameters()])
            model.load_head(path)
        else:
            raise ConfigError(
                f"only its task knows how to load {path}: run the site again, which makes the own model"
            )
    except (SafetensorError, FileNotFoundError, RuntimeError, KeyError) as error:
        why = f"it lacks {error}" if isinstance(error, KeyError) else " ".join(str(error).split())[:200]
        raise ConfigError(
            f"{path} is corrupted, or does not fit its task ({why}): copy all of it again"
        ) from None


def _load(module: nn.Module, saved: dict[str, Tensor], needed: list[str]) -> None:
    if missing := [name for name in needed if name not in saved]:
        raise KeyError(missing[0])
    module.load_state_dict(saved, strict=False)


def _load_adapters(network: Any, saved: dict[str, Tensor]) -> None:
    import peft

    # The digests that mark a model are bytes, and are not saved.
    expected = peft.get_peft_model_state_dict(network, save_embedding_layers=False)
    if missing := [name for name, own in expected.items() if own.is_floating_point() and name not in saved]:
        raise KeyError(missing[0])
    peft.set_peft_model_state_dict(network, saved)
