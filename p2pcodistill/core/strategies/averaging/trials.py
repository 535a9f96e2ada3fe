"""Before the student's weights move towards a teacher's, the mean of both is tried on the next batches.

A teacher whose data differ may do badly on this site's, and the mean of both well. So the mean is what is judged, by the
gate, in a model of its own beside the teachers. One mean is tried at a time, and teachers take turns. A move that the
site's validation has just chosen (`shares`) needs no such trial.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from torch import Tensor

from p2pcodistill.core.checkpoint.initial_weights import tells_last
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.strategies.averaging.adoption import YOUNG_STEPS, margin_of_adoption
from p2pcodistill.core.strategies.averaging.moves import WeightAveraging, WeightDelta, floats_of
from p2pcodistill.core.strategies.averaging.shares import UNVALIDATED, Share, Shares
from p2pcodistill.core.strategies.base import Context
from p2pcodistill.core.telemetry.training_events import WeightsAdopted, WeightsAveraged, WeightsKept

DIFFERENT_START = (
    "it started from other weights, or does not tell from which: for averaging, give all sites the same pretrained model, "
    "and the same seed for what is added to it"
)
NEVER_JUDGED = (
    "no batch was there to judge their mean by: call codistiller.loss in each update, also with weight = 0"
)
UNMEASURED = "the gate has no loss to try a mean by, and the validation has not judged this one"
RECOVERY_STEPS = 10
"""A mean may cost accuracy for a few steps. For so many, it is remembered, and can be undone if training ends."""


@dataclass(frozen=True, slots=True)
class TakenMean:
    """After `step` updates, these `amounts`, which are on the host, moved the student towards a version of `teacher`."""

    teacher: str
    version: Version
    amounts: Mapping[str, Tensor]
    step: int


@dataclass(frozen=True, slots=True)
class _Trial:
    teacher: str
    version: Version
    start: Tensor | None
    move: WeightDelta
    share: Share
    step: int
    margin: float | None = None
    """Of an adoption; None for a mean."""


class MeanTrials:
    """Tries what `averaging` would do with each teacher of `context`, and does it if the gate admits that.

    Without `shares`, moves are taken whole, and no weights are adopted. All ranks have to make the same calls at the same
    steps.
    """

    def __init__(self, context: Context, averaging: WeightAveraging, shares: Shares | None) -> None:
        assert context.link is not None, "there are teachers"
        self.averaging, self._shares = averaging, shares
        self._bank, self._gate, self._limits = context.teachers, context.gate, context.limits
        self._report, self._link, self._judge = context.report, context.link, context.judge
        self._interval_steps = context.config.exchange_interval_steps
        self._max_steps = max(self._interval_steps, 4 * context.config.agreement_interval_steps)
        self._trial: _Trial | None = None
        self._unlike_steps: dict[str, int] = {}  # since when each has had another start
        self._told: set[str] = set()  # of whom it has been said that they only teach
        self.refused: set[str] = set()
        """The teachers whose last mean was not taken."""
        self.recent: TakenMean | None = None
        """The last mean that was taken, unless that is more than `RECOVERY_STEPS` ago, or another has been tried since."""
        self._tried_steps = dict.fromkeys(self._bank.teachers, -1)
        self._adoption_steps: dict[
            str, int
        ] = {}  # from which each teacher's weights may be tried whole again

    def advance(self, step: int) -> None:
        """After `step` updates and a round of agreement: end the present trial if there is a result, and begin the next."""
        if self.recent is not None and step - self.recent.step > RECOVERY_STEPS:
            self.recent = None
        if self._trial is not None and not self._conclude(self._trial, step):
            return
        self._trial = None
        versions = self._bank.versions
        for name in sorted(versions, key=self._tried_steps.__getitem__):
            if self._trial is None and name not in self._limits.expired:
                self._consider(name, versions[name], step)

    def stop(self) -> None:
        """Forget the present trial."""
        if self._trial is not None:
            self._gate.end_trial()
            self._trial = None

    def skip_present(self) -> None:
        """The student has begun anew with a teacher's weights: only newer versions count."""
        for name, version in self._bank.versions.items():
            self.averaging.settle(name, version)

    def is_like(self, name: str) -> bool:
        """Whether this teacher has the student's definition, and began with the same weights."""
        teacher = self._bank.teachers[name]
        told = teacher.start if self._bank.is_like_student(name) else None
        teacher.is_averaged = self.averaging.is_like(name, told)
        return teacher.is_averaged

    def _consider(self, name: str, version: Version, step: int) -> None:
        is_new = self.averaging.is_new(name, version)
        if not (is_new or self._counts_again(name, version, step)):
            return
        is_like = self.is_like(name)
        if not self._try_adoption(name, version, step, is_like=is_like):
            if is_like:
                self._try_mean(name, version, step, is_new=is_new)
            else:
                self._tell_unlike(name, version, step)
        self.averaging.settle(name, version)

    def _counts_again(self, name: str, version: Version, step: int) -> bool:
        """A slow site would forget what a teacher has taught once that has finished. So the teacher's last weights count
        at each exchange, until the site has made as many steps."""
        is_due = (
            self._shares is not None and self._tried_steps[name] + self._interval_steps <= step < version.step
        )
        return is_due and tells_last(self._bank.teachers[name].start) and self.is_like(name)

    def _tell_unlike(self, name: str, version: Version, step: int) -> None:
        if self._shares is None:
            why = DIFFERENT_START
        elif not self._bank.is_like_student(name):
            why = "it has another architecture"
        elif self._bank.teachers[name].start is None:
            why = "it does not average, so that its checkpoints are too coarse: give it --average, too"
        elif step - self._unlike_steps.setdefault(name, step) >= max(
            2 * YOUNG_STEPS, 2 * self._interval_steps
        ):
            why = "it started from other weights, and neither site has taken over the other's; a common seed avoids that"
        else:
            return  # it may be taking over this site's
        if name not in self._told:
            self._told.add(name)
            self._report(WeightsKept(step, name, *version, why))

    def _try_adoption(self, name: str, version: Version, step: int, *, is_like: bool) -> bool:
        """Whether the teacher's weights have replaced the student's, or are on trial for that."""
        told, own = self._bank.teachers[name].start, self.averaging.start.describe()
        if self._shares is None or not self._bank.is_like_student(name) or told is None:
            return False
        if (told.shape, told.dtype) != (own.shape, own.dtype) or step < self._adoption_steps.get(name, 0):
            return False
        margin = margin_of_adoption(
            step, version.step, self._interval_steps, None if is_like else (own, told)
        )
        if margin is None or not (margin > 0 or self._shares.has_time(name, step)):
            return False
        self.recent = None  # its memory is needed
        with self._bank.opened(name) as theirs:
            move = self.averaging.move_onto(theirs)
        share = self._shares.of_adoption(name, move, margin)
        self._adoption_steps[name] = 2 * step
        if share.factor:
            self._begin(name, version, move, share, step, margin)
        return bool(share.factor)

    def _try_mean(self, name: str, version: Version, step: int, *, is_new: bool) -> None:
        self.recent = None  # its memory is needed
        with self._bank.opened(name) as theirs:
            averaging = self.averaging
            move = (
                averaging.find_move(name, version, theirs, step)
                if is_new
                else averaging.move_again(name, theirs)
            )
        if move is None:
            return
        self._tried_steps[name] = step
        share = Share(1.0) if self._shares is None else self._shares.of_mean(name, move, step)
        if share.factor:
            self._begin(name, version, move, share, step)
        elif share.keeps_last_layer:
            self._refuse(
                name,
                version,
                step,
                "their tasks or mixes of classes differ, and averaging has not lowered the validation loss enough",
            )
        else:
            self._refuse(name, version, step, "no share of its weights has lowered the validation loss")

    def _begin(
        self,
        name: str,
        version: Version,
        move: WeightDelta,
        share: Share,
        step: int,
        margin: float | None = None,
    ) -> None:
        move = move.scaled(share.factor, but=() if self._shares is None else self._shares.left_out(share))
        told = self._bank.teachers[name].start
        trial = _Trial(name, version, told, move, share, step, margin)
        if share.loss is not None:
            self._take(trial, step, share.loss, share.own_loss)
            return
        self._bank.set_mean(move.amounts(floats_of(self._bank.student)), like=name)
        self._gate.begin_trial()
        self._trial = trial

    def _conclude(self, trial: _Trial, step: int) -> bool:
        """Whether the trial has ended, and with it all that follows from its result."""
        is_last_chance = step >= trial.step + self._max_steps
        verdict = self._gate.conclude_trial(is_last_chance=is_last_chance)
        if verdict is None and not is_last_chance:
            return False
        self._gate.end_trial()
        why = NEVER_JUDGED if verdict is None else verdict.why
        if verdict and verdict.loss is None and self._shares is not None and self._judge.is_available:
            why = why or UNMEASURED
        if trial.teacher in self._limits.expired:
            why = "it is too old by now, or not trusted any more"
        if verdict is None or why:
            self._refuse(trial.teacher, trial.version, step, why)
        elif trial.margin is None or _is_within(trial.margin, verdict.loss, verdict.student_loss):
            self._take(trial, step, verdict.loss, verdict.student_loss)
        return True

    def _refuse(self, name: str, version: Version, step: int, why: str) -> None:
        self.refused.add(name)
        self._report(WeightsKept(step, name, *version, why))

    def _take(self, trial: _Trial, step: int, loss: float | None, own_loss: float | None) -> None:
        name, share = trial.teacher, trial.share
        self.refused.discard(name)
        self.recent = TakenMean(name, trial.version, self.averaging.carry_out(name, trial.move, step), step)
        self._link.note_move(self.recent.amounts)
        if trial.margin is None:
            chosen_by = "" if self._shares is None else "gate" if share is UNVALIDATED else "validation"
            self._report(
                WeightsAveraged(
                    step,
                    name,
                    *trial.version,
                    loss,
                    own_loss,
                    share=trial.move.share,
                    keeps_last_layer=share.keeps_last_layer,
                    chosen_by=chosen_by,
                )
            )
            return
        self.averaging.forget_snapshots()
        if not self.averaging.start.is_same(trial.start):
            self.averaging.start.adopt(trial.start, self._bank.student.read())
            self._adoption_steps[name] = step + step // 4  # it may soon pass on another start
            self.is_like(name)
        self._report(WeightsAdopted(step, name, *trial.version, loss, own_loss))


def _is_within(margin: float, loss: float | None, own_loss: float | None) -> bool:
    """A site never gives up its weights for some that it could not measure."""
    return loss is not None and own_loss is not None and loss < own_loss + margin * abs(own_loss)
