"""What the models of all tasks that train a network of transformers have in common."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from torch import nn


class NetworkModel(nn.Module):
    """A task's model around a `network` of transformers, which may have adapters. A subclass adds `forward`."""

    network_folder = "."
    """Where the network is saved, within the folder of the model."""

    def __init__(self, network: Any) -> None:
        super().__init__()
        self.network: Any = network

    @property
    def has_adapters(self) -> bool:
        """Whether peft has given the network adapters, which are then all that is saved of it."""
        return hasattr(self.network, "peft_config")

    def load_head(self, folder: Path) -> None:
        """Load what a subclass has saved in `folder` beside the network."""
