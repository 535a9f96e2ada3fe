"""The numbers that `Codistiller.metrics` returns. Reading them needs no collective and never synchronizes with the GPU."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping

import torch
from torch import Tensor

from p2pcodistill.core.codistill.exchange import Exchange, TotalsExchange
from p2pcodistill.core.codistill.wiring import CodistillerComponents
from p2pcodistill.core.distributed.devices import has_arrived, record_event
from p2pcodistill.core.models.subclasses import strip_metadata
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import WeightsAveraged


def per_teacher(metric: str, values: Mapping[str, float]) -> dict[str, float]:
    """`values` under the keys `METRIC/TEACHER`, which TensorBoard and W&B show as one group."""
    return {f"{metric}/{teacher}": value for teacher, value in values.items()}


class _HostScalar:
    """The newest value in a series of scalars whose copy to the host is complete. Values on a GPU are copied
    asynchronously."""

    def __init__(self) -> None:
        self._newest: Tensor | None = None
        self._in_flight: deque[tuple[Tensor, torch.cuda.Event]] = deque()

    def update(self, value: Tensor | None) -> None:
        """Add a value to the series. None ends the series."""
        if value is not None and value.is_cuda:
            self._collect()
            copy = strip_metadata(value).to("cpu", non_blocking=True)
            self._in_flight.append((copy, record_event(torch.cuda.current_stream(value.device))))
        else:
            self._newest = value
            self._in_flight.clear()

    def _collect(self) -> None:
        while self._in_flight and has_arrived(self._in_flight[0][1]):
            self._newest = self._in_flight.popleft()[0]

    def read(self) -> float | None:
        """Return the newest value on the host, or None if there is none."""
        self._collect()
        return None if self._newest is None else float(self._newest)


class MetricsCollector:
    """One rank's metrics. The rank counts its own launch; the node adds the traffic and the earlier launches of the run."""

    def __init__(self, exchange: Exchange | TotalsExchange | None) -> None:
        self._exchange = exchange
        self._distillation_loss = _HostScalar()
        self._num_averaged = 0

    def note_event(self, event: Event) -> None:
        """Call this with each event that the rank reports."""
        self._num_averaged += isinstance(event, WeightsAveraged)

    def after_update(self, distillation_loss: Tensor | None) -> None:
        """Call this after each optimizer step, with the distillation loss of its last batch."""
        self._distillation_loss.update(distillation_loss)

    def read(self, parts: CodistillerComponents, step: int) -> dict[str, float]:
        """The metrics after `step` optimizer steps. Those that are unknown or do not apply are left out."""
        context = parts.context
        metrics: dict[str, float] = {}
        if (loss := self._distillation_loss.read()) is not None:
            metrics["distillation_loss"] = loss
        weights = dict.fromkeys(context.teachers.teachers, 0.0) | parts.teaching.loss_weights(step)
        metrics |= per_teacher("teacher_weight", weights)
        metrics |= per_teacher("teacher_staleness_steps", context.limits.staleness_steps)
        metrics |= parts.collaboration.metrics()
        num_averaged, waiting_s = self._num_averaged, parts.stopwatch.seconds("waiting")
        if isinstance(self._exchange, TotalsExchange) and (totals := self._exchange.totals) is not None:
            metrics |= {"sent_bytes": totals.num_bytes_sent, "received_bytes": totals.num_bytes_received}
            num_averaged += totals.num_averaged_earlier
            waiting_s += totals.waiting_earlier_s
        if context.config.averaging_share and context.teachers.teachers:
            metrics["averaging_steps"] = num_averaged
        return metrics | {"waiting_seconds": waiting_s}
