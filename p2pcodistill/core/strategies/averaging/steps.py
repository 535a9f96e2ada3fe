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
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.initial_weights import is_marked_final
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.checkpoint.snapshot import DRAFT_ROUNDING, Snapshot
from p2pcodistill.core.checkpoint.staging import CopyStream
from p2pcodistill.core.distributed.devices import gpu_of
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

_OTHER_START = "started from other weights"
_NOT_AVERAGING = "does not average"
_ADVICE = {
    _OTHER_START: ": for averaging, give all sites the same pretrained model and the same seed for what is added to it, or "
    "let all load the consensus of an earlier run",
    _NOT_AVERAGING: ", so that its checkpoints are too coarse: give it --average, too",
}
NEVER_JUDGED = (
    "no batch was there to judge their mean by: call codistiller.loss in each update, also with weight = 0"
)
UNMEASURED = "the site has no loss to judge their mean by: pass join validate="
_ROLLED_BACK = "its script has gone back to earlier weights, which lack this site's training"
NO_ROOM = "the device has no room for the model in which the gate tries their mean"
RECOVERY_STEPS = 10
"""A mean may cost accuracy for a few steps. If training ends within so many, the student may go back to before it."""
MAX_DISTANCE_RATIO = 3.0
"""Sound sites are hardly further from each other than from their start. This is how much further a teacher may be."""
START_MARGIN = 0.2
"""After one update each on skewed labels, new networks differ in their loss by up to about this fraction."""
_ADOPTIONS = (Action.ADOPT, Action.ADOPT_IF_BETTER)


class UnvalidatedStep(NamedTuple):
    """After `step` updates, the student averaged with this version of `teacher` without validating the result."""

    teacher: str
    version: Version
    step: int


@dataclass(frozen=True, slots=True)
class _Proposal:
    """`action` is None with a fixed share, for which the gate's margin alone decides. See the `rule` for `probation`.
    `peers` are the teachers that share the turn."""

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
        self._report, self._link, self._judge = context.report, context.link, context.judge
        self._config, self._ranks, self._clock = context.config, context.ranks, context.link.run_clock
        self._observer = context.observer
        self._student = student = context.teachers.student
        self.is_auto = context.config.averaging_share == "auto"
        self._turns = MixingSchedule(context.schedule, context.config.averaging_share, self._clock)
        with student.opened():
            self._buffers, self._statistics = student.read().buffers, running_statistics(student)
            self.owners = TensorOwners.of(student, context.ranks)
            self.trained = TrainedTensors(student, context.ranks, context.report, self.owners)
        self.copy_stream = CopyStream(gpu_of(student.module))
        self.origins = OwnSnapshots(self._bank.teachers, self.copy_stream)
        self._bank.owners = self.owners.rank_of
        self.backup = WeightBackup(self.owners, self.copy_stream)
        self.validation = AveragingValidator(context, self.backup)
        self._trial: _Proposal | None = None
        self._first_loss: float | None = None  # of the weights that the student came with
        self._setback: tuple[str, int] | None = None  # the last adoption, unless it was for the better
        self._early: dict[str, float] = {}  # the student's last exchange when these came early
        self._exchanges: dict[str, float | None] = {}  # that of each teacher's last checkpoint
        self._tried_steps = dict.fromkeys(self._bank.teachers, -1)
        self._judged_steps: dict[str, int] = {}  # of those whose means have needed the validation
        self._probation = Probation(self._link.start)
        self._unlike: dict[str, int] = {}  # since which step each has had another start
        self._told: set[str] = set()  # of whom it has been said that they only teach
        self.refused: set[str] = set()
        """The teachers whose last mean was not taken."""
        self.suspected: set[str] = set()
        """Those of them whose weights may have diverged."""
        self.recent: UnvalidatedStep | None = None
        """While this is set, the `backup` holds the student from before that mean."""

    def after_first_update(self, step: int) -> None:
        """Until then, a script may still be loading its weights and its validation, or wrapping its model."""
        if self.owners.release_ignored(self._student):
            self.origins.forget_snapshots()
        if self.is_auto and self._clock.progress(step) <= YOUNG_UNTIL:
            self._first_loss = self.validation.own_loss()

    def remember(self, step: int) -> Sequence[Snapshot]:
        """Call this when the student publishes, after `step` updates. Returns the copies that this rank has made."""
        self._turns.note_exchange(step)
        if self._unlike.keys() == self._bank.teachers.keys():
            return ()
        with self._student.opened(), torch.profiler.record_function("p2pcodistill.origin"):
            self.trained.look()
            names = self.owners.own(name for name in self.trained.names() if name not in self._buffers)
            state = floats_of(self._student)
            own = {name: state[name] for name in names}
            return [self.origins.remember(step, own, self._clock.interval_steps(step))]

    def tell_of(self, move: AveragingUpdate, state: Mapping[str, Tensor]) -> None:
        """If there are moving averages of the student's `state` (`follows_moves`), apply this averaging `move` to them,
        too."""
        for amounts in move.amounts(state):
            self._link.note_move(amounts)

    def advance(self, step: int) -> None:
        """After `step` updates and a round of agreement: end the gate's trial if there is a result, and go on."""
        if self.recent is not None and step - self.recent.step > RECOVERY_STEPS:
            self.recent = None
        if self._trial is not None and not self._conclude(self._trial, step):
            return
        self._trial = None
        versions = self._bank.versions
        for name in sorted(versions, key=self._tried_steps.__getitem__):
            version = versions[name]
            is_new = self.origins.is_new(name, version)
            is_due = not self._is_early(name, version, step) if is_new else self._counts_again(name, step)
            if not is_due or self._trial is not None or name in self._limits.expired:
                continue
            if not self._knows_what_to_move(name):
                continue  # a later update may show it
            with torch.no_grad():
                self._consider(name, version, step, is_new=is_new)
            self.origins.settle(name, version)

    def stop(self) -> None:
        """Forget the gate's present trial."""
        if self._trial is not None:
            self._gate.end_trial()
            self._trial = None

    def is_like(self, name: str) -> bool:
        """Whether this teacher has the student's definition, and began with the same weights, or with near ones."""
        teacher = self._bank.teachers[name]
        told = teacher.start if self._bank.is_like_student(name) else None
        self._link.start.reconsider(told)
        teacher.is_averaged = self._link.start.is_like(told)
        return teacher.is_averaged

    def why_unlike(self, name: str) -> str:
        """What keeps a loaded teacher from being `is_like`, in words that follow its name."""
        if not self._bank.is_like_student(name):
            return "has another architecture"
        return _NOT_AVERAGING if self._bank.teachers[name].start is None else _OTHER_START

    def may_adopt(self, name: str) -> bool:
        """Whether the student could come to share the start of this teacher."""
        return not self._why_never(name)

    def may_soon_share_start(self, name: str, step: int) -> bool:
        """Whether this loaded teacher has another start, which one of the two sites may yet give up. Its next checkpoint
        usually shows that, but it may send none."""
        teacher = self._bank.teachers[name]
        if name in self._told or not self.may_adopt(name) or teacher.version is None:
            return False
        is_on_trial = self._trial is not None and self._trial.teacher == name
        if is_on_trial or self.origins.is_new(name, teacher.version):
            return True
        waited_steps = step - self._unlike.setdefault(name, step)
        return not is_marked_final(teacher.start) and waited_steps < 2 * self._patience_steps(name, step)

    def _patience_steps(self, name: str, step: int) -> float:
        """The number of steps that a teacher with another start is given to adopt this site's."""
        clock = self._clock
        return 3 * max(clock.usual_interval(step), clock.interval_with(name, step)) * clock.length(step)

    def after_training(self, step: int) -> None:
        """Call this once. It warns if the site adopted worse weights too late to recover from that. An adoption that was
        early in the planned run may be late in the actual one, which the rise of the loss may even have stopped."""
        name, at = self._setback or ("", 0)
        if at > 2 * YOUNG_UNTIL * step:
            self._judge.warn(
                f"this site gave up its weights for worse ones of {name} at step {at}, and training ended at step {step}, "
                "too soon to make up for that: give all sites the same seed or pretrained model",
            )

    # --- when a checkpoint counts ----------------------------------------------------------------------------------------

    def _knows_what_to_move(self, name: str) -> bool:
        """Whether it is known which parameters are trained. For an adoption, the optimizers' parameters suffice, once
        one has made a step: a `GradScaler` skips the first."""
        if {*self.trained.names()} - self._buffers:
            return True
        return (
            not self.is_like(name) and self._ranks.min_max(bool(self._link.optimizers().param_groups))[1] > 0
        )

    def _is_early(self, name: str, version: Version, step: int) -> bool:
        """A faster site that waits for this one sends its checkpoint first. That is kept for the student's next exchange,
        so that both take the mean of the same two checkpoints."""
        clock = self._clock
        if clock.owes_first(step):
            return True
        if clock.published is None or not self._config.wait_s or name not in clock.told:
            return False
        last = clock.exchanged
        is_next = 0.5 < (clock.told[name].progress - last) / clock.real_interval(step) < 1.5
        if is_next and not clock.is_put_off and self.is_like(name):
            return self._early.setdefault(name, last) == last
        return False

    def _counts_again(self, name: str, step: int) -> bool:
        """Whether to average again with the last checkpoint of a teacher that has finished. A slow site that nobody
        waits for would otherwise forget what it has learnt from that teacher. So it averages with those weights at each
        exchange, until it has made as many steps as the teacher."""
        teacher, next_step = (
            self._bank.teachers[name],
            self._tried_steps[name] + self._clock.interval_steps(step),
        )
        if not self.is_auto or self._config.wait_s or teacher.version is None:
            return False
        return (
            next_step <= step < teacher.version.step and is_marked_final(teacher.start) and self.is_like(name)
        )

    # --- what is proposed ------------------------------------------------------------------------------------------------

    def _consider(self, name: str, version: Version, step: int, *, is_new: bool) -> None:
        self._early.pop(name, None)
        is_like, clock = self.is_like(name), self._clock
        if is_like:
            self._unlike.pop(name, None)
            last, self._exchanges[name] = self._exchanges.get(name), clock.exchange_of(name)
            if is_new and last is not None and last == self._exchanges[name]:
                return  # it is only a sign of life
        elif why := self._why_never(name):
            self._unlike.setdefault(name, step)
            self._tell_once(name, version, step, why)
            return
        is_rolled_back = is_like and self._link.rollbacks.would_undo(name)
        if is_rolled_back and not is_marked_final(self._bank.teachers[name].start):
            self._report(WeightsKept(step, name, *version, _ROLLED_BACK))
            return
        lead = clock.lead(name, version.step, step)
        is_far = clock.is_far(name, lead, step)
        like_step = step - lead * clock.length(step)
        # A common start spreads along all edges, whoever's turn it is.
        shares = self._turns.coefficients(name, step, like_step=like_step) if is_like else {name: 1.0}
        if shares is None:
            return
        origin: ReferenceWeights | None = ReferenceWeights()
        if is_like and is_new:
            origin = self.origins.find(name, version, step, clock.interval_steps(step), like_step=like_step)
        if origin is None:
            return
        self._turns.note_counted(name)
        told = self._bank.teachers[name].start
        assert told is not None, "it has told its start"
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
                    distance, is_suspect = self._compare(theirs, told, version, step)
                    probation = self._probation.count(name, version, told, distance)
            if self.is_auto:
                action = decide(
                    clock.progress(step),
                    has_same_start=is_like,
                    has_first_start=float(told.double().sum())
                    < float(self._link.start.tell("frame").double().sum()),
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
                self._propose(_Proposal(name, version, told, action, move, step, probation, shares.keys()))
        if not (is_like or self.is_like(name)):
            is_over = is_marked_final(told) and self._trial is None
            if step - self._unlike.setdefault(name, step) >= self._patience_steps(name, step) or is_over:
                why = f"it {_OTHER_START}, and neither site has taken over the other's{_ADVICE[_OTHER_START]}"
                self._tell_once(name, version, step, why)

    def _why_never(self, name: str) -> str:
        """Why the student cannot come to share the start of this teacher; empty if it can."""
        told, own = self._bank.teachers[name].start, self._link.start.describe()
        fits = told is not None and (told.shape, told.dtype) == (own.shape, own.dtype)
        if self.is_auto and fits and self._bank.is_like_student(name):
            return ""
        why = self.why_unlike(name)
        return f"it {why}{_ADVICE.get(why, '')}"

    def _tell_once(self, name: str, version: Version, step: int, why: str) -> None:
        if name not in self._told:
            self._told.add(name)
            self._report(WeightsKept(step, name, *version, why))

    def _compare(
        self, theirs: Mapping[str, Tensor], start: Tensor, version: Version, step: int
    ) -> tuple[float, bool]:
        """The rms distance of `theirs` from the student's weights, and whether they may have diverged. They may have if
        the distance exceeds the rms of the student's weights, or what their `start` and their number of steps explain."""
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

    # --- who judges it ---------------------------------------------------------------------------------------------------

    def _propose(self, proposal: _Proposal) -> None:
        name, step = proposal.teacher, proposal.step
        self._tried_steps[name] = step
        if proposal.action is Action.AVERAGE:
            self._take(proposal, step)
            return
        # Once the sites have failed to agree on a start, further attempts count as late means.
        is_free = proposal.action in _ADOPTIONS and name not in self._told
        is_free |= proposal.probation is not None and proposal.probation < MIN_PROBATION
        purpose: Purpose | None = None if is_free else "mean"
        if self.is_auto and purpose and self._judge.is_available:
            # It leaves time for the teachers whose means have waited for longer.
            num_before = sum(at < self._judged_steps.get(name, -1) for at in self._judged_steps.values())
            self._judged_steps.setdefault(name, -1)
            if not self._judge.time.allows(purpose, times=1 + num_before):
                return
            self._judged_steps[name] = step
        if self.is_auto and self.validation.is_available:
            self.recent = None
            move = proposal.move
            if proposal.action is Action.PROBE:
                move = replace(move, share=probe_share(proposal.probation or 0) * move.share)
            if (losses := self.validation.losses(move, purpose)) is not None:
                if self._is_good(proposal.action, *losses):
                    self._take(replace(proposal, move=move), step, *losses, chosen_by="validation")
                else:
                    self._refuse(proposal, step, "their mean did not lower the validation loss")
                return
        if not self._bank.copy_student(like=name):
            advice = ADVICE_ON_ROOM if self._judge.is_available or not self.is_auto else self._judge.advice
            self._judge.warn(
                f"this site leaves neighbours' weights out, as {NO_ROOM}: {advice}", topic="room"
            )
            self._refuse(proposal, step, NO_ROOM)
            return
        self.recent = None
        with self._student.opened():
            self._trial = replace(
                proposal, move=proposal.move.on_host(floats_of(self._student), self.copy_stream)
            )
        with self._bank.opened(MEAN) as mean:
            proposal.move.add_to(mean)
        self._gate.begin_trial()

    def _is_good(self, action: Action | None, loss: float, own_loss: float) -> bool:
        """Whether to accept weights with this validation `loss`. They have to beat the student's, except in an adoption,
        where `start_loss` is the limit. So an adoption may lose what the site has learnt in this launch, but not what it
        began with: a site with few steps may have loaded a trained model."""
        return loss < own_loss or (action is Action.ADOPT and loss < (self.start_loss or -math.inf))

    @property
    def start_loss(self) -> float | None:
        """The validation loss above which weights count as worse than those that the student began with; None if
        unknown."""
        return None if self._first_loss is None else self._first_loss + START_MARGIN * abs(self._first_loss)

    def _conclude(self, trial: _Proposal, step: int) -> bool:
        """Whether the gate's trial has ended, and with it all that follows from its result."""
        max_steps = max(self._clock.interval_steps(step), 4 * self._config.agreement_interval_steps)
        is_last_chance = step >= trial.step + max_steps
        verdict = self._gate.conclude_trial(is_last_chance=is_last_chance)
        if verdict is None and not is_last_chance:
            return False
        self._gate.end_trial()
        why = NEVER_JUDGED if verdict is None else verdict.why
        if verdict is not None and not why and trial.action is not None:
            if verdict.loss is None or verdict.student_loss is None:
                why = UNMEASURED
            elif trial.action not in (Action.ADOPT, Action.PROBE) and not verdict.loss < verdict.student_loss:
                why = "their mean did not lower the loss on local batches"
        if trial.teacher in self._limits.expired:
            why = "it is too old by now, or not trusted any more"
        if verdict is None or why:
            self._refuse(trial, step, why)
        else:
            with torch.no_grad():
                self._take(trial, step, verdict.loss, verdict.student_loss, chosen_by="gate")
        return True

    # --- what comes of it ------------------------------------------------------------------------------------------------

    def _refuse(self, proposal: _Proposal, step: int, why: str) -> None:
        if proposal.action not in _ADOPTIONS:
            self.refused.add(proposal.teacher)
            self._report(WeightsKept(step, proposal.teacher, *proposal.version, why))

    def _take(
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
                self.tell_of(move, state)
            self.trained.note_training(state, move.theirs)
            with self._observer.writing():
                move.add_to(state)
            self._link.rollbacks.note_averaging(move.share)
            self.trained.note_move(state, move.theirs)
        self.validation.statistics.note_weights(is_stale=proposal.action not in _ADOPTIONS)
        if proposal.action in _ADOPTIONS:
            is_worse = loss is not None and own_loss is not None and loss >= own_loss
            self._setback = (name, step) if is_worse else None
            self._clock.note_known(step)
            self._begin_anew(proposal, loss if chosen_by == "validation" else None)
            self._report(WeightsAdopted(step, name, *version, loss, own_loss))
        else:
            self.origins.note_move(name, proposal.peers)
            self._probation.note_averaging_step(name, version)
            chosen_by = chosen_by if self.is_auto else ""
            self._report(
                WeightsAveraged(step, name, *version, loss, own_loss, share=move.share, chosen_by=chosen_by)
            )

    def _begin_anew(self, adoption: _Proposal, loss: float | None) -> None:
        """Reset the state after the student has adopted a teacher's weights. If its neighbours are waiting, the site
        publishes its new start as soon as it may."""
        self.origins.forget_snapshots()
        self._link.start.adopt(adoption.start, self._student.read())
        self._first_loss, self._clock.owes_exchange = loss, True
        self._unlike.clear()
        self._probation.forget()
        for name in self._bank.versions:
            self.is_like(name)
        self._warn_of_other_constants(adoption)

    def _warn_of_other_constants(self, adoption: _Proposal) -> None:
        with self._student.opened(), self._bank.opened(adoption.teacher) as theirs:
            own = floats_of(self._student)
            frozen = [name for name in own if name not in adoption.move.theirs and name not in self._buffers]
            distance, size = distance_and_size(own, theirs, self.owners.own(frozen), self._ranks)
        if distance > size / 2:
            self._judge.warn(
                f"the weights that this site does not train, such as {frozen[0]!r}, stay as they are, but differ from "
                f"{adoption.teacher}'s, so averaging the rest may do harm: give all sites the same seed or pretrained model",
                topic="frozen",
            )

    def state_dict(self) -> dict[str, Any]:
        """Plain data."""
        return self.origins.state_dict() | self.trained.state_dict() | self._probation.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from `state`."""
        self.origins.load_state_dict(state)
        self.trained.load_state_dict(state)
        self._probation.load_state_dict(state)
