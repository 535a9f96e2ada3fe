"""What a student hands over to those who learn from it: copies of itself, or of the average of its weights."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor

from p2pcodistill.core.checkpoint.initial_weights import Start
from p2pcodistill.core.codistill.ema import MovingAverage
from p2pcodistill.core.codistill.exchange import Exchange
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.teachers.copying import in_training_mode
from p2pcodistill.core.teachers.part import ModelPart
from p2pcodistill.core.teachers.schedule import averaging_is_due
from p2pcodistill.core.telemetry.training_events import SnapshotSkipped
from p2pcodistill.errors import SchemaMismatchError


class Publisher:
    """Publishes `model` on `exchange`. With `on_device`, snapshots stay on the model's device.

    With `tells_start`, snapshots tell what the model started from, which is `start`. Of a sharded model, every rank has a
    publisher, and all but the one that `is_rank_zero` only hand their parts over.
    """

    def __init__(
        self,
        model: ModelPart,
        config: CodistillationConfig,
        exchange: Exchange,
        *,
        on_device: bool,
        start: Start,
        tells_start: bool,
        is_rank_zero: bool = True,
    ) -> None:
        self._model, self._config, self._exchange = model, config, exchange
        self._start, self._tells_start = start, tells_start
        self.on_device, self._is_rank_zero = on_device, is_rank_zero
        self._schema = model.schema()
        self._average: MovingAverage | None = None
        if config.published_average_decay > 0:
            self._average = MovingAverage(model, config.published_average_decay)
        self.last_step: int | None = None
        """The step of the last snapshot; None before the first."""
        self.has_told_last = False
        """Whether that snapshot was published as the last one of training."""

    def update_average(self, num_steps: int) -> None:
        """Call this after each update, to include the model in the average if it counts by now."""
        if self._average is not None and averaging_is_due(self._config, num_steps):
            self._average.update()

    def publish(self, num_steps: int, *, is_last: bool = False) -> None:
        """Publish the model after `num_steps` updates, or its average, unless this or a later step has been published."""
        if self.last_step is not None and self.last_step >= num_steps:
            return
        if self._average is not None and self._average.has_begun:
            snapshot = self._average.take_snapshot(num_steps, on_device=self.on_device)
        else:
            with in_training_mode(self._model.module):
                if self._model.schema() != self._schema:
                    why = (
                        "the model's tensors have changed since p2pcodistill.join, and no peer could use them: buffers that "
                        "change their shape need persistent=False"
                    )
                    self._exchange.report(SnapshotSkipped(num_steps, SchemaMismatchError.reason, why))
                    return
                if not self._is_rank_zero:
                    self._model.help_with_snapshot()
                    self.last_step, self.has_told_last = num_steps, is_last
                    return
                snapshot = self._model.take_snapshot(num_steps, on_device=self.on_device)
        start = self._start
        self._exchange.publish(
            start.mark(snapshot, is_last=is_last) if self._tells_start else start.limit_error(snapshot)
        )
        self.last_step, self.has_told_last = num_steps, is_last

    def shift(self, moved: Mapping[str, Tensor]) -> None:
        """Weights of other sites have moved the model by this much."""
        if self._average is not None:
            self._average.shift(moved)

    def state_dict(self) -> dict[str, Any] | None:
        """The average, if there is one."""
        return None if self._average is None else self._average.state_dict()

    def load_state_dict(self, saved: Mapping[str, Any] | None) -> None:
        """Continue from what `state_dict` returned."""
        if self._average is not None and saved is not None:
            self._average.load_state_dict(saved)
