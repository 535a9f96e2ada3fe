"""Muon (Jordan et al. 2024) for a model's hidden matrices and AdamW for its other parameters, as one optimizer."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.matrices import is_expert_stack

_IS_MUON = "is_muon"
_MOMENTUM = "momentum_buffer"


def hidden_matrices(model: nn.Module) -> list[nn.Parameter]:
    """The trained matrices and stacked experts of `model`, without its embeddings and its head.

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
        for name, parameter in model.named_parameters()
        if parameter.requires_grad and parameter not in outer
        if parameter.ndim == 2 or is_expert_stack(name, parameter.shape)
    ]


class MuonWithAdamW(torch.optim.Optimizer):
    """Holds the groups and the state of both optimizers, so that schedules, hooks and checkpoints see a single one.

    Muon's updates are scaled to the size of AdamW's (Liu et al. 2025, arXiv 2502.16982), so one rate serves both.

    Args:
        model: Whose parameters are updated.
        adam_groups: Makes AdamW's parameter groups of the parameters that are left to it.
        rate: The learning rate.

    Raises:
        ConfigError: Muon would have nothing to update.
    """

    def __init__(
        self, model: nn.Module, adam_groups: Callable[[list[nn.Parameter]], list[dict[str, Any]]], rate: float
    ) -> None:
        self._parameters = list(model.parameters())
        self._adam_groups = adam_groups
        matrices = hidden_matrices(model)
        if not matrices:
            raise ConfigError(
                'training.optimizer = "muon" is for hidden matrices, and this model trains none: use "adam"'
            )
        muon_group, *others = self._groups(matrices)
        self._muon = torch.optim.Muon([{"params": []}], lr=rate, adjust_lr_fn="match_rms_adamw")
        self._adam = torch.optim.AdamW(others, lr=rate, fused=True)
        super().__init__([self._muon.defaults | muon_group, *self._adam.param_groups], {})

    def _groups(self, matrices: list[nn.Parameter]) -> list[dict[str, Any]]:
        hidden = set(matrices)
        others = [parameter for parameter in self._parameters if parameter not in hidden]
        return [{"params": matrices, _IS_MUON: True}, *self._adam_groups(others)]

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore groups and state. A run that 0.3.0 has begun has AdamW's state for its experts, and goes on with that."""
        matrices = self.param_groups[0]["params"]
        if len(state_dict["param_groups"][0]["params"]) < len(matrices):
            self.param_groups = self._groups([each for each in matrices if each.ndim == 2])
        super().load_state_dict(state_dict)

    def step(self, closure: Callable[[], float] | None = None) -> float | None:  # type: ignore[override]
        """Update all parameters. Returns the loss of `closure`, if there is one."""
        loss = None if closure is None else closure()
        # `load_state_dict` replaces the groups and the state.
        self._adam.param_groups = self.param_groups[1:]
        self._adam.state = self.state
        self._muon.state = self._matrix_states()
        self._muon.param_groups = [self.param_groups[0] | {"params": [*self._muon.state]}]
        for optimizer in (self._muon, self._adam):
            optimizer.step()  # type: ignore[no-untyped-call]
        self._muon.state.clear()  # the views would keep the gradients in memory
        self._muon.param_groups.clear()
        return loss

    def _matrix_states(self) -> defaultdict[Tensor, Any]:
        """A view of each matrix that has a gradient, with a view of its momentum: PyTorch's Muon takes no stacks."""
        states: defaultdict[Tensor, Any] = defaultdict(dict)
        for parameter in self.param_groups[0]["params"]:
            if parameter.grad is None:
                continue
            state = self.state[parameter]
            if _MOMENTUM not in state:
                state[_MOMENTUM] = torch.zeros_like(parameter)
            whole = (parameter.detach(), parameter.grad, state[_MOMENTUM])
            for matrix, gradient, momentum in [whole] if parameter.ndim == 2 else zip(*whole, strict=True):
                matrix.grad = gradient
                states[matrix][_MOMENTUM] = momentum
        return states
