"""What a rank measures between two progress events."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

from p2pcodistill.core.codistill.training_log import tokens_per_s
from p2pcodistill.core.telemetry.training_events import StepMeasured


class Meter:
    """Means over the steps since the last measurement. The losses stay on the device until then."""

    def __init__(self, clock: Callable[[], float], exchange_s: float, num_tokens: int = 0) -> None:
        self._clock = clock
        self._since_s, self._since_exchange_s = clock(), exchange_s
        self._since_num_tokens = num_tokens
        self._losses: list[Tensor] = []
        self._distillation_losses: list[Tensor] = []

    def add(self, loss: Tensor, distillation_loss: Tensor | None) -> None:
        """Count one step."""
        self._losses.append(loss)
        if distillation_loss is not None:
            self._distillation_losses.append(distillation_loss)

    def measure(
        self, step: int, rate: float, exchange_s: float, num_tokens: int | None = None
    ) -> StepMeasured:
        """The event for the steps since the last call. `exchange_s` and `num_tokens` are the site's totals so far."""
        now_s = self._clock()
        duration_s = now_s - self._since_s
        event = StepMeasured(
            step,
            float(torch.stack(self._losses).mean()),
            float(torch.stack(self._distillation_losses).mean()) if self._distillation_losses else None,
            rate,
            len(self._losses) / duration_s if duration_s else 0.0,  # in virtual time, right after a restart
            exchange_s - self._since_exchange_s,
            duration_s,
            tokens_per_s(self._since_num_tokens, num_tokens, duration_s),
        )
        self._since_num_tokens = num_tokens or 0
        self._since_s, self._since_exchange_s = now_s, exchange_s
        self._losses, self._distillation_losses = [], []
        return event
