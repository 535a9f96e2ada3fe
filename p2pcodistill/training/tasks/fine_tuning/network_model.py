"""What the models of all tasks that train a network of transformers have in common."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from typing import Any

from torch import Tensor, nn


class NetworkModel(nn.Module):
    """A task's model around a `network` of transformers, which may have adapters. A subclass adds `forward`."""

    network_folder = "."
    """Where the network is saved, within the folder of the model."""

    def __init__(self, network: Any) -> None:
        super().__init__()
        self.network: Any = network
        self.router_losses: list[Tensor] | None = None
        """Where `causal_logits` leaves the router's weighted loss, while `collect_router_losses` asks for it."""

    @cached_property
    def _router_coefficient(self) -> float:
        """The weight of the load-balancing loss; 0 without experts, and with adapters, which leave the router frozen."""
        if self.has_adapters or not any("Experts" in type(each).__name__ for each in self.network.modules()):
            return 0.0
        holders = (self.network, self.network.config.get_text_config())
        found = (
            getattr(each, key, None) for each in holders for key in ("router_aux_loss_coef", "aux_loss_coef")
        )
        return float(next(filter(None, found), 0.0))

    def causal_logits(self, tokens_BT: Tensor, mask_BT: Tensor | None = None) -> Tensor:
        """The logits of a causal language model. `mask_BT` keeps padding out of the router's loss."""
        if self.router_losses is None or not self._router_coefficient:
            output = self.network(input_ids=tokens_BT, use_cache=False)
        else:
            output = self.network(
                input_ids=tokens_BT, attention_mask=mask_BT, use_cache=False, output_router_logits=True
            )
            if isinstance(loss := output.get("aux_loss"), Tensor):
                self.router_losses.append(self._router_coefficient * loss)
        logits: Tensor = output.logits
        return logits

    @property
    def has_adapters(self) -> bool:
        """Whether peft has given the network adapters, which are then all that is saved of it."""
        return hasattr(self.network, "peft_config")

    def load_head(self, folder: Path) -> None:
        """Load what a subclass has saved in `folder` beside the network."""


@contextmanager
def collect_router_losses(model: nn.Module) -> Iterator[list[Tensor]]:
    """The load-balancing losses of the forward passes within this context; none unless `model` is a mixture of experts."""
    if not isinstance(model, NetworkModel):
        yield []
        return
    model.router_losses = []
    try:
        yield model.router_losses
    finally:
        model.router_losses = None
