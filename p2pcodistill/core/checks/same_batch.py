"""Checks that the logits passed to `Codistiller.loss` belong to the inputs passed with them. A loop may have fetched its
next batch in between, or have transposed the logits where the autograd graph does not show it.

The student runs twice more on the inputs, called like a teacher but in its own train or eval mode. These two passes
measure how much dropout makes the logits of one batch vary.
"""

from __future__ import annotations

import itertools
from typing import Any, NamedTuple

from torch import Tensor

from p2pcodistill.core.checks.base import Check
from p2pcodistill.core.losses.masks import are_masked
from p2pcodistill.core.losses.patterns import pattern_of, some_rows
from p2pcodistill.core.models.batch import CachedBatch
from p2pcodistill.core.models.copying import isolated_eval, same_random_numbers
from p2pcodistill.core.models.forward import own_containers
from p2pcodistill.core.models.sharding import reshard
from p2pcodistill.core.models.trial_runs import is_transient_error
from p2pcodistill.core.strategies.base import Batch, Context
from p2pcodistill.core.strategies.distillation.layout import forward_with
from p2pcodistill.core.strategies.distillation.strategy import Distillation
from p2pcodistill.core.strategies.model_protocols import is_sliceable
from p2pcodistill.errors import ConfigError

_NUM_MISMATCHES = 8
"""So many updates have to show a mismatch before any shows a match, among the first `_MAX_UPDATES`."""
_MAX_UPDATES = 20
_MARGIN = 0.25
"""By so much, the given logits may correlate less with a pass than the two passes do with each other."""
_MATCH, _UNKNOWN, _MISMATCH = range(3)
_WARNING = (
    "the logits given to loss are not what the model makes of the inputs given with them, so the student imitates answers "
    "to other inputs: call loss before the next batch is fetched, and pass the inputs exactly as the model got them. If "
    "the loop reorders the logits, give p2pcodistill.join a forward= that does so, too"
)


class _Patterns(NamedTuple):
    """Of the logits without their masked classes, and of the outputs before the loop's margins and masks, if known."""

    of_logits: Tensor
    of_outputs: Tensor

    @classmethod
    def of(cls, logits: Tensor, outputs: Tensor | None) -> _Patterns:
        rows = some_rows(logits)
        unmasked = pattern_of(rows.masked_fill(are_masked(rows), 0.0))
        return cls(unmasked, pattern_of(logits if outputs is None else outputs))


class SameBatchCheck(Check):
    """Tests one batch in each of the first updates. All ranks test equally often, since a forward pass may contain
    collectives."""

    def __init__(self, context: Context, distillation: Distillation) -> None:
        self._context, self._distillation = context, distillation
        bank = context.teachers
        self._num_left = _MAX_UPDATES if bank.teachers and bank.student.module is context.model else 0
        self._num_mismatches = 0
        self._finding: int | None = None
        self._transposed: tuple[int, ...] | None = None  # the axes that explain the last mismatch
        self._put_off: tuple[_Patterns, CachedBatch] | None = None

    def after_loss(self, batch: Batch, term: Tensor | None) -> None:
        """The dry run has shown whether the logits also depend on a carried state."""
        bank = self._context.teachers
        if not self._num_left or self._finding is not None:
            return
        outputs = self._distillation.change.outputs  # without the loop's margins and masks
        if (
            passes_own_inputs(self._context, batch)
            or bank.runner.carries_state
            or self._context.gate.outputs.kind == "none"
        ):
            self._finding = _MATCH
        elif bank.student.can_run_before_backward:
            self._finding = self._compare(_Patterns.of(batch.logits, outputs), batch.inputs)
        else:  # one update changes the logits far less than another batch would
            self._finding = _UNKNOWN
            self._put_off = (
                _Patterns.of(batch.logits, outputs),
                CachedBatch(batch.inputs, None, None, bank.device),
            )

    def after_update(self, step: int) -> None:
        """On every rank: draw the conclusion."""
        if not self._num_left:
            return
        if self._context.ranks.min_max(self._put_off is not None)[0] and self._put_off is not None:
            given, kept = self._put_off
            with kept.opened() as (inputs, _, _):
                self._finding = self._compare(given, inputs)
            reshard(self._context.model)
        finding, _ = self._context.ranks.min_max(_MATCH if self._finding is None else self._finding)
        self._finding = self._put_off = None
        self._num_left = 0 if finding == _MATCH else self._num_left - 1
        self._num_mismatches += finding == _MISMATCH
        if self._num_mismatches == _NUM_MISMATCHES:
            self._num_left = 0
            if self._transposed is not None and self._context.config.fixed_weight > 0:
                raise ConfigError(
                    f"the loop swaps the axes {self._transposed} of the model's outputs where this cannot be repeated for "
                    "teachers: give p2pcodistill.join a forward= that does so, too, such as "
                    f"{forward_with(f'.transpose{self._transposed}')}"
                )
            self._context.warn(_WARNING)

    def _compare(self, patterns: _Patterns, inputs: Any) -> int:
        given = patterns.of_outputs
        model, forward, bank = self._context.model, self._context.forward, self._context.teachers
        is_sharded, rearrange = bank.student.is_sharded, self._context.gate.rearrangement
        try:
            with (
                same_random_numbers(bank.device),
                isolated_eval(model, keeps_hooks=is_sharded, keeps_mode=True),
            ):
                outputs, _ = forward(model, own_containers(inputs), None)
                first = pattern_of(rearrange(outputs))
                second = pattern_of(rearrange(forward(model, own_containers(inputs), None)[0]))
        except Exception as error:  # the script's `forward` need only work on teachers
            if is_sharded and is_transient_error(error):
                raise
            return _MATCH
        # Constant logits, as from a last layer of zeros, and sheer noise tell nothing.
        if (
            first.shape != given.shape
            or given.isnan().any()
            or not (usual := float((first * second).sum())) > 2 * _MARGIN
        ):
            return _UNKNOWN
        least = max(usual - _MARGIN, float((first * patterns.of_logits).sum()) + _MARGIN)
        pairs = itertools.combinations(range(outputs.ndim), 2) if type(outputs) is Tensor else ()
        explaining = (
            pair
            for pair in pairs
            if outputs.shape[pair[0]] == outputs.shape[pair[1]]
            and float((pattern_of(rearrange(outputs.transpose(*pair))) * patterns.of_logits).sum()) >= least
        )
        self._transposed = next(explaining, None)
        return _MISMATCH if self._transposed or float((first * given).sum()) < usual - _MARGIN else _MATCH


def passes_own_inputs(context: Context, batch: Batch) -> bool:
    """Whether this is a Trainer or the reference loop, which pass the model's very inputs and outputs."""
    return is_sliceable(batch.inputs) or context.validator.draw is not None
