"""Codistillation, also known as online distillation (Anil et al. 2018, Algorithm 1).

    loss += weight * psi(mean over teachers j of p_j(x), p_i(x))    for x in the student's own batch

p_i is the prediction of the student, which is this site's model. p_j is that of a teacher, a frozen copy of a neighbour's
model. psi is the distillation loss.

A teacher takes part in an update if the topology's schedule lists it for this interval, its checkpoint has arrived, it is
within the limits on staleness and age (`teachers.staleness`), and it has not been excluded for a high loss
(`teachers.gate`). Unless the configuration fixes the distillation weight, each teacher's weight is fitted on validation
data (`validation.fit`), and `weight` is their sum. Teachers then run round-robin, one in each update, if that leaves the
expected gradient unchanged. The distillation gradient is bounded relative to that of the script's own loss
(`losses.balance`).
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from p2pcodistill.core.config.losses import LOSSES
from p2pcodistill.core.losses.balance import GradientBalancer, GradientJunction
from p2pcodistill.core.losses.batch_checks import mask_invalid_teachers
from p2pcodistill.core.losses.head_logits import gather_like, materialize
from p2pcodistill.core.losses.masks import without_padding
from p2pcodistill.core.models.forward import State, map_tensors
from p2pcodistill.core.models.subclasses import strip_metadata
from p2pcodistill.core.strategies.base import Batch, Context, TeacherLoss, TeachingStrategy
from p2pcodistill.core.strategies.model_protocols import is_sliceable
from p2pcodistill.core.teachers.logit_postprocessing import BatchPostprocessing, PostprocessingTracker
from p2pcodistill.core.teachers.schedule import distillation_weight, round_robin_teacher, teachers_due
from p2pcodistill.core.teachers.staleness import weigh_by_age
from p2pcodistill.core.telemetry.training_events import BurnInPlanned, TeachersUnmeasured, TeachersWeighed
from p2pcodistill.core.validation.fit import TeacherWeightFit
from p2pcodistill.errors import ConfigError


def first_rows(inputs: Any, num_taken: int, *, of: int) -> Any:
    """`inputs`, with every tensor whose batch size is `of` cut to its first `num_taken` examples. Raises ConfigError if
    no tensor has that batch size."""
    num_cut = 0

    def take(tensor: Tensor) -> Tensor:
        nonlocal num_cut
        num_cut += _has_rows(tensor, of)
        return tensor[:num_taken] if _has_rows(tensor, of) else tensor

    taken = map_tensors(take, inputs)
    if not num_cut:
        raise ConfigError(
            f"codistillation.teacher_batch_share needs inputs with a row for each of the {of} rows of logits: pass both "
            "with the batch on the first axis, or remove the key"
        )
    return taken


def _has_rows(tensor: Tensor, num_rows: int) -> bool:
    return tensor.ndim > 0 and tensor.shape[0] == num_rows


def _blank_out(logits: Tensor, mask: Tensor) -> Tensor:
    """The logits, set to 0 outside of the mask, so that nothing there, not even NaN, affects a gradient."""
    return logits.masked_fill(~mask, 0.0)


def distil_from(teacher: nn.Module, context: Context, batch: Batch, state: State) -> tuple[Tensor, State]:
    """The distillation loss of a batch for a single teacher that needs no gate, and that teacher's next recurrent state."""
    with torch.no_grad():
        theirs, state = context.forward(teacher, batch.inputs, state)
    outputs, logits = context.gate.outputs, context.gate.comparable(batch.logits)
    theirs = gather_like(theirs, logits)
    mask = None if batch.mask is None else outputs.spread(batch.mask, logits)
    if mask is not None:
        logits, theirs = _blank_out(logits, mask), _blank_out(theirs, mask)
    return outputs.distillation_loss(logits, [theirs], [1.0], context.config, mask=mask), state


class TeacherBatch(NamedTuple):
    """The examples of a batch on which teachers run. If its `logits` are a slice of the first examples, `uncut` has the
    logits of the whole batch.

    The `mask` has the axes of the logits.
    """

    logits: Tensor
    inputs: Any
    targets: Any
    mask: Tensor | None
    uncut: Tensor | None

    @classmethod
    def of(cls, logits: Tensor, inputs: Any, targets: Any, mask: Tensor | None, share: float) -> TeacherBatch:
        """The first `share` of a batch. It is always the same number of examples, since teachers may carry a recurrent
        state for each."""
        uncut = None
        if share < 1:
            num_rows = len(logits)
            if is_sliceable(inputs):
                inputs, num_taken = inputs.take_share(share)
            else:
                num_taken = max(1, round(num_rows * share))
                inputs = first_rows(inputs, num_taken, of=num_rows)
            targets = map_tensors(
                lambda tensor: tensor[:num_taken] if _has_rows(tensor, num_rows) else tensor, targets
            )
            uncut, logits, mask = logits, logits[:num_taken], None if mask is None else mask[:num_taken]
        if mask is not None:
            uncut, logits = None, _blank_out(logits, mask)
        return cls(logits, inputs, targets, mask, uncut)


class Distillation(TeachingStrategy):
    """The strategy by which the student learns from its teachers' predictions on its own batches. It also runs the
    forward pass of averaged weights that the gate is evaluating."""

    name = "distillation"
    gathers_logits = True
    own_loss: TeacherLoss | None = None
    """The script's own distillation loss, which replaces the configured one."""

    def __init__(self, *, fits_weights: bool = False) -> None:
        self._fits_weights = fits_weights
        self.change = BatchPostprocessing()
        """The loop's post-processing of the student's outputs in this batch, as far as a check has determined it."""

    def setup(self, context: Context) -> None:
        self._config, self._schedule = context.config, context.schedule
        self._bank, self._gate, self._limits = context.teachers, context.gate, context.limits
        self._report = context.report
        if self._fits_weights and self._bank.teachers and context.link is not None:
            self.fit = TeacherWeightFit(
                context.judge, context.config, context.schedule, context.limits, context.link.run_clock
            )
        self._unmeasured: list[str] = []
        self._planned_burn_in, self._told_burn_in = context.burn_in_steps, context.config.burn_in_steps
        self._balance = GradientBalancer(compares_probabilities=LOSSES[context.config.loss].needs_classes)
        self.loop = PostprocessingTracker(context.model, context.forward)
        """A check uses this tracker to determine the `change`."""

    def _burn_in_steps(self, step: int) -> int:
        """The number of steps before distillation begins. With a clearly better teacher, that may be before the site
        itself publishes."""
        if self.fit is None or self.fit.student.first_step is None:
            return self._planned_burn_in(step)
        return min(self.fit.student.first_step, self._planned_burn_in(step))

    def wants_batch(self, step: int) -> bool:
        """While distillation is deferred, batches are needed to measure the student's training loss."""
        is_compared = self._gate.outputs.kind != "none" and bool(self._bank.teachers)
        return is_compared and self.fit is not None and self.fit.need.wants_batch(step)

    def teacher_weights(self, step: int) -> dict[str, float]:
        """The teachers of the next update, with their weights, which add up to 1; the same on every rank.

        This ignores burn-in, the ramp, and teachers that the gate excludes from a single batch.
        """
        return self._weigh(self._eligible(step))[0]

    def loss_weights(self, step: int) -> dict[str, float]:
        """Each teacher's coefficient in the loss, including burn-in and the ramp. With round-robin teachers, it is the
        mean over the updates."""
        shares, factor = self._weigh(self._eligible(step))
        return {name: self._weight(step) * factor * share for name, share in shares.items()}

    def running(self, step: int) -> set[str]:
        """The models that run on a batch: the active teachers, those that the gate is probing, and any averaged weights
        that it is evaluating."""
        probed = () if self.fit is None else self.fit.probed
        if (self._all_wait and not (probed or self._gate.judges_all)) or self._weight(step) <= 0:
            return set(self._gate.on_trial)
        eligible = self._eligible(step)
        awake = {*(eligible if self._gate.judges_all else self._fitted(eligible))}
        if awake and self._takes_turns:
            awake &= {*round_robin_teacher(self._weigh(eligible)[0], step), *self._gate.probed}
        return {*(awake - (self._gate.gated - self._gate.probed)), *probed, *self._gate.on_trial}

    @property
    def _all_wait(self) -> bool:
        return self.fit is not None and self.fit.student.is_waiting

    @property
    def _takes_turns(self) -> bool:
        """Whether one teacher per step is enough. A teacher with a recurrent state has to run on every batch."""
        if self._bank.runner.carries_state or self._gate.judges_all:
            return False
        is_linear = self.own_loss is None and self._gate.outputs.is_linear_in_teachers(self._config)
        return self._config.averaging_share == "auto" or (self.fit is not None and is_linear)

    def _weight(self, step: int) -> float:
        if self._gate.outputs.kind == "none":
            return 0.0
        return distillation_weight(self._config, step, self._burn_in_steps(step))

    def _eligible(self, step: int) -> dict[str, float]:
        """The teachers that the schedule lists now, and whose checkpoint is loaded and not too stale, gated or not; with
        their weights in the schedule."""
        expired, teachers = self._limits.expired, self._bank.teachers
        return {
            name: weight
            for name, weight in teachers_due(self._config, self._schedule, step).items()
            if teachers[name].version is not None
            and teachers[name].teaches
            and name not in expired
            and self._admits(name)
        }

    def _admits(self, teacher: str) -> bool:
        """A hook for subclasses that filter teachers before the gate does."""
        return True

    def _fitted(self, eligible: Mapping[str, float]) -> Mapping[str, float]:
        """The fitted weights that are above 0; without a fit, the weights of all teachers in the schedule."""
        if self._all_wait:
            return {}
        if self.fit is None or not self.fit.weights:
            return eligible
        return {name: weight for name in eligible if (weight := self.fit.weights.get(name))}

    def _weigh(self, eligible: Mapping[str, float]) -> tuple[dict[str, float], float]:
        """The active teachers' shares of the target, which add up to 1, and the factor that the fit gives their loss.

        Each fitted weight is multiplied by the teacher's weight by schedule and age, relative to the largest of those.
        """
        fitted = self._fitted(eligible)
        gated = self._gate.gated
        ages_s = {name: self._limits.age_s(name) for name in fitted if name not in gated}
        shares = weigh_by_age(eligible, ages_s, self._config.age_half_life_s)
        if fitted is eligible:
            return shares, 1.0
        weights = {name: fitted[name] * share / max(shares.values()) for name, share in shares.items()}
        total = sum(weights.values())
        return {name: weight / total for name, weight in weights.items()}, total

    def loss(self, batch: Batch, step: int) -> Tensor | None:
        """The weighted distillation loss of this batch; see `Codistiller.loss`."""
        batch = self._with_spread_mask(batch)
        weight, running = self._weight(step), self.running(step)
        self.last_loss = None
        if self.fit is not None:
            self.fit.note_batch(batch)
            self._note_training_loss(self.fit, batch, step)
        if not (self._bank.teachers and (weight > 0 or self._gate.on_trial)):
            return None
        shares, factor = self._weigh(self._eligible(step)) if weight > 0 and running else ({}, 1.0)
        shares = round_robin_teacher(shares, step) if self._takes_turns else shares
        meeting = None
        if running:  # if nothing is compared, nothing is gathered
            batch = batch._replace(logits=self._gate.comparable(batch.logits))
            meeting = self._meeting(batch) if shares else None
        if meeting is not None:
            batch = batch._replace(logits=meeting.apart(batch.logits))
        rows = self._rows(batch) if running else TeacherBatch(*batch[:3], None, None)
        if (psi := self._distil(rows, running, shares, step)) is None:
            return None
        self.last_loss = psi.detach()
        return weight * factor * psi if meeting is None else meeting.watch(weight * factor * psi)

    def _meeting(self, batch: Batch) -> GradientJunction | None:
        """The point in the autograd graph at which the distillation gradient is rescaled; None if it is left unchanged."""
        if self.fit is None or self.own_loss is not None:
            return None
        return self._balance.meeting(self._gate.outputs, batch.logits, self._labels(batch))

    def _note_training_loss(self, fit: TeacherWeightFit, batch: Batch, step: int) -> None:
        if self.wants_batch(step):  # all ranks gather, also one whose batch has no targets
            with torch.no_grad():
                batch = batch._replace(logits=self._gate.comparable(batch.logits))
            if (labels := self._labels(batch)) is not None:
                fit.need.note_batch(self._gate.outputs, batch.logits, labels, step)

    def _labels(self, batch: Batch) -> Tensor | None:
        """The labels for the default loss; None if the targets are of another kind."""
        outputs = self._gate.outputs
        try:
            labels = outputs.labels(strip_metadata(batch.targets), batch.logits, batch.mask)
        except ValueError:
            return None
        if outputs.kind is None and outputs.are_numbers(self._config.loss) and labels.is_floating_point():
            return None  # they need not be distributions
        return labels.to(batch.logits.device, non_blocking=labels.is_cpu)

    def teacher_batch_for(self, batch: Batch) -> TeacherBatch:
        """The examples on which teachers would run if `loss` were called with this `batch` next."""
        return self._rows(self._with_spread_mask(batch))

    def _with_spread_mask(self, batch: Batch) -> Batch:
        if batch.mask is None:
            return batch
        return batch._replace(mask=self._gate.outputs.spread(batch.mask, batch.logits))

    def _rows(self, batch: Batch) -> TeacherBatch:
        # What is not compared may be anything, such as the loss of the whole batch.
        share = 1.0 if self._gate.outputs.kind == "none" else self._config.teacher_batch_share
        return TeacherBatch.of(self._gate.comparable(batch.logits), *batch[1:], share)

    def is_due(self, step: int) -> bool:
        """Whether the update after this step has any teacher."""
        if self._all_wait:
            return False
        has_teacher = bool(self._fitted(self._eligible(step))) and bool(self.teacher_weights(step))
        return has_teacher and distillation_weight(self._config, step, self._burn_in_steps(step)) > 0

    def after_update(self, step: int) -> None:
        """Report to the node a burn-in that differs from the configured one. Once burn-in is over, later changes are
        ignored."""
        num_steps, told = self._burn_in_steps(step), self._told_burn_in
        is_open = told == self._config.burn_in_steps or step <= max(num_steps, told)
        if self._bank.teachers and is_open and num_steps != told:
            self._told_burn_in = num_steps
            self._report(BurnInPlanned(num_steps))

    def after_sync(self, step: int) -> None:
        if self.fit is not None:
            self.fit.after_sync(step)
            if self.fit.is_reliable:  # it sees for itself whether a teacher that lags holds the student back
                self._gate.outdated = frozenset()
            unmeasured = (
                sorted(self._bank.teaching.keys() - self.fit.weights.keys()) if self.fit.weights else []
            )
            if unmeasured != self._unmeasured:
                self._unmeasured = unmeasured
                self._report(TeachersUnmeasured(step, unmeasured))

    def state_dict(self) -> dict[str, Any] | None:
        if self.fit is None:
            return None
        return self.fit.state_dict() | {"loop": self.loop.state_dict(), "balance": self._balance.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if self.fit is not None:
            self.fit.load_state_dict(state)
            if self.own_loss is None:
                self.loop.load_state_dict(state["loop"])
                self._balance.load_state_dict(state["balance"])
        else:
            self._report(TeachersWeighed(0, {}, ""))

    def _like_student(self, name: str, theirs: Tensor, batch: TeacherBatch) -> Any:
        is_copy = name not in self._bank.teachers or self._bank.is_like_student(name)
        return self.change.of(theirs, batch.logits, is_copy=is_copy)

    def _distil(
        self, batch: TeacherBatch, running: Collection[str], weights: Mapping[str, float], step: int
    ) -> Tensor | None:
        """The distillation loss of this batch; None if no teacher is active. Of the `running` teachers, those without
        `weights` are only measured."""
        predicted = self._bank.runner.predict(batch.inputs, running)
        predicted = {name: self._like_student(name, predicted.pop(name), batch) for name in [*predicted]}
        if batch.mask is not None:
            predicted = {name: _blank_out(theirs, batch.mask) for name, theirs in predicted.items()}
        if self.fit is not None and predicted:
            self.fit.probe(Batch(*batch[:4]), predicted, step, self.change)
        watched = self._gate.watch(batch.logits, predicted, batch.targets, batch.mask)
        if not weights:
            return None
        teachers = [watched[name] for name in weights]
        sound_weights, is_any_sound = mask_invalid_teachers(
            list(weights.values()), [teacher.is_sound for teacher in teachers]
        )
        if self.own_loss is not None:
            whole = Batch(materialize(batch.logits), *batch[1:4])
            return (
                self.own_loss.distil(whole, [materialize(each.logits) for each in teachers], sound_weights)
                * is_any_sound
            )
        mask = batch.mask
        if mask is None and self.fit is not None:
            mask = without_padding(self._gate.outputs, batch.logits, strip_metadata(batch.targets))
        tops = [teacher.tops for teacher in teachers if teacher.tops is not None]
        have_tops = len(tops) == len(teachers)
        psi = self._gate.outputs.distillation_loss(
            batch.logits if batch.uncut is None else batch.uncut,
            [teacher.given if have_tops else teacher.logits for teacher in teachers],
            sound_weights,
            self._config,
            mask=mask,
            num_rows=None if batch.uncut is None else batch.logits.shape[0],
            tops=tops if have_tops else None,
        )
        return psi * is_any_sound
