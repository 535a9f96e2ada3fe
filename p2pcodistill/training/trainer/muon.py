"""Muon (Jordan et al. 2024) for a model's hidden matrices and AdamW for its other parameters, as one optimizer."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import nn

_IS_MUON = "is_muon"


def hidden_matrices(model: nn.Module) -> list[nn.Parameter]:
    """The trained matrices of `model`, without its embeddings and its head.

    The head is what a model of transformers calls its output embeddings, or else the last linear layer.
    """
    modules = list(model.modules())
    named = (each.get_output_embeddings() for each in modules if hasattr(each, "get_output_embeddings"))  # type: ignore[operator]
    heads = [head for head in named if head is not None]
    heads = heads or [each for each in modules if isinstance(each, nn.Linear)][-1:]
    embeddings = [each for each in modules if isinstance(each, nn.Embedding | nn.EmbeddingBag)]
    outer = {parameter for layer in (*embeddings, *heads) for parameter in layer.parameters()}
    return [
        parameter
        for parameter in model.parameters()
        if parameter.requires_grad and parameter.ndim == 2 and parameter not in outer
    ]


class MuonWithAdamW(torch.optim.Optimizer):
    """Holds the groups and the state of both optimizers, so that schedules, hooks and checkpoints see a single one.

    Muon's updates are scaled to the size of AdamW's (Liu et al. 2025, arXiv 2502.16982), so one rate serves both.

    Args:
        matrices: What Muon updates.
        other_groups: The parameter groups that AdamW updates.
        rate: The learning rate.
    """

    def __init__(self, matrices: list[nn.Parameter], other_groups: list[dict[str, Any]], rate: float) -> None:
        group = {"params": matrices, _IS_MUON: True}
        self._muon = torch.optim.Muon([group], lr=rate, adjust_lr_fn="match_rms_adamw")
        self._adam = torch.optim.AdamW(other_groups, lr=rate, fused=True)
        super().__init__([*self._muon.param_groups, *self._adam.param_groups], {})

    def step(self, closure: Callable[[], float] | None = None) -> float | None:  # type: ignore[override]
        """Update all parameters. Returns the loss of `closure`, if there is one."""
        loss = None if closure is None else closure()
        # `load_state_dict` replaces the groups and the state.
        self._muon.param_groups = [group for group in self.param_groups if _IS_MUON in group]
        self._adam.param_groups = [group for group in self.param_groups if _IS_MUON not in group]
        for optimizer in (self._muon, self._adam):
            optimizer.state = self.state
            optimizer.step()  # type: ignore[no-untyped-call]
        return loss
