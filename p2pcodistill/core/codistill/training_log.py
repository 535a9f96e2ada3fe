"""Converts the values that a user's training loop logs into the events from which live views and reports are made."""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable

import torch.distributed as dist
from torch import Tensor, nn

from p2pcodistill.core.models.stopwatch import ACTIVITIES, Stopwatch
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import (
    LengthChanged,
    StepMeasured,
    StepsCounted,
    TimeSpent,
    TrainingEnded,
    TrainingStarted,
)

Number = float | Tensor
"""A float, or a tensor with one element."""
MIN_COUNT_INTERVAL_S, MAX_COUNT_INTERVAL_S = 1.0, 30.0
"""The step count is reported at intervals of 1% of the elapsed time, clamped to these limits, so that a long run has a short
log."""
NUM_SPEED_INTERVALS = 30
"""The speed is averaged over this many intervals, because a site that waits for its neighbours trains in bursts."""
MIN_OUTAGE_S, OUTAGE_FACTOR = 10.0, 4.0
"""A pause is an outage if it exceeds `MIN_OUTAGE_S`, and `OUTAGE_FACTOR` times the longest earlier pause. An outage is
excluded from the speed, which would otherwise be far too low for many intervals. A recurring pause is included from its
second occurrence on."""
MIN_TIME_INTERVAL_S, MAX_TIME_INTERVAL_S = 5.0, 120.0
"""The time per activity is reported at intervals of 5% of the elapsed time, clamped to these limits."""


def to_float(value: Number) -> float:
    """Return `value`, which may require a gradient, as a float."""
    return float(value.detach()) if isinstance(value, Tensor) else float(value)


def tokens_per_s(before: int | None, now: int | None, duration_s: float) -> float | None:
    """Return the tokens per second between two token counts, or None if the site has counted no tokens."""
    return (now - (before or 0)) / duration_s if now and duration_s > 0 else None


class TimeLog:
    """Between `start` and `stop`, periodically passes the time per activity on `stopwatch` to `report`."""

    def __init__(
        self, stopwatch: Stopwatch, report: Callable[[Event], None], clock: Callable[[], float]
    ) -> None:
        self._stopwatch, self._report, self._clock = stopwatch, report, clock
        self._reported_s = dict.fromkeys(ACTIVITIES, 0.0)
        self._due_s: float | None = None

    def start(self) -> None:
        """Start the periodic reports."""
        self._due_s = self._clock() + MIN_TIME_INTERVAL_S

    def stop(self, step: int) -> None:
        """Report the time that has not been reported yet, and stop reporting. Call this at the end of the run."""
        self._stopwatch.switch(None)
        self.report_if_due(step, is_last=True)
        self._due_s = None

    def report_if_due(self, step: int, *, is_last: bool = False) -> None:
        """Report the time per activity if that is due. Call this after each update, and while the site waits."""
        if self._due_s is None or (not is_last and self._clock() < self._due_s):
            return
        # The teachers' GPU time is measured late, and then subtracted from training. The reported totals must not decrease.
        now = {
            each: max(reported_s, self._stopwatch.seconds(each))
            for each, reported_s in self._reported_s.items()
        }
        if now != self._reported_s:
            self._report(
                TimeSpent(step, *(round(now[each] - self._reported_s[each], 4) for each in ACTIVITIES))
            )
        self._reported_s = now
        self._due_s = self._clock() + min(
            max(MIN_TIME_INTERVAL_S, sum(now.values()) / 20), MAX_TIME_INTERVAL_S
        )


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
        self._has_begun, self._num_steps = False, 0
        self._longest_pause_s = 0.0
        # The step, the time and the total exchange time at each count.
        self._counts: deque[tuple[int, float, float]] = deque(maxlen=NUM_SPEED_INTERVALS)

    def count(self, step: int, exchange_s: float, *, is_last: bool) -> None:
        """Call this after every update, to report the step and the speed periodically. The speed excludes the first update,
        which may compile the model, or wait for the other sites."""
        now_s = self._clock()
        if self._counts:
            _, last_s, last_exchange_s = self._counts[-1]
            interval_s = min(max(MIN_COUNT_INTERVAL_S, (now_s - self._started_s) / 100), MAX_COUNT_INTERVAL_S)
            if now_s - last_s <= 0 or (now_s - last_s < interval_s and not is_last):
                return
            self._skip_outage(exchange_s - last_exchange_s, now_s - last_s)
            first_step, first_s, _ = self._counts[0]
            speed = (step - first_step) / (now_s - first_s)
            self._report(StepsCounted(step, speed, exchange_s - last_exchange_s, now_s - last_s))
        self._counts.append((step, now_s, exchange_s))

    def _skip_outage(self, paused_s: float, interval_s: float) -> None:
        """If the pause in the last interval was an outage, shift the earlier counts in time, so that the speed excludes
        it."""
        if max(MIN_OUTAGE_S, OUTAGE_FACTOR * self._longest_pause_s) < paused_s < interval_s:
            moved = [(step, time_s + paused_s, exchange_s) for step, time_s, exchange_s in self._counts]
            self._counts = deque(moved, maxlen=NUM_SPEED_INTERVALS)
        self._longest_pause_s = max(self._longest_pause_s, paused_s)

    def add(
        self,
        step: int,
        *,
        loss: Number | None,
        distillation_loss: Number | None,
        exchange_s: float,
        num_tokens: int | None = None,
    ) -> None:
        """Report the losses and the speed after `step` updates. `exchange_s` and `num_tokens` are totals since the run
        began."""
        self.begin()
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

    def end(self, step: int, *, is_finished: bool, exchange_s: float) -> None:
        """Report the end of training, unless nothing has been logged before."""
        if self._has_begun:
            spent_s = exchange_s - self._first_exchange_s
            self._report(TrainingEnded(step, is_finished, spent_s, self._clock() - self._started_s))
            self._has_begun = False

    def begin(self, num_steps: int = 0, *, is_counted: bool = False) -> None:
        """Report that training has begun, and ends after `num_steps` if these are known. Later calls only report
        a length that has changed by over a hundredth."""
        if self._has_begun:
            if num_steps and abs(num_steps - self._num_steps) > self._num_steps / 100:
                self._num_steps = num_steps
                self._report(LengthChanged(num_steps))
            return
        self._has_begun, self._num_steps = True, num_steps
        parameters = list(self._model.parameters())
        self._report(
            TrainingStarted(
                self._first_step,
                num_steps,
                sum(parameter.numel() for parameter in parameters),
                dist.get_world_size() if dist.is_available() and dist.is_initialized() else 1,
                parameters[0].device.type,
                str(parameters[0].dtype).removeprefix("torch."),
                sum(parameter.numel() for parameter in parameters if not parameter.requires_grad),
                is_counted=is_counted,
            )
        )
