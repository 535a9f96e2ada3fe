"""Before the student's weights move towards a teacher's, the mean of both is tried on the next batches.

A teacher whose data differ may do badly on this site's, and the mean of both well. So the mean is what is judged, by the
gate, in a model of its own beside the teachers. One mean is tried at a time, and teachers take turns.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

from torch import Tensor

from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.strategies.averaging.moves import WeightAveraging, WeightDelta, floats_of
from p2pcodistill.core.teachers.bank import TeacherBank
from p2pcodistill.core.teachers.gate import Gate
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import WeightsAveraged, WeightsKept

DIFFERENT_START = (
    "it started from other weights, or does not tell from which: for averaging, give all sites the same pretrained model, "
    "and the same seed for what is added to it"
)
NEVER_JUDGED = (
    "no batch was there to judge their mean by: call codistiller.loss in each update, also with weight = 0"
)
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
    move: WeightDelta
    last_step: int


class MeanTrials:
    """Tries what `averaging` would do with each teacher in `bank`, and does it if the `gate` admits that.

    A trial without a result is given up after `max_steps`. `on_moved` is told by how much the student has moved. All ranks
    have to make the same calls at the same steps.
    """

    def __init__(
        self,
        averaging: WeightAveraging,
        bank: TeacherBank,
        gate: Gate,
        *,
        max_steps: int,
        report: Callable[[Event], None],
        on_moved: Callable[[Mapping[str, Tensor]], None],
    ) -> None:
        self.averaging = averaging
        self._bank, self._gate, self._max_steps = bank, gate, max_steps
        self._report, self._on_moved = report, on_moved
        self._trial: _Trial | None = None
        self._told: set[str] = set()  # of whom it has been said that they started from other weights
        self.refused: set[str] = set()
        """The teachers whose last mean was not taken."""
        self.recent: TakenMean | None = None
        """The last mean that was taken, unless that is more than `RECOVERY_STEPS` ago."""
        self._waiting = list(bank.teachers)  # whose mean was tried longest ago comes first

    def advance(self, step: int, left_out: Collection[str]) -> None:
        """After `step` updates and a round of agreement: end the present trial if there is a result, and begin the next. The
        teachers that are `left_out` are too old, or are not trusted any more."""
        if self.recent is not None and step - self.recent.step > RECOVERY_STEPS:
            self.recent = None
        if self._trial is not None and not self._conclude(self._trial, step, left_out):
            return
        self._trial = None
        versions = self._bank.versions
        for name in self._waiting:
            if (
                (version := versions.get(name)) is None
                or name in left_out
                or not self.averaging.is_new(name, version)
            ):
                continue
            move = self._find_move(name, version, step)
            if move is not None:
                self._trial = _Trial(name, version, move, step + self._max_steps)
                self._gate.begin_trial()
                self._waiting = [*(other for other in self._waiting if other != name), name]
                return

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
        is_like = self._bank.is_like_student(name)
        return self.averaging.is_like(name, self._bank.teachers[name].start if is_like else None)

    def _find_move(self, name: str, version: Version, step: int) -> WeightDelta | None:
        """What the student would add, after putting it on trial. None if this version does not count."""
        if not self.is_like(name):
            self.averaging.settle(name, version)
            if name not in self._told:
                self._told.add(name)
                self._report(WeightsKept(step, name, *version, DIFFERENT_START))
            return None
        with self._bank.opened(name) as theirs:
            move = self.averaging.find_move(name, version, theirs, step)
        self.averaging.settle(name, version)
        if move is not None:
            self._bank.set_mean(move.amounts(floats_of(self._bank.student)), like=name)
        return move

    def _conclude(self, trial: _Trial, step: int, left_out: Collection[str]) -> bool:
        """Whether the trial has ended, and with it all that follows from its result."""
        is_last_chance = step >= trial.last_step
        verdict = self._gate.conclude_trial(is_last_chance=is_last_chance)
        if verdict is None and not is_last_chance:
            return False
        self._gate.end_trial()
        name, why = trial.teacher, NEVER_JUDGED if verdict is None else verdict.why
        if name in left_out:
            why = "it is too old by now, or not trusted any more"
        if verdict is None or why:
            self.refused.add(name)
            self._report(WeightsKept(step, name, *trial.version, why))
            return True
        self.refused.discard(name)
        self.recent = TakenMean(name, trial.version, self.averaging.carry_out(name, trial.move, step), step)
        self._on_moved(self.recent.amounts)
        self._report(WeightsAveraged(step, name, *trial.version, verdict.loss, verdict.student_loss))
        return True
