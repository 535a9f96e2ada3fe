"""The record of a script's validation results, which is the only source of its `Evaluated` events.

Each entry has a fingerprint of the weights. If the script keeps earlier weights, such as its restored best epoch, their
validation is reported again. So the last validation in the event log is that of the kept model. A script that logs no
validation gets a learning curve from the `validate` function passed to `join`.
"""

from __future__ import annotations

import math
import os
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from typing import NamedTuple

import torch
from torch import Tensor, nn

from p2pcodistill.core.codistill.collaboration import Collaboration
from p2pcodistill.core.codistill.weight_sample import Sample, WeightFingerprinter, fingerprints_match
from p2pcodistill.core.distributed.shards import to_local
from p2pcodistill.core.strategies.base import Context
from p2pcodistill.core.telemetry.training_events import Evaluated, MetricsLogged

NUM_POINTS = 50
"""The approximate number of points of a learning curve, if the time budget allows. A long run has more at its start."""
_MAX_GAP_SHARE = 0.1
"""With `fills_gaps`, the largest gap between two points of the curve, as a fraction of the run."""
_MAX_VALIDATIONS = 4096
_MAX_WEIGHT = 1e4
"""A weight of this size counts as diverged, since even finite weights can make a forward pass overflow."""


class ValidationRecord(NamedTuple):
    """One validation result. The `event` has the step, the metrics and their source."""

    event: Evaluated
    weights: Sample
    metrics: Mapping[str, float]
    """The metrics that were logged for the same weights without a loss. They may be from other data, so `event` omits
    them."""


class ValidationLog:
    """The validation results of the student of `context`. Only rank 0 keeps them, and passes them to `report`."""

    def __init__(
        self, context: Context, collaboration: Collaboration, report: Callable[[Evaluated], None]
    ) -> None:
        self._context, self._validator, self._collaboration = context, context.judge, collaboration
        self._report, self._sampler, self._pid = report, WeightFingerprinter(context.model), os.getpid()
        self._entries: deque[ValidationRecord] = deque(maxlen=_MAX_VALIDATIONS)
        self._result: tuple[int, Sample] | None = None  # the step and the weights of the kept model's file
        self._metrics: tuple[MetricsLogged, Sample] | None = None  # the last ones that came without a loss
        self._last_metrics: Mapping[str, float] = {}  # those that go with `last`
        self._is_scripts = True
        self._has_changed = False
        self._curve_step: float = 0
        self._point_step = self._num_extra_points = 0
        self.fills_gaps = False
        """Whether the curve gets points beyond the validation budget; the same on every rank."""
        self._logged = -1, math.inf  # the last step with a logged loss, and its first loss
        self.last: Evaluated | None = None
        """The last validation in the log."""
        self.is_closed = False
        """Whether the log has ended."""
        self.has_curve = False
        """Whether `validate` has returned a loss, and the script has logged none; the same on every rank."""

    def add(self, event: Evaluated) -> None:
        """On any rank, record a validation of the present weights. The gate and the fit of the distillation weights also get
        its loss."""
        context = self._context
        loss = event.val_loss if self._validator.directions.note_logged(event.val_loss, event.step) else None
        if context.gate.criterion is None:
            self._collaboration.note_held_out_loss(loss)
        if context.fit is not None:
            context.fit.note_logged_loss(loss, event.step)
        if event.step != self._logged[0]:  # later values of a step may be from other data
            if loss is not None and loss > self._logged[1]:
                self._collaboration.note_stall()
            self._logged = event.step, event.val_loss
        self._record(event)

    def add_metrics(self, logged: MetricsLogged) -> None:
        """On rank 0, record metrics that the script has logged without a loss. Reports show them beside the validation of
        the same weights, whether that is logged before or after them."""
        weights = self._sampler.take()
        self._metrics = (
            replace(logged, metrics=self._metrics_of(logged.step, weights) | logged.metrics),
            weights,
        )
        last, newest = self.last, self.newest
        is_same_step = last is not None and last.step == logged.step and not self._has_changed
        if last and newest and is_same_step and (not weights or fingerprints_match(newest.weights, weights)):
            self._last_metrics = {**self._last_metrics, **logged.metrics}
            self._entries[-1] = newest._replace(metrics=self._last_metrics)
            logged = replace(logged, is_validated=True)
        self._context.report(logged)

    def _metrics_of(self, step: int, weights: Sample) -> dict[str, float]:
        """Return the metrics that `add_metrics` has recorded for these `weights`."""
        if self._metrics is None:
            return {}
        logged, sample = self._metrics
        return (
            logged.metrics
            if logged.step == step and (not weights or fingerprints_match(sample, weights))
            else {}
        )

    def _record(self, event: Evaluated) -> None:
        if self._context.ranks.rank == 0:
            weights = self._sampler.take_to_host()
            metrics = self._metrics_of(event.step, weights)
            if self.last == replace(event, validate_loss=None):  # the event only adds `validate_loss`
                metrics = {**self._last_metrics, **metrics}
            if math.isnan(event.val_loss):
                event = replace(event, is_undefined=_has_not_diverged(self._context.model))
            event = self._with_direction(event)
            self._entries.append(ValidationRecord(event, weights, metrics))
            self._has_changed = False
            self._make_last(event, metrics)

    def _make_last(self, event: Evaluated, metrics: Mapping[str, float]) -> None:
        self.last, self._last_metrics = event, metrics
        self._report(event)
        if metrics:
            self._context.report(MetricsLogged(event.step, {**metrics}, is_validated=True))

    def _with_direction(self, event: Evaluated) -> Evaluated:
        return replace(event, is_loss=self._validator.directions.is_loss(event.val_loss))

    def extend_curve(self, step: int, planned_steps: int) -> None:
        """On every rank, validate after `step` of the `planned_steps` (0 if unknown), if a point of the curve is due. A loss
        that was already computed at this step is reused, and the finalization adds the last point.

        The curve ends permanently once the script logs its own losses. If `validate` raises, that point is lost, but
        training continues.
        """
        validator = self._validator
        if (has_mixed := self._collaboration.has_mixed(step)) is False:
            return
        interval_steps = min(max(10, step // 10), planned_steps / NUM_POINTS or math.inf)
        known_step, loss = validator.known_loss
        if (step < self._curve_step + interval_steps and step != known_step) or step == planned_steps:
            return
        if validator.ranks.broadcast_object(self.last is not None and self.last.is_logged):
            self._curve_step, self.has_curve = math.inf, False
            return
        self._curve_step = step
        if step != known_step:
            if not validator.has_function:
                return
            is_budgeted = validator.time.allows("curve")
            if not (is_budgeted or has_mixed or self._needs_extra_point(step, planned_steps)):
                return
            self._num_extra_points += not is_budgeted
            with validator.asking("curve" if is_budgeted else None):
                loss = validator.candidate_loss()
        self._point_step = step
        self.has_curve |= math.isfinite(loss)
        if self.has_curve:
            self._record(Evaluated(step, loss, 0.0, is_logged=False))

    def _needs_extra_point(self, step: int, planned_steps: int) -> bool:
        """Whether to validate beyond the time budget. Averaging and weight fitting can use up that budget, which would leave
        a simulation no curve to plot. Extra points are not charged to it, so that training makes the same decisions as at a
        real site, but they have a separate budget of the same size."""
        is_due = self.fills_gaps and step - self._point_step >= _MAX_GAP_SHARE * max(step, planned_steps)
        return is_due and self._validator.time.covers("curve", self._num_extra_points + 1)

    # --- the kept model ----------------------------------------------------------------------------------------------

    def note_change(self) -> None:
        """Record that the weights have changed since the last validation. A sharded model has no fingerprint that would show
        it."""
        self._has_changed, self._metrics = True, None

    @property
    def newest(self) -> ValidationRecord | None:
        """The last entry."""
        return self._entries[-1] if self._entries else None

    def _find(self, sample: Sample) -> ValidationRecord | None:
        return next(
            (each for each in reversed(self._entries) if fingerprints_match(each.weights, sample)), None
        )

    def fix_result(self, step: int, *, is_scripts: bool) -> None:
        """Record the present weights as the result, whatever the module holds later. `is_scripts` is False if a trainer has
        selected them, which may load its last weights into the module again."""
        self._result, self._is_scripts = (step, self._sampler.take_to_host()), is_scripts

    def has_outrun_result(self, step: int) -> bool:
        """Whether the script has trained on after the file was written."""
        return self._result is not None and self._is_scripts and self._result[0] != step

    def has_left_result(self) -> bool:
        """Whether the module's weights now differ from those of the result."""
        result = self._result and self._result[1]
        return bool(result and not fingerprints_match(result, self._sampler.take_to_host()))

    def has_other_model(self) -> bool:
        """Whether the script has loaded validated weights into the module that are not those of the `last` validation."""
        is_decided = self._collaboration.endings or not self._is_scripts
        if is_decided or self._pid != os.getpid() or self.last is None:
            return False
        found = self._find(self._sampler.take_to_host())
        return found is not None and abs(found.event.val_loss - self.last.val_loss) > 0  # False for NaN

    def is_current(self, step: int) -> bool:
        """On every rank: whether the weights after `step` updates have been validated. This also `settle`s the log."""
        return bool(self._context.ranks.broadcast_object(self.settle(step) is not None))

    def _of_kept_model(self, step: int, last: Evaluated) -> tuple[Evaluated, Mapping[str, float]]:
        """Return the event that should be the `last` validation after `step` updates, and its metrics. These are the kept
        model's, if it has been validated.

        A global model is the result, whatever the script does to its copy."""
        result = self._result[1] if self._result and self._result[0] == step else None
        if self._collaboration.endings and not result:
            return last, self._last_metrics
        sample = self._sampler.take_to_host() if result is None else result
        if (found := self._find(sample)) is not None:
            return replace(found.event, step=last.step if found is self.newest else step), found.metrics
        if self._collaboration.endings:  # the node itself detects an unvalidated global model
            return replace(last, is_outdated=self.has_left_result()), self._last_metrics
        # Different weights only indicate a replacement if there has been no update since the last validation.
        is_replaced = last.step == step and bool(sample)
        return replace(last, is_outdated=self._has_changed or is_replaced), self._last_metrics

    def settle(self, step: int) -> Evaluated | None:
        """Make the kept model's validation the last one in the log, or mark the last one as outdated. Returns that
        validation if it is of the weights after all `step` updates."""
        if self.is_closed or self._pid != os.getpid() or self.last is None:
            return None
        event, metrics = self._of_kept_model(step, self.last)
        if event.is_loss is None:
            event = self._with_direction(event)
        if event != self.last:
            self._make_last(event, metrics)
        return event if event.step == step and not event.is_outdated else None


def _has_not_diverged(model: nn.Module) -> bool:
    """Whether this rank's tensors show no sign of divergence. Buffers may be infinite, as attention masks are."""

    def readable(tensors: Iterable[Tensor]) -> Iterator[Tensor]:
        local = (to_local(each.detach()) for each in tensors if not nn.parameter.is_lazy(each))
        return (
            each
            for each in local
            if type(each) is Tensor and each.layout == torch.strided and not each.is_meta
        )

    trained = (each for each in model.parameters() if each.requires_grad)
    return all((each.abs() < _MAX_WEIGHT).all() for each in readable(trained)) and not any(
        each.isnan().any() for each in readable(model.buffers())
    )
