"""Compares the student's predictions with those of its teachers: the distillation loss psi.

All distillation uses `TeacherComparison`: on training batches, on further inputs, in the dry run, and from the frozen
teachers of a global model. These only differ in their inputs and teachers.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from p2pcodistill.core.distributed.shards import full_tensor
from p2pcodistill.core.losses.batch_checks import GatedPrediction, mask_invalid_teachers
from p2pcodistill.core.losses.head_logits import gather_like, graph_output, materialize
from p2pcodistill.core.losses.masks import without_padding, zero_outside
from p2pcodistill.core.models.forward import State, all_tensors, part_of_shape
from p2pcodistill.core.models.subclasses import strip_metadata
from p2pcodistill.core.strategies.base import Batch, Context, TeacherLoss
from p2pcodistill.core.strategies.distillation.layout import LoopLayout
from p2pcodistill.core.strategies.distillation.teacher_batch import BATCH_NOT_FIRST, TeacherBatch
from p2pcodistill.errors import ConfigError

_COPY = ""
"""The teacher name for a copy of the student. No site can have this name."""


class TeacherComparison:
    """Computes the distillation loss. A `custom_loss` replaces the configured one. With `skips_padding`, a batch without
    a mask ignores the positions whose target is -100."""

    def __init__(
        self, context: Context, custom_loss: TeacherLoss | None = None, *, skips_padding: bool = False
    ) -> None:
        self._context, self._gate = context, context.gate
        self._custom_loss, self._skips_padding = custom_loss, skips_padding
        self._layout = LoopLayout(context)

    def spread_mask(self, batch: Batch) -> Batch:
        """Return the `batch` with its mask expanded to the axes of the logits. Raises ValueError if the mask has the
        wrong shape."""
        mask = batch.mask
        return batch if mask is None else batch._replace(mask=self._gate.outputs.spread(mask, batch.logits))

    def whole(self, batch: Batch) -> TeacherBatch:
        """Convert a `batch` that the script has passed to a `TeacherBatch` with all of its examples."""
        return TeacherBatch.of(self.spread_mask(batch._replace(logits=self._gate.comparable(batch.logits))))

    def align(self, name: str, outputs: Any, batch: TeacherBatch) -> Tensor:
        """Convert the `outputs` of the model `name` to the form of the student's logits, by applying the training loop's
        rearrangement, post-processing and mask."""
        if self._gate.outputs.kind == "none":
            outputs = self._one_tensor(outputs, batch.logits)
        if batch.traced is not None and isinstance(batch.traced.logits, Tensor):
            outputs = gather_like(outputs, batch.logits)
            is_cut = batch.traced.logits.shape != batch.logits.shape
            if (rearrangement := self._layout.find(outputs, batch.traced, is_cut=is_cut)) is None:
                # The layout is not known yet. Using the student's own prediction as the target gives no gradient.
                return batch.logits.detach()
            if is_cut and rearrangement.source_axis(0) % outputs.ndim:
                raise ConfigError(BATCH_NOT_FIRST)
            outputs = rearrangement(outputs)
        bank = self._context.teachers
        is_copy = name not in bank.teachers or bank.is_like_student(name)
        theirs = batch.postprocessing.of(outputs, batch.logits, is_copy=is_copy)
        return zero_outside(batch.mask, theirs) if theirs.shape == batch.logits.shape else theirs

    def _one_tensor(self, outputs: Any, logits: Tensor) -> Any:
        """Reduce outputs that are not distilled, and may have any structure, to one tensor for the gate. That is the part
        that its criterion takes, or else the maximum of all outputs, which shows whether they are finite."""
        if self._gate.criterion is not None or not isinstance(logits, Tensor):
            return part_of_shape(outputs, logits.shape)
        tops = [
            full_tensor(each).max().float().to(logits.device) for each in all_tensors(outputs) if each.numel()
        ]
        return torch.stack([logits.new_zeros((), dtype=torch.float32), *tops]).max().expand(logits.shape)

    def psi(
        self,
        batch: TeacherBatch,
        predictions: Mapping[str, Tensor | GatedPrediction],
        shares: Mapping[str, float],
    ) -> Tensor:
        """Return the distillation loss between the student's prediction and the mean of the teachers' predictions,
        weighted by their `shares`.

        A teacher is left out if its prediction is not finite, or if the gate has excluded it from this batch.
        """
        teachers = [
            each if isinstance(each, GatedPrediction) else self._gate.check_finite(each, batch.logits)
            for each in map(predictions.__getitem__, shares)
        ]
        weights, has_any = mask_invalid_teachers([*shares.values()], [each.is_sound for each in teachers])
        mask = batch.mask
        if mask is None and self._skips_padding:
            mask = without_padding(self._gate.outputs, batch.logits, strip_metadata(batch.targets))
        if self._custom_loss is not None:
            whole = Batch(materialize(batch.logits), batch.inputs, batch.targets, mask)
            return (
                self._custom_loss.distil(whole, [materialize(each.logits) for each in teachers], weights)
                * has_any
            )
        tops = [each.tops for each in teachers if each.tops is not None]
        have_tops = len(tops) == len(teachers)
        psi = self._gate.outputs.distillation_loss(
            batch.logits if batch.uncut is None else batch.uncut,
            [each.given if have_tops else each.logits for each in teachers],
            weights,
            self._context.config,
            mask=mask,
            num_rows=None if batch.uncut is None else batch.logits.shape[0],
            tops=tops if have_tops else None,
        )
        return psi * has_any

    def dry_run(self, batch: TeacherBatch, prediction: Tensor) -> None:
        """Compute psi and its gradient, and discard both, so that an out-of-memory error occurs now and not after
        burn-in. No parameter's `.grad` is changed, not even that of a custom loss."""
        leaf = batch.logits.detach().requires_grad_()
        psi = self.psi(batch._replace(logits=leaf, uncut=None), {_COPY: prediction}, {_COPY: 1.0})
        if psi.requires_grad:
            torch.autograd.grad(psi, graph_output(leaf), allow_unused=True)

    def predict(self, copy: nn.Module, batch: Batch, state: State) -> tuple[TeacherBatch, Tensor, State]:
        """Run a `copy` of the student that is not in the teacher bank on a whole training batch. Returns that batch, the
        prediction and the copy's next recurrent state."""
        with torch.no_grad():
            outputs, state = self._context.forward(copy, batch.inputs, state)
        whole = self.whole(batch)._replace(traced=batch)
        return whole, self.align(_COPY, outputs, whole), state

    def psi_of_copy(self, copy: nn.Module, batch: Batch, state: State) -> tuple[Tensor, State]:
        """Return psi with such a `copy` as the only teacher, and the copy's next recurrent state."""
        whole, prediction, state = self.predict(copy, batch, state)
        return self.psi(whole, {_COPY: prediction}, {_COPY: 1.0}), state
