"""Processes each new checkpoint of a neighbour for averaging: applies the `rule`, evaluates the averaging step if that is
required, and carries it out.

A site's validation evaluates the step at once. With a fixed mixing coefficient, or without a validation, the gate
evaluates the averaged weights on the next training batches, in an extra copy of the model. It evaluates one average at a
time, round-robin over the neighbours.

A model's *start* is its initial weights. A site whose start differs from a neighbour's may *adopt* that neighbour's
weights in place of its own, so that both have a common start.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.initial_weights import is_marked_final
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.checkpoint.snapshot import DRAFT_ROUNDING, Snapshot
from p2pcodistill.core.checkpoint.staging import CopyStream
from p2pcodistill.core.distributed.devices import gpu_of
from p2pcodistill.core.distributed.profiling import phase
from p2pcodistill.core.strategies.averaging.arithmetic import (
    AveragingUpdate,
    ReferenceWeights,
    WeightBackup,
    distance_and_size,
    floats_of,
    running_statistics,
)
from p2pcodistill.core.strategies.averaging.mixing import MixingSchedule
from p2pcodistill.core.strategies.averaging.own_snapshots import OwnSnapshots
from p2pcodistill.core.strategies.averaging.owners import TensorOwners
from p2pcodistill.core.strategies.averaging.probation import Probation
from p2pcodistill.core.strategies.averaging.rule import (
    MIN_PROBATION,
    YOUNG_UNTIL,
    Action,
    decide,
    probe_share,
)
from p2pcodistill.core.strategies.averaging.trained import TrainedTensors
from p2pcodistill.core.strategies.averaging.validation import AveragingValidator
from p2pcodistill.core.strategies.base import Context
from p2pcodistill.core.teachers.bank import ADVICE_ON_ROOM
from p2pcodistill.core.teachers.gate import MEAN
from p2pcodistill.core.telemetry.training_events import WeightsAdopted, WeightsAveraged, WeightsKept
from p2pcodistill.core.validation.time_budget import Purpose
from p2pcodistill.core.words import named

_OTHER_START = "started from other weights"
_NOT_AVERAGING = "does not average"
_ADVICE = {
    _OTHER_START: ": for averaging, give all sites the same pretrained model and the same seed for what is added to it, or "
    "let all load the consensus of an earlier run",
    _NOT_AVERAGING: ", so that its checkpoints are too coarse: give it --average, too",
}
NO_BATCHES = (
    "no batch was there to evaluate their mean by: call codistiller.loss in each update, also with weight = 0"
)
UNMEASURED = "the site has no loss to evaluate their mean by: pass join validate="
_ROLLED_BACK = "its script has gone back to earlier weights, which lack this site's training"
NO_ROOM = "the device has no room for the model in which the gate tries their mean"
RECOVERY_STEPS = 10
"""An averaging step may lower the accuracy for a few steps. If training ends within this many steps of it, the final
model selection may undo it."""
MAX_DISTANCE_RATIO = 3.0
"""The distance between two sites that have not diverged hardly exceeds their distance from the initial weights. A teacher
counts as possibly diverged if it is this many times further away."""
START_MARGIN = 0.2
"""The relative tolerance of `start_loss`. After one update each under label skew, the losses of newly initialised
networks differ by up to about this fraction."""
_ADOPTIONS = (Action.ADOPT, Action.ADOPT_IF_BETTER)


class UnvalidatedStep(NamedTuple):
    """After `step` updates, the student averaged with this version of `teacher` without validating the result."""

    teacher: str
    version: Version
    step: int


@dataclass(frozen=True, slots=True)
class _Proposal:
    """A proposed averaging step or adoption. `action` is None with a fixed mixing coefficient, in which case only the
    gate's margin applies. See `rule` for `probation`. `peers` are the teachers in the same table of the schedule."""

    teacher: str
    version: Version
    start: Tensor | None
    action: Action | None
    move: AveragingUpdate
    step: int
    probation: int | None
    peers: Collection[str]


class AveragingSteps:
    """Averages the student of `context` with its teachers. All ranks have to make the same calls at the same steps."""

    def __init__(self, context: Context) -> None:
        assert context.link is not None, "there are teachers"
        self._bank, self._gate, self._limits = context.teachers, context.gate, context.limits
        self._report, self._link, self._validator = context.report, context.link, context.validator
        self._config, self._ranks, self._clock = context.config, context.ranks, context.link.run_clock
        self._observer = context.observer
        self._student = student = context.teachers.student
        self.is_auto = context.config.averaging_share == "auto"
        self._mixing = MixingSchedule(context.schedule, context.config.averaging_share, self._clock)
        with student.opened():
            self._buffers, self._statistics = student.read().buffers, running_statistics(student)
            self.owners = TensorOwners.of(student, context.ranks)
            self.trained = TrainedTensors(student, context.ranks, context.report, self.owners)
        self.copy_stream = CopyStream(gpu_of(student.module))
        self.origins = OwnSnapshots(self._bank.teachers, self.copy_stream)
        self._bank.owners = self.owners.rank_of
        self.backup = WeightBackup(self.owners, self.copy_stream)
        self.validation = AveragingValidator(context, self.backup)
        self._opened = (
            ExitStack()
        )  # keeps the student open from one teacher to the next, until a model has to run
        self._trial: _Proposal | None = None
        self._first_loss: float | None = None  # the validation loss of the student's initial weights
        # The teacher and the step of the last adoption, if it did not lower the loss.
        self._worse_adoption: tuple[str, int] | None = None
        # For each teacher whose checkpoint arrived early, the student's last exchange at that time.
        self._early: dict[str, float] = {}
        self._exchanges: dict[str, float | None] = {}  # the exchange of each teacher's last checkpoint
        self._tried_steps = dict.fromkeys(self._bank.teachers, -1)
        # For each teacher, the last step at which the time budget allowed validating an averaging step with it.
        self._validated_steps: dict[str, int] = {}
        self._probation = Probation(self._link.start)
        self._unlike: dict[str, int] = {}  # the step since which a teacher's start has differed
        self._reported: set[str] = set()  # teachers already reported as impossible to average with
        self.refused: set[str] = set()
        """The teachers whose last averaging step was rejected."""
        self.suspected: set[str] = set()
        """The teachers whose weights may have diverged. An accepted averaging step removes a teacher from this set."""
        self.recent: UnvalidatedStep | None = None
        """A recent averaging step that was not validated. While it is set, `backup` holds the student's weights from
        before it."""

    def after_first_update(self, step: int) -> None:
        """Finish the setup. Before its first update, a script may still load weights or validation data, or wrap its
        model."""
        if self.owners.release_ignored(self._student):
            self.origins.forget_snapshots()
        if self.is_auto and self._clock.progress(step) <= YOUNG_UNTIL:
            self._first_loss = self.validation.own_loss()

    def remember(self, step: int) -> Sequence[Snapshot]:
        """Snapshot the student when it publishes after `step` updates. Returns the copies that this rank has made."""
        self._mixing.note_exchange(step)
        if self._unlike.keys() == self._bank.teachers.keys():
            return ()
        with self._student.opened(), phase("p2pcodistill.origin"):
            self.trained.look()
            names = self.owners.own(name for name in self.trained.names() if name not in self._buffers)
            state = floats_of(self._student)
            own = {name: state[name] for name in names}
            return [self.origins.remember(step, own, self._clock.interval_steps(step))]

    def apply_to_moving_averages(self, move: AveragingUpdate, state: Mapping[str, Tensor]) -> None:
        """Apply the averaging step `move` to the moving averages of the student's `state`, too. Call this if there are
        any (`follows_moves`)."""
        for amounts in move.amounts(state):
            self._link.note_move(amounts)

    def advance(self, step: int) -> None:
        """Call this after the ranks have synchronised at `step`. It ends the gate's trial if that has a result, and then
        processes the teachers' new checkpoints."""
        if self.recent is not None and step - self.recent.step > RECOVERY_STEPS:
            self.recent = None
        if self._trial is not None and not self._conclude(self._trial, step):
            return
        self._trial = None
        with self._opened:
            self._consider_each(step)

    def _consider_each(self, step: int) -> None:
        versions = self._bank.versions
        for name in sorted(versions, key=self._tried_steps.__getitem__):
            version = versions[name]
            is_new = self.origins.is_new(name, version)
            is_due = (
                not self._is_early(name, version, step) if is_new else self._should_average_again(name, step)
            )
            if not is_due or self._trial is not None or name in self._limits.expired:
                continue
            self._opened.enter_context(self._student.opened())
            if not self._are_trained_tensors_known(name):
                continue  # a later update may show which parameters are trained
            with torch.no_grad():
                self._consider(name, version, step, is_new=is_new)
            self.origins.settle(name, version)

    def stop(self) -> None:
        """Cancel the gate's current trial, if there is one."""
        if self._trial is not None:
            self._gate.end_trial()
            self._trial = None

    def is_like(self, name: str) -> bool:
        """Whether this teacher can be averaged: it has the student's architecture, and the same or similar initial
        weights."""
        teacher = self._bank.teachers[name]
        fingerprint = teacher.start if self._bank.is_like_student(name) else None
        self._link.start.reconsider(fingerprint)
        teacher.is_averaged = self._link.start.is_like(fingerprint)
        return teacher.is_averaged

    def why_unlike(self, name: str) -> str:
        """Return why `is_like` is false for a loaded teacher, as a phrase that follows the teacher's name in a
        message."""
        if not self._bank.is_like_student(name):
            return "has another architecture"
        return _NOT_AVERAGING if self._bank.teachers[name].start is None else _OTHER_START

    def may_adopt(self, name: str) -> bool:
        """Whether the student could adopt this teacher's weights."""
        return not self._why_not_adoptable(name)

    def may_soon_share_start(self, name: str, step: int) -> bool:
        """Whether this loaded teacher has other initial weights, but one of the two sites may still adopt the other's.
        The teacher's next checkpoint usually shows whether it has. It may never send one, so the wait is limited."""
        teacher = self._bank.teachers[name]
        if name in self._reported or not self.may_adopt(name) or teacher.version is None:
            return False
        is_on_trial = self._trial is not None and self._trial.teacher == name
        if is_on_trial or self.origins.is_new(name, teacher.version):
            return True
        waited_steps = step - self._unlike.setdefault(name, step)
        return not is_marked_final(teacher.start) and waited_steps < 2 * self._patience_steps(name, step)

    def _patience_steps(self, name: str, step: int) -> float:
        """Return how many steps the site waits for a teacher with other initial weights to adopt this site's weights."""
        clock = self._clock
        return 3 * max(clock.usual_interval(step), clock.interval_with(name, step)) * clock.length(step)

    def after_training(self, step: int) -> None:
        """Call this once. It warns if the site adopted worse weights too late to recover. An adoption that was early in
        the planned run may be late in the actual one, for example if the higher loss has triggered early stopping."""
        name, at = self._worse_adoption or ("", 0)
        if at > 2 * YOUNG_UNTIL * step:
            self._validator.warn(
                f"this site gave up its weights for worse ones of {named(name)} at step {at}, and training ended at "
                f"step {step}, too soon to make up for that: set the same seed at all sites right before building the "
                "model, or load the same pretrained model",
            )

    # --- when a checkpoint is processed ---------------------------------------------------------------------------------

    def _are_trained_tensors_known(self, name: str) -> bool:
        """Whether the trained parameters are known. For an adoption, the optimizers' parameters suffice once an optimizer
        has made a step. That may take several updates, since a `GradScaler` skips the first steps."""
        if {*self.trained.names()} - self._buffers:
            return True
        return (
            not self.is_like(name) and self._ranks.min_max(bool(self._link.optimizers().param_groups))[1] > 0
        )

    def _is_early(self, name: str, version: Version, step: int) -> bool:
        """Whether to defer this checkpoint until the student's next exchange. A faster site that waits for this one
        publishes first, and deferring its checkpoint makes both sites average the same pair of checkpoints."""
        clock = self._clock
        if clock.owes_first(step):
            return True
        if clock.published is None or not self._config.wait_s or name not in clock.positions:
            return False
        last = clock.exchanged
        is_next = 0.5 < (clock.positions[name].progress - last) / clock.real_interval(step) < 1.5
        if is_next and not clock.is_put_off and self.is_like(name):
            return self._early.setdefault(name, last) == last
        return False

    def _should_average_again(self, name: str, step: int) -> bool:
        """Whether to average again with the last checkpoint of a teacher that has finished. A slow site for which the
        others do not wait would otherwise forget what it has learnt from that teacher. So it averages with those weights
        at each exchange, until it has made as many steps as the teacher."""
        teacher, next_step = (
            self._bank.teachers[name],
            self._tried_steps[name] + self._clock.interval_steps(step),
        )
        if not self.is_auto or self._config.wait_s or teacher.version is None:
            return False
        return (
            next_step <= step < teacher.version.step and is_marked_final(teacher.start) and self.is_like(name)
        )

    # --- proposing an averaging step ------------------------------------------------------------------------------------

    def _consider(self, name: str, version: Version, step: int, *, is_new: bool) -> None:
        self._early.pop(name, None)
        is_like, clock = self.is_like(name), self._clock
        if is_like:
            self._unlike.pop(name, None)
            last, self._exchanges[name] = self._exchanges.get(name), clock.exchange_of(name)
            if is_new and last is not None and last == self._exchanges[name]:
                return  # this checkpoint is only a heartbeat, not a new exchange
        elif why := self._why_not_adoptable(name):
            self._unlike.setdefault(name, step)
            self._report_once(name, version, step, why)
            return
        is_rolled_back = is_like and self._link.rollbacks.would_undo(name)
        if is_rolled_back and not is_marked_final(self._bank.teachers[name].start):
            self._report(WeightsKept(step, name, *version, _ROLLED_BACK))
            return
        lead = clock.lead(name, version.step, step)
        is_far = clock.is_far(name, lead, step)
        like_step = step - lead * clock.length(step)
        # Adoption ignores the schedule, so that common initial weights spread along all edges.
        shares = self._mixing.coefficients(name, step, like_step=like_step) if is_like else {name: 1.0}
        if shares is None:
            return
        origin: ReferenceWeights | None = ReferenceWeights()
        if is_like and is_new:
            origin = self.origins.find(name, version, step, clock.interval_steps(step), like_step=like_step)
        if origin is None:
            return
        self._mixing.note_counted(name)
        fingerprint = self._bank.teachers[name].start
        assert fingerprint is not None, "its checkpoint has a fingerprint"
        self._bank.gather(name, but=self.owners.rank_of)
        with self._bank.opened(name) as state:
            action, is_suspect, probation = None, not self.is_auto, None
            with self._student.opened():
                if is_like:
                    names = [each for each in self.trained.names() if each not in self._statistics]
                else:
                    names = self.trained.names_to_adopt(step, self._link.optimizers())
                theirs = {each: state[each] for each in names}
                if self.is_auto and is_like:
                    distance, is_suspect = self._compare(theirs, fingerprint, version, step)
                    probation = self._probation.count(name, version, fingerprint, distance)
            if self.is_auto:
                action = decide(
                    clock.progress(step),
                    has_same_start=is_like,
                    has_first_start=not is_like and self._comes_first(fingerprint),
                    is_far_behind=is_far and lead > 0,
                    is_far_ahead=is_far and lead < 0,
                    may_have_diverged=is_suspect,
                    is_rolled_back=is_rolled_back,
                    probation=probation,
                    is_in_deadlock=self._probation.is_in_deadlock(name),
                )
            (self.suspected.add if is_suspect else self.suspected.discard)(name)
            if action is not Action.KEEP:
                move = AveragingUpdate(theirs, origin, shares[name], self._buffers, self.owners)
                self._propose(
                    _Proposal(name, version, fingerprint, action, move, step, probation, shares.keys())
                )
        if not (is_like or self.is_like(name)):
            is_over = is_marked_final(fingerprint) and self._trial is None
            if step - self._unlike.setdefault(name, step) >= self._patience_steps(name, step) or is_over:
                why = f"it {_OTHER_START}, and neither site has taken over the other's{_ADVICE[_OTHER_START]}"
                self._report_once(name, version, step, why)

    def _comes_first(self, fingerprint: Tensor) -> bool:
        """Whether this start precedes the student's in the fixed order of all starts."""
        return float(fingerprint.double().sum()) < float(self._link.start.tell("frame").double().sum())

    def _why_not_adoptable(self, name: str) -> str:
        """Return why the student can never adopt this teacher's weights, or "" if it can."""
        fingerprint, own = self._bank.teachers[name].start, self._link.start.describe()
        fits = fingerprint is not None and (fingerprint.shape, fingerprint.dtype) == (own.shape, own.dtype)
        if self.is_auto and fits and self._bank.is_like_student(name):
            return ""
        why = self.why_unlike(name)
        return f"it {why}{_ADVICE.get(why, '')}"

    def _report_once(self, name: str, version: Version, step: int, why: str) -> None:
        if name not in self._reported:
            self._reported.add(name)
            self._report(WeightsKept(step, name, *version, why))

    def _compare(
        self, theirs: Mapping[str, Tensor], start: Tensor, version: Version, step: int
    ) -> tuple[float, bool]:
        """Return the RMS distance between `theirs` and the student's weights, and whether `theirs` may have diverged.
        That is the case if the distance exceeds the RMS of the student's weights, or is larger than the teacher's initial
        weights (`start`) and number of steps can explain."""
        weights = [name for name in theirs if name not in self._buffers]
        own, state = floats_of(self._student), self._student.read()
        distance, size = distance_and_size(own, theirs, self.owners.own(weights), self._ranks)
        travelled = max(1.0, version.step / step) * self._link.start.distance_to(state, weights)
        apart = self._link.start.distance_from(start, {name: state.tensors[name].numel() for name in weights})
        explained = MAX_DISTANCE_RATIO * (travelled + apart) + DRAFT_ROUNDING * size
        limits = [(distance, min(size, explained))]
        if buffers := [name for name in theirs if name in self._buffers]:
            limits.append(distance_and_size(own, theirs, buffers, self._ranks))
        is_sound = all(found < limit or found == 0 for found, limit in limits)
        return distance, self._ranks.min_max(not is_sound)[1] > 0

    # --- evaluating the proposal ----------------------------------------------------------------------------------------

    def _propose(self, proposal: _Proposal) -> None:
        name, step = proposal.teacher, proposal.step
        self._tried_steps[name] = step
        if proposal.action is Action.AVERAGE:
            self._accept(proposal, step)
            return
        # Adoptions are exempt from the validation's time budget, until the sites have failed to agree on a start.
        is_free = proposal.action in _ADOPTIONS and name not in self._reported
        is_free |= proposal.probation is not None and proposal.probation < MIN_PROBATION
        purpose: Purpose | None = None if is_free else "mean"
        if self.is_auto and purpose and self._validator.is_available:
            # Reserve time for the teachers that have waited longer for a validation.
            num_before = sum(
                at < self._validated_steps.get(name, -1) for at in self._validated_steps.values()
            )
            self._validated_steps.setdefault(name, -1)
            if not self._validator.time.allows(purpose, times=1 + num_before):
                return
            self._validated_steps[name] = step
        self._opened.close()
        if self.is_auto and self.validation.is_available:
            self.recent = None
            move = proposal.move
            if proposal.action is Action.PROBE:
                move = replace(move, share=probe_share(proposal.probation or 0) * move.share)
            if (losses := self.validation.losses(move, purpose)) is not None:
                if self._is_acceptable(proposal.action, *losses):
                    self._accept(replace(proposal, move=move), step, *losses, chosen_by="validation")
                else:
                    self._reject(proposal, step, "their mean did not lower the validation loss")
                return
        if not self._bank.copy_student(like=name):
            advice = (
                ADVICE_ON_ROOM if self._validator.is_available or not self.is_auto else self._validator.advice
            )
            self._validator.warn(
                f"this site leaves neighbours' weights out, as {NO_ROOM}: {advice}", topic="room"
            )
            self._reject(proposal, step, NO_ROOM)
            return
        self.recent = None
        with self._student.opened():
            self._trial = replace(
                proposal, move=proposal.move.on_host(floats_of(self._student), self.copy_stream)
            )
        with self._bank.opened(MEAN) as mean:
            proposal.move.add_to(mean)
        self._gate.begin_trial()

    def _is_acceptable(self, action: Action | None, loss: float, own_loss: float) -> bool:
        """Whether to accept weights with this validation `loss`. It has to be lower than the student's, or, for
        `Action.ADOPT`, lower than `start_loss`. So an adoption may discard what the site has learnt in this launch, but
        must not be worse than its initial weights: a site with few steps may have loaded a trained model."""
        return loss < own_loss or (action is Action.ADOPT and loss < (self.start_loss or -math.inf))

    @property
    def start_loss(self) -> float | None:
        """The validation loss above which weights count as worse than those that the student began with; None if
        unknown."""
        return None if self._first_loss is None else self._first_loss + START_MARGIN * abs(self._first_loss)

    def _conclude(self, trial: _Proposal, step: int) -> bool:
        """If the gate's trial has a result or has run out of steps, accept or reject the proposal. Returns whether the
        trial has ended."""
        max_steps = max(self._clock.interval_steps(step), 4 * self._config.agreement_interval_steps)
        is_last_chance = step >= trial.step + max_steps
        decision = self._gate.conclude_trial(is_last_chance=is_last_chance)
        if decision is None and not is_last_chance:
            return False
        self._gate.end_trial()
        why = NO_BATCHES if decision is None else decision.why
        if decision is not None and not why and trial.action is not None:
            if decision.loss is None or decision.student_loss is None:
                why = UNMEASURED
            elif (
                trial.action not in (Action.ADOPT, Action.PROBE) and not decision.loss < decision.student_loss
            ):
                why = "their mean did not lower the loss on local batches"
        if trial.teacher in self._limits.expired:
            why = "it is too old by now, or not trusted any more"
        if decision is None or why:
            self._reject(trial, step, why)
        else:
            with torch.no_grad():
                self._accept(trial, step, decision.loss, decision.student_loss, chosen_by="gate")
        return True

    # --- accepting or rejecting it --------------------------------------------------------------------------------------

    def _reject(self, proposal: _Proposal, step: int, why: str) -> None:
        if proposal.action not in _ADOPTIONS:
            self.refused.add(proposal.teacher)
            self._report(WeightsKept(step, proposal.teacher, *proposal.version, why))

    def _accept(
        self,
        proposal: _Proposal,
        step: int,
        loss: float | None = None,
        own_loss: float | None = None,
        *,
        chosen_by: str = "rule",
    ) -> None:
        name, version, move = proposal.teacher, proposal.version, proposal.move
        self.refused.discard(name)
        self.suspected.discard(name)
        with self._student.opened():
            state = floats_of(self._student)
            may_be_undone = chosen_by != "validation" and self._config.final_average_wait_s > 0
            if may_be_undone and self.recent is None and proposal.action not in _ADOPTIONS:
                self.backup.take(
                    state, dict.fromkeys((*self.trained.names(), *move.theirs)), self.origins.present(step)
                )
                self.recent = UnvalidatedStep(name, version, step)
            if self._link.follows_moves():
                self.apply_to_moving_averages(move, state)
            self.trained.note_training(state, move.theirs)
            with self._observer.writing():
                move.add_to(state)
            self._link.rollbacks.note_averaging(move.share)
            self.trained.note_move(state, move.theirs)
        self.validation.statistics.note_weights(is_stale=proposal.action not in _ADOPTIONS)
        if proposal.action in _ADOPTIONS:
            is_worse = loss is not None and own_loss is not None and loss >= own_loss
            self._worse_adoption = (name, step) if is_worse else None
            self._clock.note_known(step)
            self._reset_after_adoption(proposal, loss if chosen_by == "validation" else None)
            self._report(WeightsAdopted(step, name, *version, loss, own_loss))
        else:
            self.origins.note_move(name, proposal.peers)
            self._probation.note_averaging_step(name, version)
            chosen_by = chosen_by if self.is_auto else ""
            self._report(
                WeightsAveraged(step, name, *version, loss, own_loss, share=move.share, chosen_by=chosen_by)
            )

    def _reset_after_adoption(self, adoption: _Proposal, loss: float | None) -> None:
        """Reset the state after the student has adopted a teacher's weights. If its neighbours are waiting, the site
        publishes its new start as soon as it may."""
        self.origins.forget_snapshots()
        self._link.start.adopt(adoption.start, self._student.read())
        self._first_loss, self._clock.owes_exchange = loss, True
        self._unlike.clear()
        self._probation.forget()
        for name in self._bank.versions:
            self.is_like(name)
        self._warn_if_frozen_weights_differ(adoption)

    def _warn_if_frozen_weights_differ(self, adoption: _Proposal) -> None:
        with self._student.opened(), self._bank.opened(adoption.teacher) as theirs:
            own = floats_of(self._student)
            frozen = [name for name in own if name not in adoption.move.theirs and name not in self._buffers]
            distance, size = distance_and_size(own, theirs, self.owners.own(frozen), self._ranks)
        if distance > size / 2:
            self._validator.warn(
                f"the weights that this site does not train, such as {frozen[0]!r}, stay as they are, but differ from "
                f"{named(adoption.teacher)}'s, so averaging the rest may do harm: give all sites the same seed or "
                "pretrained model",
                topic="frozen",
            )

    def state_dict(self) -> dict[str, Any]:
        """Return the state as plain data."""
        return self.origins.state_dict() | self.trained.state_dict() | self._probation.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the state that `state_dict` returned."""
        self.origins.load_state_dict(state)
        self.trained.load_state_dict(state)
        self._probation.load_state_dict(state)
