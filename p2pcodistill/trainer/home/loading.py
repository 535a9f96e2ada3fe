"""Gives a task's new model the weights of a saved one, so that it can be trained further: the inverse of `model_file`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from safetensors import SafetensorError
from safetensors.torch import load_file, load_model
from torch import Tensor, nn

from p2pcodistill.config.strict import parse_model
from p2pcodistill.errors import ConfigError
from p2pcodistill.tasks.model_folder import read_json
from p2pcodistill.tasks.pretrained import load_network
from p2pcodistill.tasks.table.features import Features
from p2pcodistill.tasks.table.model import TableNetwork

_ADAPTERS, _WEIGHTS = "adapter_model.safetensors", "model.safetensors"


def load_weights(model: nn.Module, path: Path) -> None:
    """Load the file or folder that `save_model` has written into `model`. Raises ConfigError if it does not fit."""
    network: Any = getattr(model, "network", None)
    try:
        if path.is_file():
            load_model(model, path)
        elif isinstance(model, TableNetwork):
            _require_same_columns(model, path)
            _load(model, load_file(path / _WEIGHTS), [*model.needed_state()])
        elif hasattr(network, "peft_config"):
            _load_adapters(network, load_file(path / _ADAPTERS))
        elif network is not None:
            saved, missing = load_network(str(path), "main", type(network).__name__)
            if missing:
                raise KeyError(missing[0])
            _load(network, saved.state_dict(), [name for name, _ in network.named_parameters()])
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


def _require_same_columns(model: TableNetwork, folder: Path) -> None:
    file = folder / "features.json"
    if parse_model(Features, read_json(file), source=str(file)).digest != model._features.digest:
        raise ConfigError(
            f"the data have other columns than {folder} was trained on, or of other types: see its features.json, and "
            "choose the same with --set task.features=[...] and --set task.categories"
        )
