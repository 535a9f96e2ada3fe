"""The validation batches that a loop passes to `loss`: which of them are measured, and what the models predict on these.

The logits that come with a batch may be those of another model, such as a moving average, so the student runs again. A loop
may also load such an average into the student while it validates. Its batches are then put off until after the next update.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from p2pcodistill.core.distributed.meeting import have_all_met
from p2pcodistill.core.teachers.bank import State, map_tensors, own_containers
from p2pcodistill.core.teachers.copying import in_eval_mode
from p2pcodistill.core.teachers.dropout import can_run_again, predict_without_dropout
from p2pcodistill.core.teachers.measurements import Measurements
from p2pcodistill.core.teachers.mixture import MAX_KEPT_BYTES
from p2pcodistill.core.teachers.repeats import tensors_in

if TYPE_CHECKING:
    from p2pcodistill.core.strategies.base import Batch, Context

NUM_BATCHES = 16
"""Teachers run on about so many batches of a validation."""


class ValidationBatches:
    """Adds a sample of one validation to `measured`. The batches of one step are one validation."""

    def __init__(self, context: Context, measured: Measurements) -> None:
        self._context = context
        self._bank = context.teachers
        self.measured = measured
        self.step = -1
        """That of the last validation on this rank."""
        self.trusts_logits = False
        """Whether the loop is known to pass those of the student."""
        self.failure: str | None = None
        """Why a batch could not be measured."""
        self._num_batches = 0
        self._stride = 1
        self._state: State = None
        self._log_losses: list[Tensor] = []
        self._validated_weights: Tensor | None = None
        self._swaps_weights = False
        self._put_off: list[tuple[Batch, torch.autocast]] = []

    def begin(self, step: int, num_expected: int = 0) -> None:
        """Validation data may be sorted, so the sample is spread over the expected number of batches."""
        self.step = step
        self._stride = max(1, math.ceil(num_expected / NUM_BATCHES))
        self._num_batches = 0
        self._state = None
        self._log_losses = []
        self._bank.end_validation()

    def add(self, batch: Batch, step: int, teachers: Collection[str], *, is_asked_for: bool) -> None:
        """Count a batch, and perhaps measure the `teachers` on it. There are none unless a fit is due."""
        if step != self.step:
            self.begin(step, self._num_batches)
            if not (self.trusts_logits or self._swaps_weights or self._bank.student.is_sharded):
                self._validated_weights = self._some_weights()
        index = self._num_batches
        self._num_batches += 1
        if not teachers:
            return
        if is_asked_for or not self.trusts_logits:
            self._note_log_loss(batch)
        if index >= NUM_BATCHES if self._bank.carries_state else index % self._stride:
            return
        if self._swaps_weights and not is_asked_for:
            self._postpone(batch)
        else:
            self._measure(batch, teachers)
        if len(self.measured) >= 2 * NUM_BATCHES or (self.measured.is_full and len(self.measured) > 1):
            self.measured.thin_out()
            self._stride *= 2

    def _note_log_loss(self, batch: Batch) -> None:
        outputs = self._context.gate.outputs
        if type(batch.logits) is not Tensor:  # to gather them would take all ranks
            return
        try:
            mask = None if batch.mask is None else outputs.spread(batch.mask, batch.logits)
            labels = outputs.labels(batch.targets, batch.logits, mask)
        except ValueError:  # only a criterion can read these targets
            return
        self._log_losses.append(outputs.label_loss(batch.logits, labels.to(batch.logits.device)))

    def log_losses(self) -> list[float]:
        """The default loss of the given logits in each batch of the last validation, if a fit was due."""
        return [loss for loss in map(float, self._log_losses) if math.isfinite(loss)]

    def _measure(self, batch: Batch, teachers: Collection[str]) -> None:
        is_sharded = self._bank.student.is_sharded
        if is_sharded and not have_all_met(self._context.ranks, self._bank.device):
            self.failure = "the model is sharded, and only some ranks have called loss on the batch"
            return
        gate = self._context.gate
        has_predicted = False
        try:
            predicted = self._bank.validate(batch.inputs, teachers)
            logits = gate.comparable(self._student_logits(batch))
            has_predicted = True
            mask = None if batch.mask is None else gate.outputs.spread(batch.mask, logits)
            self.measured.add(batch._replace(logits=logits, mask=mask), predicted)
        except Exception as error:  # the script's `forward` and criterion need only work on training batches
            if is_sharded and not (has_predicted and isinstance(error, ValueError)):
                raise  # the other ranks are gathering weights, and this one's next collectives would meet theirs
            self.failure = str(error)

    def _student_logits(self, batch: Batch) -> Tensor:
        model = self._context.model
        forward = self._context.forward
        if self.trusts_logits:
            return batch.logits
        logits = batch.logits
        if self._bank.student.is_sharded:
            with in_eval_mode(model):
                logits, self._state = forward(model, own_containers(batch.inputs), self._state)
        elif can_run_again(model):
            logits, self._state = predict_without_dropout(model, forward, batch.inputs, self._state)
        return logits

    # --- a loop that validates other weights -----------------------------------------------------------------------------

    def _some_weights(self) -> Tensor | None:
        for weight in reversed([*self._context.model.parameters()]):
            if weight.requires_grad and weight.ndim > 1 and type(weight.data) is Tensor:
                return weight.detach()[0].clone()
        return None

    def note_training(self) -> None:
        """Training goes on. Forget a validation that has just measured other weights."""
        validated = self._validated_weights
        self._validated_weights = None
        if validated is None:
            return
        present = self._some_weights()
        if present is not None and not torch.equal(validated, present):
            self._swaps_weights = True
            self.measured.clear()

    def _postpone(self, batch: Batch) -> None:
        num_bytes = sum(each.nbytes for each in tensors_in(self._put_off))
        if len(self._put_off) < NUM_BATCHES and num_bytes < MAX_KEPT_BYTES:
            kind = self._bank.device.type
            autocast = torch.autocast(kind, enabled=torch.is_autocast_enabled(kind))
            self._put_off.append((map_tensors(torch.clone, batch), autocast))

    def catch_up(self, teachers: Collection[str]) -> None:
        """After an update: measure the batches that have been put off."""
        while self._put_off:
            batch, autocast = self._put_off.pop(0)
            with torch.no_grad(), autocast:
                self._measure(batch, teachers)
