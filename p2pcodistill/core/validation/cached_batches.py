"""Caches a sample of the validation batches that a loop passes to `Codistiller.loss`, so that the student and the
teachers can run on them between two updates.

The logits that come with a batch are not used for that: they may be those of another model, such as a moving average.
Until `replay` has confirmed that a later run gives the same result, the models also run immediately.
"""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Collection, Iterator
from typing import Any

import torch
from torch import Tensor

from p2pcodistill.core.distributed.barriers import try_barrier
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.shards import full_tensor
from p2pcodistill.core.losses.masks import MASKED_LOGIT, are_masked
from p2pcodistill.core.losses.mixture import MAX_KEPT_BYTES
from p2pcodistill.core.models.batch import Batch, CachedBatch
from p2pcodistill.core.models.compilation import eagerly
from p2pcodistill.core.models.copying import isolated_eval, same_random_numbers
from p2pcodistill.core.models.forward import Forward, State, own_containers, part_of_shape
from p2pcodistill.core.teachers.bank import TeacherBank
from p2pcodistill.core.teachers.gate import Gate
from p2pcodistill.core.validation.predictions import CachedPredictions
from p2pcodistill.core.validation.replay import ReplayCheck, ReplayResult

NUM_BATCHES = 16
"""The maximum number of batches that are cached from one validation."""


class CachedValidationBatches:
    """This rank's batches of the validation after `step` updates."""

    def __init__(self, bank: TeacherBank, gate: Gate, ranks: Ranks, forward: Forward, step: int) -> None:
        self._bank, self._gate, self._ranks, self._forward = bank, gate, ranks, forward
        self.step = step
        self.kept: list[CachedBatch] = []
        self.first = CachedPredictions(gate.outputs, gate.criterion, ranks)
        """The logits that the loop passed with the first batch, if the script has its own criterion."""
        self.failure = "only some ranks have one"
        """The reason to report if `predict` has added no predictions."""
        self.check: ReplayCheck | None = None
        self.replay = ReplayResult.SAME
        """The result of the `check`."""
        self.at_once: tuple[Collection[str], CachedPredictions] | None = None
        """The teachers that run together with the student on each batch as soon as the loop passes it, and their
        predictions."""
        self._states: dict[str, State] = {}
        self._losses: list[Tensor] = []
        self._num_batches = self._batch_size = 0
        self._stride = 1
        self._has_trained_since = self._is_check_due = False

    def add(self, batch: Batch) -> None:
        """Add a validation batch to the sample. Validation data may be sorted, so the sample is spread evenly over the
        batches. For a model with a recurrent state, it consists of the first batches instead."""
        if type(batch.logits) is Tensor:  # gathering other types would need all ranks
            with contextlib.suppress(Exception):  # `predict` reports what is wrong with a batch
                self._note_loss(batch)
        if self._num_batches % self._stride == 0 and self._is_full and not self._bank.runner.carries_state:
            self._thin_out()
        if self._num_batches % self._stride == 0 and not self._is_full:
            self._keep(self._cached(batch))
        self._num_batches += 1

    def _cached(self, batch: Batch) -> CachedBatch:
        kept, gate = CachedBatch(*batch[1:], self._bank.device), self._gate
        kept.logits_shape = batch.logits.shape
        may_mask = gate.loop_steps is not None and gate.outputs.kind not in ("numbers", "none")
        if may_mask and type(batch.logits) is Tensor and (masked := are_masked(batch.logits)).any():
            kept.masked_classes = masked.cpu()
            kept.num_bytes += masked.nbytes
        return kept

    def _postprocess(self, logits: Any, batch: CachedBatch) -> Any:
        """Apply the training loop's rearrangement, post-processing and class mask to a model's outputs."""
        if self._gate.outputs.kind == "none":
            logits = part_of_shape(logits, batch.logits_shape)
        if not isinstance(logits, Tensor):
            return logits
        logits = self._gate.rearrangement.to_shape(logits, batch.logits_shape)
        logits, masked = self._gate.like_loop(logits), batch.masked_classes
        if masked is None or masked.shape != logits.shape:
            return logits
        return logits.masked_fill(masked.to(logits.device), MASKED_LOGIT)

    @property
    def size(self) -> int:
        """The approximate number of elements in a model's outputs on all cached batches. It is 0 until a model has
        run."""
        return self._batch_size * len(self.kept)

    def _thin_out(self) -> None:
        del self.kept[1::2]
        self._stride *= 2
        if self.at_once is not None:
            self.at_once[1].thin_out()

    def _keep(self, batch: CachedBatch) -> None:
        if self.at_once and self._bank.student.is_sharded and not try_barrier(self._ranks, self._bank.device):
            return
        self.kept.append(batch)
        self._has_trained_since, self._is_check_due = False, True
        with self._recording_errors():
            if self.check is not None:
                self.check.note(batch)
            if self.at_once is not None:
                # Run eagerly, since compiled code could overwrite the logits that the script has just passed.
                with same_random_numbers(self._bank.device), self._as_teacher():
                    eagerly(functools.partial(self._run, batch, *self.at_once, self._states))

    def note_training(self) -> None:
        """Record that a training batch has arrived, so the loop's variables no longer belong to this validation."""
        self._has_trained_since = self._is_check_due = True
        if self.check is not None and self.check.needs_student:
            self.end_check()

    def end_check(self) -> None:
        """Complete a pending replay check. Call this before a replay, and before new teacher checkpoints are loaded. The
        check becomes pending again once the loop has trained."""
        if self.check is not None and self.check.seen and self._is_check_due:
            found, self._is_check_due = ReplayResult.OTHER, False
            with self._recording_errors():
                found = self.check.compare()
            self.replay = max(self.replay, found)
            if self._has_trained_since:
                self.check.close()

    @contextlib.contextmanager
    def _recording_errors(self) -> Iterator[None]:
        """Run without gradients, and record an error in `failure` unless the model is sharded. Inference mode is
        disabled: a teacher may cache tensors, and its next checkpoint could not overwrite inference tensors."""
        try:
            with torch.inference_mode(False), torch.no_grad():
                yield
        except Exception as error:
            if self._bank.student.is_sharded:  # the other ranks are in an all-gather
                raise
            self.failure = f"{type(error).__name__}: {error}"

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
        """Return the finite losses of the logits that the loop passed with its batches."""
        return [loss for loss in map(float, self._losses) if math.isfinite(loss)]

    def predict(self, teachers: Collection[str], into: CachedPredictions) -> None:
        """Run the student and these `teachers` on the cached batches, and add their predictions `into` the cache. All
        ranks have to call this. Errors of `forward` and of the criterion propagate."""
        if self._bank.student.is_sharded:
            del self.kept[self._ranks.min_max(len(self.kept))[0] :]
        states: dict[str, State] = {}
        with self._as_teacher():
            for batch in self.kept:  # batches from `draw` share no recurrent state
                self._run(batch, teachers, into, states if self._num_batches else {})

    def _as_teacher(self) -> contextlib.AbstractContextManager[None]:
        return isolated_eval(self._bank.student.module, keeps_hooks=self._bank.student.is_sharded)

    def _run(
        self, batch: CachedBatch, teachers: Collection[str], into: CachedPredictions, states: dict[str, State]
    ) -> None:
        student = self._bank.student
        models = {"": student.module} | {name: self._bank.teachers[name].module for name in teachers}
        with batch.opened() as (inputs, targets, mask):
            predicted = {}
            for name, model in models.items():
                logits, states[name] = self._forward(model, own_containers(inputs), states.get(name))
                logits = self._postprocess(full_tensor(logits), batch)
                # With CUDA graphs, the next model's call overwrites this output.
                predicted[name] = logits.clone() if teachers and isinstance(logits, Tensor) else logits
            own = self._gate.comparable(predicted.pop(""))
            self._batch_size = max(self._batch_size, math.prod(own.shape))
            try:
                into.add(self._spread(Batch(own, inputs, targets, mask)), predicted)
            except ValueError as error:  # the ranks of a sharded model have to stay in step
                self.failure = str(error)
