"""Distillation on shared examples, also known as federated distillation (FedMD, Li and Wang 2019).

    loss += weight * psi(mean over teachers j of p_j(x), p_i(x))    for x drawn from the shared examples

The shared examples are a public data set that all sites have. Only the predictions p_j on them are sent (`predictions`),
so the models may differ. Each table of predictions is evaluated as a whole before it is used (`gate`).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor

from p2pcodistill.core.strategies.base import Batch, Context, WeightSubstitute
from p2pcodistill.core.strategies.distillation.strategy import Distillation
from p2pcodistill.core.strategies.distillation.teacher_batch import TeacherBatch
from p2pcodistill.core.strategies.shared_examples.gate import PredictionGate
from p2pcodistill.core.strategies.shared_examples.predictions import SharedPredictions


class SharedDistillation(Distillation):
    """The strategy that `shared=` selects, in place of distillation on the student's own batches. `own` are the student's
    predictions."""

    name = "shared"

    def __init__(self, own: SharedPredictions) -> None:
        super().__init__()
        self._own = own
        self._drawn_batch: Batch | None = None
        self.stand_in = WeightSubstitute(own.student, own.part)

    def setup(self, context: Context) -> None:
        super().setup(context)
        self._context = context
        self._table_gate = PredictionGate(self._own, context.teachers, context.config.gate_margin)
        self._own.seed(context.ranks.rank)

    def _admits(self, teacher: str) -> bool:
        return self._table_gate.admits(teacher)

    def loss(self, batch: Batch, step: int) -> Tensor | None:
        """Return the distillation loss on a sample of the shared examples, ignoring `batch`. The student only runs on
        them if a teacher does, or if a check has already drawn a sample."""
        drawn, self._drawn_batch = self._drawn_batch, None
        if drawn is None and not self.running(step):
            self.last_loss = None
            return None
        return super().loss(drawn or self._draw(), step)

    def teacher_batch_for(self, batch: Batch) -> TeacherBatch:
        self._drawn_batch = self._draw()
        return super().teacher_batch_for(self._drawn_batch)

    def _draw(self) -> Batch:
        rows = self._own.draw()
        return Batch(self._own.predict(rows), rows, None, None)

    def before_publish(self, step: int) -> bool:
        """Recompute the student's table, unless that would exceed its time budget, and evaluate the teachers' tables
        against it."""
        if not self._own.renew(self._context.ranks, self._context.clock):
            return False
        for teacher in self._context.teachers.versions:
            self.after_load(teacher, step)
        return True

    def before_last_publish(self, step: int) -> None:
        self._own.renew_alone()

    def after_load(self, teacher: str, step: int) -> None:
        if (decision := self._table_gate.decide(teacher)) is not None:
            self._context.report(self._context.teachers.event_of(decision, step))

    def state_dict(self) -> dict[str, Any]:
        return self._own.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._own.load_state_dict(state)
