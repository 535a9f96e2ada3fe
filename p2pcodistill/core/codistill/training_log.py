"""Turns what a user's own training loop logs into the events that live views and reports are made from."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping

import torch.distributed as dist
from torch import Tensor, nn

from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import (
    Evaluated,
    StepMeasured,
    TrainingEnded,
    TrainingStarted,
)

Number = float | Tensor
"""A float, or a tensor with one element."""


def to_float(value: Number) -> float:
    """`value`, which may need a gradient, as a float."""
    return float(value.detach()) if isinstance(value, Tensor) else float(value)


def tokens_per_s(before: int | None, now: int | None, duration_s: float) -> float | None:
    """The speed between two counts of a site's tokens; None unless it has counted any."""
    return (now - (before or 0)) / duration_s if now and duration_s > 0 else None


class TrainingLog:
    """The log of `model`'s training, which continues after `step` updates, `num_tokens` and `exchange_s` of exchange.

    `report` is called with each event.
    """

    def __init__(
        self,
        model: nn.Module,
        report: Callable[[Event], None],
        step: int = 0,
        exchange_s: float = 0.0,
        *,
        num_tokens: int = 0,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._model, self._report, self._clock = model, report, clock
        self._first_step = self._last_step = step
        self._started_s = self._last_s = clock()
        self._first_exchange_s = self._last_exchange_s = exchange_s
        self._last_num_tokens = num_tokens
        self._has_begun = False

    def add(
        self,
        step: int,
        *,
        loss: Number | None,
        distillation_loss: Number | None,
        exchange_s: float,
        val_loss: Number | None,
        metrics: Mapping[str, Number],
        num_tokens: int | None = None,
    ) -> None:
        """Report what is known after `step` updates. The exchange has taken `exchange_s` seconds in total, and the
        updates have had `num_tokens`."""
        if not self._has_begun:
            self._begin()
        now_s = self._clock()
        if loss is not None:
            duration_s = now_s - self._last_s
            self._report(
                StepMeasured(
                    step,
                    to_float(loss),
                    None if distillation_loss is None else to_float(distillation_loss),
                    math.nan,
                    (step - self._last_step) / duration_s if duration_s > 0 else 0.0,
                    exchange_s - self._last_exchange_s,
                    duration_s,
                    tokens_per_s(self._last_num_tokens, num_tokens, duration_s),
                )
            )
            self._last_num_tokens = num_tokens or 0
            self._last_step, self._last_s, self._last_exchange_s = step, now_s, exchange_s
        if val_loss is not None:
            named = {name: to_float(value) for name, value in metrics.items()}
            self._report(Evaluated(step, to_float(val_loss), 0.0, named))

    def end(self, step: int, *, is_finished: bool, exchange_s: float) -> None:
        """Report the end of training, unless nothing has been logged before."""
        if self._has_begun:
            spent_s = exchange_s - self._first_exchange_s
            self._report(TrainingEnded(step, is_finished, spent_s, self._clock() - self._started_s))
            self._has_begun = False

    def _begin(self) -> None:
        self._has_begun = True
        parameters = list(self._model.parameters())
        self._report(
            TrainingStarted(
                self._first_step,
                0,  # only the script knows how many there will be
                sum(parameter.numel() for parameter in parameters),
                dist.get_world_size() if dist.is_available() and dist.is_initialized() else 1,
                parameters[0].device.type,
                str(parameters[0].dtype).removeprefix("torch."),
                sum(parameter.numel() for parameter in parameters if not parameter.requires_grad),
            )
        )
