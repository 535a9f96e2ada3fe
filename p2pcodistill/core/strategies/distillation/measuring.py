"""Passes the training batches, and the teachers' predictions on them, to the gate and to the fit of the distillation
weights. These measurements decide which teachers later updates use (`selection`)."""

from __future__ import annotations

import torch
from torch import Tensor

from p2pcodistill.core.losses.batch_checks import GatedPrediction
from p2pcodistill.core.models.batch import Batch
from p2pcodistill.core.models.subclasses import strip_metadata
from p2pcodistill.core.strategies.distillation.teacher_batch import TeacherBatch
from p2pcodistill.core.teachers.gate import Gate
from p2pcodistill.core.validation.fit import TeacherWeightFit


class BatchMonitor:
    """Measures the training batches of one rank. `fit` is None if the weights are fixed."""

    def __init__(self, gate: Gate, fit: TeacherWeightFit | None) -> None:
        self._gate, self._fit = gate, fit

    def wants_batch(self, step: int) -> bool:
        """While distillation is deferred, batches are needed to measure the student's training loss."""
        return (
            self._gate.outputs.kind != "none" and self._fit is not None and self._fit.need.wants_batch(step)
        )

    def measure_student(self, batch: Batch, step: int) -> None:
        """Call this for every training batch, whether teachers run or not. Its mask has the axes of the logits."""
        if self._fit is None:
            return
        self._fit.note_batch(batch)
        if self.wants_batch(step):  # gather on all ranks, even if a batch has no targets
            with torch.no_grad():
                batch = batch._replace(logits=self._gate.comparable(batch.logits))
            if (labels := self.labels(batch)) is not None:
                self._fit.need.note_batch(self._gate.outputs, batch.logits, labels, step)

    def measure_teachers(
        self, batch: TeacherBatch, predictions: dict[str, Tensor], step: int
    ) -> dict[str, GatedPrediction]:
        """Return each prediction with a flag for whether it may be used for this batch. This empties `predictions`."""
        if self._fit is not None and predictions:
            self._fit.probe(Batch(*batch[:4]), predictions, step, batch.postprocessing)
        return self._gate.watch(batch.logits, predictions, batch.targets, batch.mask)

    def labels(self, batch: Batch) -> Tensor | None:
        """The labels for the default loss; None if the targets are of another kind."""
        outputs = self._gate.outputs
        try:
            labels = outputs.labels(strip_metadata(batch.targets), batch.logits, batch.mask)
        except ValueError:
            return None
        if outputs.kind is None and self._gate.compares_numbers and labels.is_floating_point():
            return None  # such targets need not be probability distributions
        return labels.to(batch.logits.device, non_blocking=labels.is_cpu)
