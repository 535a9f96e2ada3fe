"""A sample of the validation batches that a loop has shown, on which student and teachers run between two updates.

The logits that come with a batch are not used for that: they may be those of another model, such as a moving average.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Collection

from torch import Tensor

from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.shards import full_tensor
from p2pcodistill.core.teachers.bank import Forward, State, TeacherBank, own_containers
from p2pcodistill.core.teachers.batch import Batch, KeptBatch
from p2pcodistill.core.teachers.copying import leaving_no_trace
from p2pcodistill.core.teachers.gate import Gate
from p2pcodistill.core.teachers.mixture import MAX_KEPT_BYTES
from p2pcodistill.core.teachers.predictions import Predictions

NUM_BATCHES = 16
"""The most that are kept of a validation."""


class ShownBatches:
    """This rank's part of the validation after `step` updates."""

    def __init__(self, bank: TeacherBank, gate: Gate, ranks: Ranks, step: int) -> None:
        self._bank, self._gate, self._ranks = bank, gate, ranks
        self.step = step
        self.kept: list[KeptBatch] = []
        self.first = Predictions(gate.outputs, gate.criterion, ranks)
        """The logits that came with the first batch, if there is a criterion."""
        self.failure = "only some ranks have one"
        """Why `predict` may have added nothing."""
        self._losses: list[Tensor] = []
        self._num_batches = 0
        self._stride = 1

    def add(self, batch: Batch) -> None:
        """Validation data may be sorted, so the sample is spread over them, unless a state is carried through them."""
        if type(batch.logits) is Tensor:  # to gather others would take all ranks
            with contextlib.suppress(Exception):  # `predict` tells what is wrong with a batch
                self._note_loss(batch)
        if self._num_batches % self._stride == 0 and self._is_full and not self._bank.carries_state:
            self.kept = self.kept[::2]
            self._stride *= 2
        if self._num_batches % self._stride == 0 and not self._is_full:
            self.kept.append(KeptBatch(*batch[1:], self._bank.device))
        self._num_batches += 1

    @property
    def _is_full(self) -> bool:
        return len(self.kept) >= NUM_BATCHES or sum(each.num_bytes for each in self.kept) > MAX_KEPT_BYTES

    def _note_loss(self, batch: Batch) -> None:
        outputs, criterion = self._gate.outputs, self._gate.criterion
        logits, _, targets, mask = batch = self._spread(batch)
        if criterion is None:
            targets = outputs.labels(targets, logits, mask).to(logits.device)
        elif not self._losses:
            self.first.add(batch, {})
        self._losses.append((criterion or outputs.label_loss)(logits, targets))

    def _spread(self, batch: Batch) -> Batch:
        mask = batch.mask
        return batch if mask is None else batch._replace(mask=self._gate.outputs.spread(mask, batch.logits))

    def losses(self) -> list[float]:
        """Those of the logits that came with the batches."""
        return [loss for loss in map(float, self._losses) if math.isfinite(loss)]

    def predict(self, forward: Forward, teachers: Collection[str], into: Predictions) -> None:
        """On every rank: run the student and these `teachers`. Raises what `forward` and the criterion raise."""
        student = self._bank.student
        if student.is_sharded:
            del self.kept[self._ranks.min_max(len(self.kept))[0] :]
        models = {"": student.module} | {name: self._bank.teachers[name].module for name in teachers}
        states: dict[str, State] = {}
        with leaving_no_trace(student.module, keeps_hooks=student.is_sharded):
            for batch in self.kept:
                if not self._num_batches:  # they were drawn one by one, and do not continue each other
                    states.clear()
                with batch.opened() as (inputs, targets, mask):
                    predicted = {}
                    for name, model in models.items():
                        logits, states[name] = forward(model, own_containers(inputs), states.get(name))
                        predicted[name] = full_tensor(logits)
                    own = self._gate.comparable(predicted.pop(""))
                    try:
                        into.add(self._spread(Batch(own, inputs, targets, mask)), predicted)
                    except ValueError as error:  # sharded ranks have to go on together
                        self.failure = str(error)
