"""The gate: a teacher that does worse than the student on the student's own batches does not teach until it has recovered.

A teacher's weights may be valid, signed and finite, and still be ruined by a diverged run, a mistake or malice. There are
two guards. The first acts without delay; the second decides the same on all ranks:

- *Within a step.* A teacher is left out of the target of this batch on this rank if its predictions are not finite, or if
  its loss on the batch exceeds the student's by more than twice the margin (or more than that if the batch is small). This
  takes only tensor operations, which nothing waits for.
- *In a round of agreement.* The measurements of all steps since the last round are added up over the ranks. A teacher is
  gated if its predictions were not finite in any step, or if its mean loss exceeds the student's by more than the margin,
  once enough predictions have been compared. If its versions change faster than that, they are judged together.

*Trials.* Before the student's weights move towards a teacher's, the gate looks at what they would become (see
`mean_trials`). Weights that are taken cannot be given back, so it is stricter: the loss of that mean may exceed the
student's by half the margin, and not by more than a quarter of what the student is better than guessing.

A gated teacher does not run, except for probes: a round's steps in which it runs and is measured without teaching. It is
probed when a newer version arrives, and every few rounds. As soon as a probe is within the margin, it teaches again.

Without targets, losses are unknown, and only predictions that are not finite count. What this means depends on how the
student is compared. If predictions are distributions, what matters is the largest logit and how far the others are below it,
so masked classes may be as low as they like. If they are numbers, they must not be too far from the student's.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from p2pcodistill.codistill.criterion import IGNORED_CLASS, Criterion, cross_entropy, have_labels
from p2pcodistill.codistill.losses import DistillationLoss

STEP_MARGINS = 2.0
NOISE_MARGINS = 8.0
"""A single batch is noisy. Within a step, a teacher's loss may exceed the student's by `STEP_MARGINS` + `NOISE_MARGINS` /
sqrt(number of predictions) margins."""
MIN_PREDICTIONS = 256
"""Mean losses over fewer predictions are not compared."""
MEAN = "a mean of weights"
"""What is on trial, among the names of teachers; no site can have this name."""
MIN_TRIAL_PREDICTIONS = 64
"""Enough to admit a mean of weights that is on trial. To refuse one takes `MIN_PREDICTIONS`."""
MIN_TRIAL_MARGINS = 0.05
"""A student that is hardly better than guessing is noisy, too."""
PROBE_INTERVAL_ROUNDS = 8
MAX_LOGIT = 1e12
"""A position whose largest logit is beyond this counts as not finite, because a small temperature might make it overflow."""
MAX_DISTANCE = 1e12
"""So does a batch of numbers that are further from the student's than this (by the norm), because the square might
overflow."""
_MAX_LOSS = 1e6
_UNITS = 1 << 20
"""Sums travel as whole numbers of these units, so that the result does not depend on the order in which the ranks' are
added."""
# Counted for each version of a teacher: steps in which it ran; in which it was not finite; in which losses were measured;
# the predictions in the latter; and the sums of its losses and of the student's in them.
_NUM_COUNTS = 6
# For each teacher: the counts of the version in use, and of earlier ones that were never judged.
NUM_COLUMNS = 2 * _NUM_COUNTS


@dataclass(frozen=True, slots=True)
class Watched:
    """One teacher's predictions for a batch: logits that make a finite target, and whether it may teach on this batch (a
    bool tensor on the device)."""

    logits: Tensor
    is_sound: Tensor


@dataclass(frozen=True, slots=True)
class Verdict:
    """A change that a round has brought. Losses are means, and None if they were not measured. `why` is set for gated
    teachers."""

    teacher: str
    is_gated: bool
    loss: float | None
    student_loss: float | None
    why: str = ""


def keep_sound(weights: Sequence[float], is_sound: Sequence[Tensor]) -> tuple[list[Tensor], Tensor]:
    """Set the weights of unsound teachers to 0 and scale up the others to add up to 1. The second value tells whether any
    weight is left.

    Everything stays on the device, with weights in float32. If all teachers are sound, the weights do not change by a bit.
    """
    soundness = torch.stack(list(is_sound))
    # float32 might not be able to represent a sum of tiny weights, so all are first divided by the largest.
    wide = torch.float32 if soundness.device.type == "mps" else torch.float64  # Apple's GPUs have no float64
    kept = [sound.to(wide) * weight for sound, weight in zip(is_sound, weights, strict=True)]
    most = torch.stack(kept).amax()
    relative = [weight / torch.where(most > 0, most, 1.0) for weight in kept]
    divisor = torch.stack(relative).sum().clamp_min(1.0)
    return [
        torch.where(soundness.all(), weight, share / divisor).float()
        for weight, share in zip(kept, relative, strict=True)
    ], most > 0


class Gate:
    """Watches `teachers`, the same on every rank. `margin` is in the unit of `criterion`; with 0, losses are not compared.

    `loss` is how the student is compared with its teachers. With `tries_means`, means of weights can be on trial, too.
    """

    def __init__(
        self,
        teachers: Sequence[str],
        margin: float,
        device: torch.device,
        *,
        criterion: Criterion | None = None,
        loss: DistillationLoss = "soft-cross-entropy",
        tries_means: bool = False,
    ) -> None:
        self._compares_numbers = loss == "squared-error"
        self._teachers = tuple(teachers)
        self._rows = {name: row for row, name in enumerate((*teachers, *((MEAN,) if tries_means else ())))}
        self._margin = margin
        self._criterion = criterion or cross_entropy
        self.compares_classes = criterion is None
        """Whether losses are the default ones: the mean cross-entropy of classes."""
        self._gated: dict[str, int] = {}  # rounds left until each is probed
        self._tally = _Tally(len(self._rows), device)
        self.on_trial: frozenset[str] = frozenset()
        """`MEAN`, while a mean of weights is on trial; the same on every rank."""
        self._guessing_loss: float | None = None
        self.held_out_loss: float | None = None
        """The student's last held-out loss, the same on every rank; None while it is unknown.

        On batches that it has seen before, a student may be far better than any teacher, however good. So teachers are never
        measured against less than this loss. But for classes, a teacher that knows nothing about them is never good enough.
        """
        # The sums over the ranks since each teacher was last judged; the same on every rank.
        self._evidence = torch.zeros((len(self._rows), NUM_COLUMNS), dtype=torch.int64, device="cpu")

    @property
    def num_rows(self) -> int:
        """How many rows a tally has."""
        return len(self._rows)

    @property
    def gated(self) -> frozenset[str]:
        """The gated teachers, which do not teach."""
        return frozenset(self._gated)

    @property
    def probed(self) -> frozenset[str]:
        """The gated teachers that have to run and be measured now."""
        return frozenset(teacher for teacher, rest_rounds in self._gated.items() if rest_rounds == 0)

    @torch.no_grad()
    def measure(self, logits: Tensor, targets: Any) -> Tensor | None:
        """The loss of `logits` on this batch, a float32 scalar; None without targets, or if losses are not compared.

        Raises whatever the criterion raises, and ValueError if its result is not a scalar.
        """
        if targets is None or not self._margin:
            return None
        are_numbers = isinstance(targets, Tensor) and targets.is_floating_point()
        if self.compares_classes and self._compares_numbers and are_numbers:
            raise ValueError("the targets are numbers, and the default criterion is for classes")
        loss = self._criterion(logits.detach(), targets)
        if not isinstance(loss, Tensor) or loss.numel() != 1:
            raise ValueError("the criterion does not return a scalar tensor")
        return loss.detach().float().reshape(())

    @torch.no_grad()
    def watch(
        self,
        logits: Tensor,
        teacher_logits: dict[str, Tensor],
        targets: Any,
        mask: Tensor | None = None,
    ) -> dict[str, Watched]:
        """Measure one batch, given the student's logits and those of each teacher that ran. Waits for nothing.

        Empties `teacher_logits`, so that the memory of each tensor can be freed as soon as there is a finite copy.
        With a `mask`, only the positions where it is True or 1 count as predictions.
        """
        if mask is not None and targets is not None and self._margin and self.compares_classes:
            if targets.is_floating_point():
                targets = targets.masked_fill(~mask.bool()[..., None], 0.0)
            else:
                targets = targets.long().masked_fill(~mask.bool(), IGNORED_CLASS)
        student_loss = self.measure(logits, targets) if teacher_logits else None
        trial_loss = student_loss
        if student_loss is not None:
            if self.held_out_loss is not None:
                trial_loss = student_loss.clamp_min(self.held_out_loss)
            if not self._compares_numbers:
                self._guessing_loss = math.log(logits.shape[-1])
            # Without a held-out loss, nobody knows whether the student has learnt its batches by heart. Then only teachers
            # that are worse than guessing are too bad.
            floor = math.inf if self.compares_classes and not self._compares_numbers else -math.inf
            if self.held_out_loss is not None:
                floor = self.held_out_loss
            if not self._compares_numbers:
                floor = min(floor, math.log(logits.shape[-1]) - self._margin)
            student_loss = student_loss.clamp_min(floor)
        watched = {}
        for teacher in list(teacher_logits):
            theirs = teacher_logits.pop(teacher)
            is_finite = self._is_finite(theirs, logits)
            theirs = torch.where(is_finite, theirs, 0.0)
            compared = trial_loss if teacher == MEAN else student_loss
            watched[teacher] = self._watch(teacher, theirs, is_finite, compared, targets, mask)
        return watched

    def _is_finite(self, logits: Tensor, student_logits: Tensor) -> Tensor:
        """Whether a teacher's logits make a finite target and a finite loss; a bool tensor on the device.

        NaN fails both comparisons.
        """
        if self._compares_numbers:
            distance: Tensor = torch.linalg.vector_norm(logits.float() - student_logits.detach().float())
            return distance <= MAX_DISTANCE
        return (logits.amax(-1).float().abs() <= MAX_LOGIT).all()  # in fp16, MAX_LOGIT would be infinite

    def _watch(
        self,
        teacher: str,
        logits: Tensor,
        is_finite: Tensor,
        student_loss: Tensor | None,
        targets: Any,
        mask: Tensor | None,
    ) -> Watched:
        loss = self.measure(logits, targets)
        if loss is None or student_loss is None:
            zero = torch.zeros((), device=logits.device)
            self._tally.add(self._rows[teacher], [zero + 1, ~is_finite, zero, zero, zero, zero])
            return Watched(logits, is_finite)
        num_predictions = self._count_predictions(logits, targets, mask)
        margins = STEP_MARGINS + NOISE_MARGINS / num_predictions.clamp_min(1).sqrt()
        # If the student's own loss is not finite, nobody can be compared with it.
        can_compare = is_finite & torch.isfinite(student_loss)
        is_finite = is_finite & (torch.isfinite(loss) | ~torch.isfinite(student_loss))
        can_compare = can_compare & is_finite
        own_loss, student_loss = (
            torch.where(can_compare, value, 0.0).clamp(-_MAX_LOSS, _MAX_LOSS)
            for value in (loss, student_loss)
        )
        # A batch without any labels tells nothing about a teacher whose predictions are finite.
        has_run, predictions = can_compare | ~is_finite, can_compare * num_predictions
        self._tally.add(
            self._rows[teacher], [has_run, ~is_finite, can_compare, predictions, own_loss, student_loss]
        )
        return Watched(logits, is_finite & (own_loss <= student_loss + margins * self._margin))

    def _count_predictions(self, logits: Tensor, targets: Any, mask: Tensor | None) -> Tensor:
        """The number of predictions that this batch's losses are averaged over, as far as is known; a float32 scalar on the
        device."""
        if self.compares_classes:
            return have_labels(targets, logits).sum(dtype=torch.float32)
        if mask is not None:
            return mask.sum(dtype=torch.float32)
        return logits.new_full((), logits.shape[: max(1, logits.ndim - 1)].numel(), dtype=torch.float32)

    # --- rounds of agreement -----------------------------------------------------------------------------------------

    def take_tally(self) -> Tensor:
        """What this rank has counted since the last call, as int64, to be summed over the ranks and passed to `judge`.

        Counts that a device has not finished computing are returned by a later call.
        """
        return self._tally.take()

    def judge(self, tally: Tensor) -> list[Verdict]:
        """Judge the teachers by the sum of all ranks' tallies. Returns what has changed, the same on every rank."""
        self._evidence += tally
        verdicts = (self._judge(teacher) for teacher in self._teachers)
        return [verdict for verdict in verdicts if verdict is not None]

    def begin_trial(self) -> None:
        """From now on, measure a mean of weights."""
        self._forget(MEAN)
        self.on_trial = frozenset((MEAN,))

    def end_trial(self) -> None:
        """There is no mean to be measured any more."""
        self.on_trial = frozenset()

    def conclude_trial(self, *, is_last_chance: bool) -> Verdict | None:
        """The result of the present trial. None if nothing has been measured or, except at the last chance, too little."""
        num_run, num_broken, num_measured, num_predictions, sum_loss, sum_student_loss = (
            value / _UNITS for value in self._evidence[self._rows[MEAN], :_NUM_COUNTS].tolist()
        )
        if not num_run:
            return None
        if num_broken:
            return Verdict(MEAN, True, None, None, "the predictions of their mean are not finite")
        if not num_measured:
            return Verdict(MEAN, False, None, None)
        loss, student_loss = sum_loss / num_measured, sum_student_loss / num_measured
        is_good = loss <= student_loss + self._trial_margin(student_loss)
        if num_predictions < (MIN_TRIAL_PREDICTIONS if is_good else MIN_PREDICTIONS) and not is_last_chance:
            return None
        why = f"the loss of their mean on local batches is {loss:.3f}, the student's {student_loss:.3f}"
        return Verdict(MEAN, not is_good, loss, student_loss, "" if is_good else why)

    def _trial_margin(self, student_loss: float) -> float:
        half = self._margin / 2
        if self._guessing_loss is None:
            return half
        return min(half, max((self._guessing_loss - student_loss) / 4, MIN_TRIAL_MARGINS * self._margin))

    def _judge(self, teacher: str) -> Verdict | None:
        is_gated = teacher in self._gated
        if self._gated.get(teacher):
            self._gated[teacher] -= 1
            return None
        evidence = self._evidence[self._rows[teacher]]
        counts = self._find_enough(evidence)
        if counts is None:
            return None
        evidence.zero_()
        _, num_broken, num_measured, _, sum_loss, sum_student_loss = counts
        loss = sum_loss / num_measured if num_measured else None
        student_loss = sum_student_loss / num_measured if num_measured else None
        why = None
        if num_broken:
            why = "its predictions are not finite"
        elif loss is not None and student_loss is not None and loss > student_loss + self._margin:
            why = f"its loss on local batches is {loss:.3f}, the student's {student_loss:.3f}"
        if why is not None:
            self._gated[teacher] = PROBE_INTERVAL_ROUNDS
            self._forget(teacher)
            return None if is_gated else Verdict(teacher, True, loss, student_loss, why)
        if not is_gated:
            return None
        del self._gated[teacher]
        return Verdict(teacher, False, loss, student_loss)

    def _find_enough(self, evidence: Tensor) -> list[float] | None:
        """The counts to judge a teacher by: those of the version in use, or else including earlier versions. None if these
        are too few."""
        own, earlier = evidence[:_NUM_COUNTS], evidence[_NUM_COUNTS:]
        for counts in (own, own + earlier):
            values = [value / _UNITS for value in counts.tolist()]
            num_run, num_broken, num_measured, num_predictions = values[:4]
            if num_run and (num_broken or not num_measured or num_predictions >= MIN_PREDICTIONS):
                return values
        return None

    def renew(self, teacher: str) -> None:
        """A newer version has replaced the last one.

        Measurements of the old version that have not been judged yet count only while there are too few of newer ones.
        """
        row = self._rows[teacher]
        self._tally.renew(row)
        _count_as_earlier(self._evidence, [row])
        if teacher in self._gated:
            self._gated[teacher] = 0

    def _forget(self, teacher: str) -> None:
        row = self._rows[teacher]
        self._tally.clear(row)
        self._evidence[row] = 0

    def state_dict(self) -> dict[str, Any]:
        """Plain data: the gated teachers. Measurements are left out, because after a resume teachers are loaded and measured
        again."""
        return {teacher: {"rest_rounds": rest_rounds} for teacher, rest_rounds in self._gated.items()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from `state`, ignoring former teachers."""
        self._gated = {
            teacher: saved["rest_rounds"] for teacher, saved in state.items() if teacher in self._rows
        }


def _count_as_earlier(counts: Tensor, rows: Sequence[int]) -> None:
    """From now on, counts of the versions in use belong to earlier versions."""
    for row in rows:
        counts[row, _NUM_COUNTS:] += counts[row, :_NUM_COUNTS]
        counts[row, :_NUM_COUNTS] = 0


class _Tally:
    """Sums of each teacher's counts on the device, and their transfer to the host, which nobody waits for."""

    def __init__(self, num_teachers: int, device: torch.device) -> None:
        shape = (num_teachers, NUM_COLUMNS)
        self._sums = torch.zeros(shape, dtype=torch.float32, device=device)
        # For a transfer from a GPU: the copy, the event that signals its arrival, and the rows in it that no longer count,
        # or that belong to an earlier version by now.
        self._arriving = (
            torch.zeros(shape, dtype=torch.float32, device="cpu", pin_memory=True)
            if device.type == "cuda"
            else None
        )
        self._arrival: torch.cuda.Event | None = None
        self._cleared: set[int] = set()
        self._renewed: set[int] = set()

    def add(self, row: int, values: Sequence[Tensor]) -> None:
        counts = torch.stack([value.float() for value in values]).to(self._sums.device)
        self._sums[row, :_NUM_COUNTS] += counts

    def clear(self, row: int) -> None:
        self._sums[row] = 0.0
        self._cleared.add(row)

    def renew(self, row: int) -> None:
        _count_as_earlier(self._sums, [row])
        self._renewed.add(row)

    def take(self) -> Tensor:
        if self._arriving is None:
            taken = self._sums.to("cpu", copy=True)
            self._sums.zero_()
        else:
            taken = self._take_arrived(self._arriving)
        return (taken.double() * _UNITS).round_().to(torch.int64)

    def _take_arrived(self, arriving: Tensor) -> Tensor:
        taken = torch.zeros_like(arriving)
        if self._arrival is not None and self._arrival.query():  # type: ignore[no-untyped-call]
            taken.copy_(arriving)
            _count_as_earlier(taken, list(self._renewed))
            taken[list(self._cleared)] = 0.0
            self._arrival = None
        if self._arrival is None:
            arriving.copy_(self._sums, non_blocking=True)
            self._sums.zero_()
            self._arrival = torch.cuda.Event()  # type: ignore[no-untyped-call]
            self._arrival.record(torch.cuda.current_stream(self._sums.device))
            self._cleared.clear()
            self._renewed.clear()
        return taken
