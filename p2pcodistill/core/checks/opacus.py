"""Refuses models that a script has wrapped with Opacus itself, since the epsilon that Opacus reports would not hold."""

from __future__ import annotations

from torch import nn

from p2pcodistill.core.checks.base import Check
from p2pcodistill.errors import ConfigError


def refuse_opacus(model: nn.Module) -> None:
    """Raise ConfigError if Opacus has wrapped `model`. In each of its modes, it gives the parameters this counter."""
    if any(hasattr(parameter, "_forward_counter") for parameter in model.parameters()):
        raise ConfigError(
            "Opacus has wrapped this model, and its epsilon would not hold: sites that are seeded alike draw the same "
            "noise, a restart repeats it, and distillation, the gate and buffers pass private data on without any. Remove "
            "make_private, and use the table [privacy] instead (docs/how-to/differential-privacy.md)"
        )


class OpacusCheck(Check):
    """Repeats the check during training, since a script may wrap its model after `join`."""

    def __init__(self, model: nn.Module) -> None:
        self._model, self._is_checked = model, False

    def after_update(self, step: int) -> None:
        if not self._is_checked:
            refuse_opacus(self._model)
            self._is_checked = True
