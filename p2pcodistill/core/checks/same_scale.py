"""Checks that the teachers' logits have the same scale as those passed to `Codistiller.loss`, after the loop's own
post-processing has been applied to them (`teachers.logit_postprocessing`).

In the first updates, the student runs once more as a teacher would, but with batch statistics. Comparing the two results
reveals a scale factor that the autograd graph does not show: if it is applied in compiled code, if the script passes
`HeadLogits`, or if it calls the model's submodules instead of the model.

Whether this pass is needed depends on the batch, and it may contain collectives, such as those of `SyncBatchNorm`. So
with several ranks, it is deferred until after the update, and runs if all of them need it.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import torch
from torch import Tensor
from torch.linalg import vector_norm as norm

from p2pcodistill.core.checks.base import Check
from p2pcodistill.core.checks.same_batch import passes_own_inputs
from p2pcodistill.core.losses.masks import are_masked
from p2pcodistill.core.losses.patterns import some_rows
from p2pcodistill.core.models.batch import CachedBatch
from p2pcodistill.core.models.compilation import compiler_stance
from p2pcodistill.core.models.copying import isolated_eval, same_random_numbers
from p2pcodistill.core.models.cuda_graphs import preserving_graph_outputs
from p2pcodistill.core.models.forward import forward_stateless, own_containers
from p2pcodistill.core.models.logit_transforms import ElementwiseOp, apply_ops
from p2pcodistill.core.models.sharding import reshard
from p2pcodistill.core.models.trial_runs import is_transient_error
from p2pcodistill.core.strategies.base import Batch, Context
from p2pcodistill.core.strategies.distillation.strategy import Distillation
from p2pcodistill.core.teachers.logit_postprocessing import BatchPostprocessing, TraceState
from p2pcodistill.errors import ConfigError

_MAX_UPDATES = 20
_NUM_GAPS = 8
"""So many updates have to show a gap before any shows none, unless one leaves no doubt."""
_GAPS = ((0.9, 1.5), (0.5, 3.0))
"""Logits that correlate this well with the pass may differ from it by less than this factor."""
_CERTAIN, _MIN_NUMBERS = 0.999, 16
_SAME, _UNKNOWN, _GAP, _CERTAIN_GAP = range(4)


class LogitScaleCheck(Check):
    """Passes each batch's post-processing to `distillation`, and raises ConfigError if a large one cannot be determined."""

    def __init__(self, context: Context, distillation: Distillation) -> None:
        self._context, self._distillation = context, distillation
        self._loop = distillation.loop
        self._num_left, self._num_gaps = _MAX_UPDATES, 0
        self._finding: int | None = None
        self._put_off: tuple[Tensor, tuple[ElementwiseOp, ...], CachedBatch] | None = None
        self._factor, self._is_followed = 1.0, False

    def before_loss(self, batch: Batch) -> Batch:
        context = self._context
        if not passes_own_inputs(context, batch):
            change = self._loop.follow(
                batch.logits, batch.inputs, context.gate.outputs, context.gate.rearrangement
            )
            if change.outputs is not None and not (self._num_left or change.is_shifted):
                change = replace(change, outputs=None)  # they may be a language model's
            self._distillation.change = change
            if batch.logits.numel():
                context.gate.loop_steps = change.lasting_steps(context.gate.outputs)
        return batch

    def after_loss(self, batch: Batch, term: Tensor | None) -> None:
        change, self._distillation.change = self._distillation.change, BatchPostprocessing()
        if not self._num_left or self._finding is not None or change.sight is TraceState.NEXT_TIME:
            return
        context, self._is_followed = self._context, change.sight is TraceState.FOLLOWED
        # A script's own `forward` may sharpen or soften its teachers on purpose.
        is_meant = change.sight is TraceState.UNCHANGED and context.forward is not forward_stateless
        if change.logits is None or is_meant or context.teachers.runner.carries_state:
            self._finding = _SAME
            return
        given = some_rows(batch.logits if change.outputs is None else change.outputs).clone()
        steps = change.steps if change.outputs is None else ()
        if context.ranks.world_size == 1 and context.teachers.student.can_run_before_backward:
            self._finding = self._compare(given, steps, batch.inputs)
        else:
            self._finding = _UNKNOWN
            self._put_off = given, steps, CachedBatch(batch.inputs, None, None, context.teachers.device)

    def after_update(self, step: int) -> None:
        """On every rank: draw the conclusion."""
        self._loop.end_update()
        if not self._num_left:
            return
        ranks, put_off, self._put_off = self._context.ranks, self._put_off, None
        if ranks.min_max(put_off is not None)[0] and put_off is not None:
            given, steps, kept = put_off
            with kept.opened() as (inputs, _, _):  # an early update may double the logits, too
                self._finding = min(self._compare(given, steps, inputs), _GAP)
            reshard(self._context.model)
        finding, _ = ranks.min_max(_UNKNOWN if self._finding is None else self._finding)
        self._finding = None
        self._num_left = 0 if finding == _SAME else self._num_left - 1
        self._num_gaps += finding == _GAP
        if finding == _CERTAIN_GAP or self._num_gaps == _NUM_GAPS:
            self._num_left = self._num_gaps = 0
            # As a teacher, the model may apply the loop's factor itself.
            if ranks.min_max(self._is_followed)[1]:
                self._loop.give_up()
                self._num_left = _MAX_UPDATES
            elif self._context.config.averaged_do_not_teach:  # so it may never have a teacher
                self._context.warn(str(_refusal(self._factor)))
            else:
                raise _refusal(self._factor)

    def after_training(self, step: int) -> None:
        self._loop.close()

    def before_close(self, step: int) -> None:
        self._loop.close()

    def _compare(self, given: Tensor, steps: tuple[ElementwiseOp, ...], inputs: Any) -> int:
        """`given` should be some rows of the model's outputs after these `steps`."""
        model, bank = self._context.model, self._context.teachers
        is_sharded = bank.student.is_sharded
        try:
            with (
                same_random_numbers(bank.device),
                compiler_stance("eager_on_recompile"),
                preserving_graph_outputs(bank.device),
                isolated_eval(model, keeps_hooks=is_sharded, keeps_mode=True),
            ):
                for module in model.modules():  # running statistics are far off at the start
                    vars(module)["training"] = module.training and bool(module._buffers)
                outputs, _ = self._context.forward(model, own_containers(inputs), None)
                theirs = some_rows(apply_ops(steps, self._context.gate.rearrangement(outputs)))
        except Exception as error:  # the script's `forward` need only work on teachers
            if is_sharded and is_transient_error(error):
                raise
            return _SAME
        if theirs.shape != given.shape:
            return _SAME
        counts = given.isfinite() & theirs.isfinite()
        if self._context.gate.outputs.kind != "numbers":
            counts &= ~(are_masked(given) | are_masked(theirs))
        if counts.sum() < _MIN_NUMBERS:
            return _UNKNOWN
        given, theirs = _centred(given, counts), _centred(theirs, counts)
        self._factor = factor = float(norm(given) / norm(theirs))
        correlation = float((given * theirs).sum() / (norm(given) * norm(theirs)))
        # Noise, as from dropout, raises the norm of the given logits, and lowers their slope.
        gap = max(factor * abs(correlation), 1 / factor) if factor else 0.0
        if not any(abs(correlation) > least and gap >= limit for least, limit in _GAPS):
            return _SAME if abs(correlation) > _GAPS[-1][0] else _UNKNOWN
        return _CERTAIN_GAP if abs(correlation) > _CERTAIN else _GAP


def _centred(rows: Tensor, counts: Tensor) -> Tensor:
    """Without what all rows or all columns have in common, such as a prior; 0 where it does not count."""
    rows = rows.where(counts, torch.nan)
    for axis in (1, 0, 1, 0) if rows.shape[1] > 1 else (0,):
        rows = rows - rows.nanmean(axis, keepdim=True)
    return rows.nan_to_num()


def _refusal(factor: float) -> ConfigError:
    return ConfigError(
        f"the logits given to loss vary {factor:.2g} times as much as the model's outputs as a teacher, and the loop's "
        "change cannot be repeated for teachers: move it into the model, or give p2pcodistill.join a forward= that makes "
        "it, too, such as "
        f"forward=lambda model, inputs, state: ({factor:.2g} * model(inputs), None)"
    )
