"""The gate: it excludes a teacher from distillation while that teacher's loss on the student's own batches is too high.

A teacher's weights may be valid, signed and finite, and still be ruined by a diverged run, a mistake or an attack. There
are two guards. The first acts without delay; the second reaches the same decision on all ranks:

- *Within a step.* A teacher is left out of the target of this batch on this rank if its predictions are not finite, or if
  its loss on the batch exceeds the student's by more than twice the margin. With a fixed mixing coefficient for
  averaging, one margin is enough: the student still learns from the teacher's weights, and a few batches of distillation
  from a teacher with other classes undo much of that.
- *In a consensus round.* The measurements of all steps since the last round are summed over the ranks. A teacher is
  *gated* if its predictions were not finite in any step, or if its mean loss exceeds the student's by more than the
  margin, once enough predictions have been compared. If its versions change faster than that, they are evaluated
  together.

*Sampling.* Whether predictions are finite is checked on every batch. Losses cost more, so a version that has passed a
round is *trusted*, and only measured on a sample of the batches: on the others, its gradient is no larger than that of
wrong labels. The gradient of a squared error has no such bound, so with that loss all batches are measured.

*Averaging.* Before the student averages with a teacher, the gate evaluates the averaged weights (see `averaging.steps`).
An averaging step cannot be undone, so it is stricter: the loss of the average may exceed the student's by half the
margin, and by at most a quarter of the student's advantage over guessing.

*Outdated teachers*, which have made far fewer steps than the student (see `staleness.is_outdated`), slow it down long
before they are worse by the margin. They are gated as soon as they are worse at all, and readmitted once they are no
worse. This only applies where distillation weights are fixed, or cannot be fitted on labels that are new to the student
(`validation.fit`).

A gated teacher does not run, except for probes: the steps of one round, in which it is measured without being distilled
from. It is probed when a newer version arrives, and every few rounds. As soon as a probe is within the margin, it is
readmitted.

Without targets, losses are unknown, and only predictions that are not finite count. The default losses for multi-label
and regression outputs are relative to that of a constant predictor (see `outputs.ConstantBaseline`).
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from p2pcodistill.core.config.losses import DistillationLoss
from p2pcodistill.core.losses.batch_checks import (
    STEP_MARGINS,
    GatedPrediction,
    are_finite_maxima,
    compare_losses,
)
from p2pcodistill.core.losses.criterion import Criterion
from p2pcodistill.core.losses.head_logits import gather_logits
from p2pcodistill.core.losses.outputs import ConstantBaseline, OutputSpec
from p2pcodistill.core.models.logit_transforms import ElementwiseOp, apply_ops
from p2pcodistill.core.models.rearrangement import Rearrangement
from p2pcodistill.core.teachers.gate_stats import (
    NUM_COLUMNS,
    GateAccumulator,
    GateCounts,
    count_as_earlier,
    read_counts,
)

MIN_PREDICTIONS = 256
"""Mean losses over fewer predictions are not compared."""
SAMPLE_INTERVAL_BATCHES = 7
"""A trusted teacher is measured on one of so many batches. It is prime, because kinds of batches may take turns."""
MEAN = "a mean of weights"
"""What is on trial, among the names of teachers; no site can have this name."""
MIN_TRIAL_PREDICTIONS = 64
"""Enough to admit a mean of weights that is on trial. To refuse one takes `MIN_PREDICTIONS`."""
MIN_TRIAL_MARGINS = 0.05
"""A student that is hardly better than guessing is noisy, too."""
OUTDATED_MARGINS = 0.05
"""An outdated teacher may be worse by this much before it is gated, so that noise does not send it in and out."""
PROBE_INTERVAL_ROUNDS = 8


@dataclass(frozen=True, slots=True)
class GateDecision:
    """A teacher has been gated or readmitted in a round. Losses are means, and None if they were not measured. `why` is
    set for gated teachers."""

    teacher: str
    is_gated: bool
    loss: float | None
    student_loss: float | None
    why: str = ""
    is_outdated: bool = False


class Gate:
    """Monitors `teachers`, with the same state on every rank. `margin` is in the unit of `criterion`; with 0, losses are
    not compared.

    `loss` is the distillation loss. With `tries_means`, averaged weights can be evaluated, too. It `is_strict` with
    teachers that are averaged with a fixed mixing coefficient.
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
        is_strict: bool = False,
    ) -> None:
        self._is_strict = is_strict
        self.outputs = OutputSpec()
        """What the model's outputs mean. Like the `criterion`, it may be replaced until the first batch is watched."""
        self.criterion = criterion
        """The script's own; None for the default one of the `outputs`."""
        self.loop_steps: tuple[ElementwiseOp, ...] | None = None
        """What the training loop does to the outputs of any batch; None if teachers do not get its changes."""
        self.rearrangement = Rearrangement()
        """How the training loop has last reshaped, permuted or sliced the outputs. It comes before the `loop_steps`."""
        self._distillation_loss = loss
        self._baseline = ConstantBaseline()
        self._teachers = tuple(teachers)
        self._rows = {name: row for row, name in enumerate((*teachers, *((MEAN,) if tries_means else ())))}
        self._margin = margin
        self._gated: dict[str, int] = {}  # rounds left until each is probed
        self._trusted: set[str] = set()
        self.outdated: frozenset[str] = frozenset()
        """The teachers that have made far fewer steps than the student; the same on every rank."""
        self.accepted_losses: dict[str, float] = {}
        """The losses with which teachers have earned a fitted weight. Such a teacher knows something that the student does
        not, so it is only gated once it is worse than that, too."""
        self._accepted: set[str] = set()  # whose accepted loss is still being measured
        self.judges_all = False
        """Whether teachers with a fitted weight of 0 run all the same, because a strategy relies on their verdicts."""
        self.judges_all_everywhere = False
        """Whether the ranks have agreed that one of them does."""
        self._num_batches = 0
        self.has_batches = False
        """Whether the training loop shows its batches. One that compares no outputs need not: then no mean is refused."""
        self._tally = GateAccumulator(len(self._rows), device)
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
    def gated(self) -> frozenset[str]:
        """The gated teachers, which do not teach."""
        return frozenset(self._gated)

    @property
    def probed(self) -> frozenset[str]:
        """The gated teachers that have to run and be measured now."""
        return frozenset(teacher for teacher, rest_rounds in self._gated.items() if rest_rounds == 0)

    @property
    def compares_numbers(self) -> bool:
        """Whether the distillation loss is a distance between plain numbers, and not between distributions."""
        return self.outputs.are_numbers(self._distillation_loss)

    def accept(self, teachers: Collection[str]) -> None:
        """Note that the present versions of these teachers, and no others, have been given a distillation weight by a
        loss that the gate cannot compare. Their losses on the next batches become their `accepted_losses`."""
        self.accepted_losses = {name: loss for name, loss in self.accepted_losses.items() if name in teachers}
        if not self._is_strict:
            self._accepted = set(teachers)
            for teacher in self._accepted & self.gated:
                self._gated[teacher] = 0

    def like_loop(self, logits: Tensor) -> Tensor:
        """A model's outputs on any batch, after the `loop_steps`."""
        return apply_ops(tuple(step.suiting(logits) for step in self.loop_steps or ()), logits)

    def comparable(self, logits: Any) -> Any:
        """The student's logits as they can be compared: whole, or as `HeadLogits` if those can be taken chunk by chunk."""
        outputs = self.outputs
        are_plain = outputs.are_classes and outputs.class_axis == -1 and self.criterion is None
        return gather_logits(logits, keeps_head=are_plain and not self.compares_numbers)

    @torch.no_grad()
    def measure(self, logits: Tensor, targets: Any) -> Tensor | None:
        """The loss of `logits` on this batch, a float32 scalar; None without targets, or if losses are not compared.

        Raises whatever the criterion raises, and ValueError if its result is not a scalar.
        """
        return self._loss(logits, self._labels(targets, logits, None)) if self._can_measure(targets) else None

    def _can_measure(self, targets: Any) -> bool:
        has_criterion = self.criterion is not None or self.outputs.kind != "none"
        return targets is not None and self._margin > 0 and has_criterion

    def _labels(self, targets: Any, logits: Tensor, mask: Tensor | None) -> Any:
        """The targets as the criterion takes them."""
        if self.criterion is not None:
            return targets
        are_floats = isinstance(targets, Tensor) and targets.is_floating_point()
        if are_floats and self.outputs.kind is None and self.compares_numbers:
            raise ValueError("the targets are numbers, and the default criterion is for classes")
        return self.outputs.labels(targets, logits, mask)

    def _loss(self, logits: Tensor, labels: Any) -> Tensor:
        loss = (self.criterion or self.outputs.label_loss)(logits.detach(), labels)
        if not isinstance(loss, Tensor) or loss.numel() != 1:
            raise ValueError("the criterion does not return a scalar tensor")
        return loss.detach().float().reshape(())

    def check_finite(self, theirs: Tensor, logits: Tensor) -> GatedPrediction:
        """Check that a teacher's prediction makes a finite loss with the student's `logits`. This records nothing."""
        if (tops := self.outputs.tops(theirs, logits, self._distillation_loss)) is not None:
            return GatedPrediction(theirs, are_finite_maxima(tops).all(), tops)
        is_finite = self.outputs.are_finite(theirs, logits, self._distillation_loss)
        return GatedPrediction(
            theirs if _is_known_true(is_finite) else theirs.where(is_finite, 0.0), is_finite
        )

    def count_batch(self) -> None:
        """Count a batch after burn-in, for the sampling of trusted teachers. `watch` does so itself."""
        self._num_batches += 1

    def watch(
        self,
        logits: Tensor,
        teacher_logits: dict[str, Tensor],
        targets: Any,
        mask: Tensor | None = None,
    ) -> dict[str, GatedPrediction]:
        """Check one batch, given the student's logits and those of each teacher that ran. Waits for nothing.

        Empties `teacher_logits`, so that the memory of each tensor can be freed as soon as there is a finite copy.
        With a `mask`, only the positions where it is True or 1 count as predictions.
        """
        has_targets = self._can_measure(targets)
        self.count_batch()
        measures_all = self.compares_numbers or self._num_batches % SAMPLE_INTERVAL_BATCHES == 0
        watched, measured = {}, []
        for teacher in list(teacher_logits):
            watched[teacher] = self.check_finite(teacher_logits.pop(teacher), logits)
            is_finite = watched[teacher].is_sound
            if has_targets and (measures_all or teacher in self.outdated or teacher not in self._trusted):
                measured.append(teacher)
            elif not (has_targets and _is_known_true(is_finite)):
                self._tally.add_unmeasured(self._rows[teacher], is_finite, has_targets=has_targets)
        if measured:
            watched |= self._compare(
                logits, {teacher: watched[teacher] for teacher in measured}, targets, mask
            )
        return watched

    @torch.no_grad()
    def _compare(
        self, logits: Tensor, finite: Mapping[str, GatedPrediction], targets: Any, mask: Tensor | None
    ) -> dict[str, GatedPrediction]:
        """Judge by their losses, too, the teachers of which it is known whether they are `finite`."""
        outputs = self.outputs
        mask = None if mask is None else outputs.spread(mask, logits)
        labels = self._labels(targets, logits, mask)
        unit = None
        if outputs.are_classes and not self.compares_numbers:
            self._guessing_loss = math.log(logits.shape[outputs.class_axis])
        elif not outputs.are_classes and self.criterion is None:
            self._baseline.add(labels)
            unit, self._guessing_loss = self._baseline.loss(outputs), 1.0

        def loss_of(predicted: Tensor) -> Tensor:
            loss = self._loss(predicted, labels)
            return loss if unit is None else loss / unit

        student_loss = loss_of(logits)
        num_predictions = self._count_predictions(logits, labels, mask)
        margin = self._margin if self._is_strict else STEP_MARGINS * self._margin
        watched = {}
        for teacher, theirs in finite.items():
            loss = loss_of(theirs.given if self.criterion is None else theirs.logits)  # it may raise on NaN
            reference = self._floored(student_loss, teacher, unit)
            if teacher in self._accepted:
                reference = reference.maximum(loss.nan_to_num())
            is_sound, counts = compare_losses(loss, reference, theirs.is_sound, num_predictions, margin)
            self._tally.add(self._rows[teacher], counts)
            watched[teacher] = replace(theirs, is_sound=is_sound)
        return watched

    def _floored(self, student_loss: Tensor, teacher: str, unit: Tensor | None) -> Tensor:
        """The student's loss, raised to the lower bound that applies when this teacher is compared with it (see
        `held_out_loss`). Losses have been divided by `unit`, if any."""
        least = -math.inf if self.held_out_loss is None else self.held_out_loss
        most = math.inf
        if teacher in self.outdated:
            most = math.inf if self._guessing_loss is None else self._guessing_loss
        elif teacher != MEAN and self._guessing_loss is not None:
            most = self._guessing_loss - self._margin
            # Without a held-out loss, nobody knows whether the student has learnt its batches by heart. Then only teachers
            # that are worse than guessing are too bad.
            if self.held_out_loss is None and self.criterion is None:
                least = math.inf
        if teacher in self.accepted_losses and not self._is_strict:
            student_loss = student_loss.clamp_min(self.accepted_losses[teacher])
        if unit is None:
            return student_loss.clamp_min(min(least, most))
        return student_loss.clamp_min((least / unit).clamp_max(most))

    def _count_predictions(self, logits: Tensor, labels: Any, mask: Tensor | None) -> Tensor:
        """The number of predictions that this batch's losses are averaged over, as far as is known; a float32 scalar on the
        device."""
        if self.criterion is None:
            return self.outputs.count(logits, labels)
        if logits.ndim < 2:
            count = logits.new_full((), logits.numel(), dtype=torch.float32)
            return count if mask is None else mask.sum(dtype=torch.float32)
        if mask is not None:
            return mask.any(self.outputs.class_axis).sum(dtype=torch.float32)
        return logits.new_full((), self.outputs.positions(logits).numel(), dtype=torch.float32)

    # --- rounds of agreement -----------------------------------------------------------------------------------------

    def take_tally(self) -> Tensor:
        """What this rank has counted since the last call, as int64, to be summed over the ranks and passed to `judge`.

        Counts that a device has not finished computing are returned by a later call.
        """
        return self._tally.take()

    def judge(self, tally: Tensor) -> list[GateDecision]:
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

    def conclude_trial(self, *, is_last_chance: bool) -> GateDecision | None:
        """The result of the present trial. None if nothing has been measured or, except at the last chance, too little."""
        if self.outputs.kind == "none" and not self.has_batches:
            return GateDecision(MEAN, False, None, None)
        counts, _ = read_counts(self._evidence[self._rows[MEAN]])
        if counts.num_broken:
            return GateDecision(MEAN, True, None, None, "the predictions of their mean are not finite")
        if not counts.num_measured:
            return GateDecision(MEAN, False, None, None) if counts.num_run else None
        loss, student_loss = counts.loss, counts.student_loss
        is_good = loss <= student_loss + self._trial_margin(student_loss)
        if (
            counts.num_predictions < (MIN_TRIAL_PREDICTIONS if is_good else MIN_PREDICTIONS)
            and not is_last_chance
        ):
            return None
        why = f"the loss of their mean on local batches is {loss:.3f}, the student's {student_loss:.3f}"
        return GateDecision(MEAN, not is_good, loss, student_loss, "" if is_good else why)

    def _trial_margin(self, student_loss: float) -> float:
        half = self._margin / 2
        if self._guessing_loss is None:
            return half
        return min(half, max((self._guessing_loss - student_loss) / 4, MIN_TRIAL_MARGINS * self._margin))

    def _judge(self, teacher: str) -> GateDecision | None:
        is_gated = teacher in self._gated
        if self._gated.get(teacher):
            self._gated[teacher] -= 1
            return None
        evidence = self._evidence[self._rows[teacher]]
        own, with_earlier = read_counts(evidence)
        if teacher in self._accepted and own.num_measured:
            self.accepted_losses[teacher] = own.loss
        counts = own if _are_enough(own) else with_earlier
        if not _are_enough(counts):
            return None
        evidence.zero_()
        loss, student_loss = (counts.loss, counts.student_loss) if counts.num_measured else (None, None)
        why, is_outdated = None, teacher in self.outdated and not counts.num_broken
        margins = (0.0 if is_gated else OUTDATED_MARGINS) if is_outdated else 1.0
        if counts.num_broken:
            why = "its predictions are not finite"
        elif loss is not None and student_loss is not None and loss > student_loss + margins * self._margin:
            why = f"its loss on local batches is {loss:.3f}, the student's {student_loss:.3f}"
            why = f"it has made less than half of the student's steps, and {why}" if is_outdated else why
        if why is not None:
            self._gated[teacher] = PROBE_INTERVAL_ROUNDS
            self._trusted.discard(teacher)
            self._forget(teacher)
            return None if is_gated else GateDecision(teacher, True, loss, student_loss, why, is_outdated)
        if own.num_predictions >= MIN_PREDICTIONS:
            self._trusted.add(teacher)
        if not is_gated:
            return None
        del self._gated[teacher]
        return GateDecision(teacher, False, loss, student_loss)

    def renew(self, teacher: str) -> None:
        """A newer version has replaced the last one.

        Measurements of the old version that have not been judged yet count only while there are too few of newer ones.
        """
        row = self._rows[teacher]
        self._tally.renew(row)
        count_as_earlier(self._evidence, [row])
        self._trusted.discard(teacher)
        self._accepted.discard(teacher)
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
        self._trusted.clear()


def _is_known_true(flag: Tensor) -> bool:
    """To read a flag on a GPU would wait for it."""
    return flag.is_cpu and bool(flag)


def _are_enough(counts: GateCounts) -> bool:
    """Whether a teacher can be judged by these counts."""
    if counts.num_broken:
        return True
    return counts.num_predictions >= MIN_PREDICTIONS if counts.num_measured else counts.num_run > 0
