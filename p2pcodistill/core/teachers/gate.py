"""The gate: it excludes a teacher from distillation while that teacher's loss on the student's own batches is too high.

A teacher's weights may be valid, signed and finite, and still be made useless by a diverged run, a mistake or an attack.
There are two guards. The first acts without delay; the second reaches the same decision on all ranks:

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
"""A trusted teacher's loss is measured on one in this many batches. It is prime, so that it does not align with a loop
that alternates between kinds of batches."""
MEAN = "a mean of weights"
"""The name under which averaged weights are evaluated like a teacher (a *trial*). No site can have this name."""
MIN_TRIAL_PREDICTIONS = 64
"""The number of predictions needed to accept averaged weights in a trial. Rejecting them takes `MIN_PREDICTIONS`."""
MIN_TRIAL_MARGINS = 0.05
"""The lower bound of a trial's tolerance, as a fraction of the margin. It allows for noise while the student is hardly
better than guessing."""
OUTDATED_MARGINS = 0.05
"""An outdated teacher may be worse by this fraction of the margin before it is gated, so that noise does not gate and
readmit it repeatedly."""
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
        """The meaning of the model's outputs. Like the `criterion`, it may be replaced until the first call of
        `watch`."""
        self.criterion = criterion
        """The script's loss function, or None for the default loss of the `outputs`."""
        self.loop_steps: tuple[ElementwiseOp, ...] | None = None
        """The training loop's batch-independent post-processing of the outputs. It is None if the loop's post-processing
        is not applied to teachers."""
        self.rearrangement = Rearrangement()
        """How the training loop has last reshaped, permuted or sliced the outputs. It is applied before the
        `loop_steps`."""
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
        """The loss that each teacher had when it received a positive fitted weight. Such a teacher is known to help the
        student, so it is only gated once its loss exceeds this one by the margin, too."""
        self._accepted: set[str] = set()  # teachers whose accepted loss is still being measured
        self.evaluates_all = False
        """Whether even teachers with a fitted weight of 0 run, because a strategy relies on the gate's decisions about
        them."""
        self.evaluates_all_everywhere = False
        """Whether the ranks have agreed that `evaluates_all` is set on at least one of them."""
        self._num_batches = 0
        self.has_batches = False
        """Whether the training loop passes its batches to the codistiller. With `outputs="none"` it need not, and then
        averaged weights always pass their trial."""
        self._tally = GateAccumulator(len(self._rows), device)
        self.on_trial: frozenset[str] = frozenset()
        """Contains `MEAN` while averaged weights are being evaluated. It is the same on every rank."""
        self._guessing_loss: float | None = None
        self.held_out_loss: float | None = None
        """The student's last held-out loss, the same on every rank; None while it is unknown.

        On batches that it has memorised, a student may be far better than any teacher. So this loss is a lower bound on
        the student's loss when teachers are compared with it. Where the loss of guessing is known, it caps that bound, so
        that a teacher which has learnt nothing does not pass.
        """
        # The statistics since each teacher's last evaluation, summed over the ranks. They are the same on every rank.
        self._evidence = torch.zeros((len(self._rows), NUM_COLUMNS), dtype=torch.int64, device="cpu")

    @property
    def gated(self) -> frozenset[str]:
        """The teachers that are currently excluded from distillation."""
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
        """Apply the `loop_steps` to a model's outputs on any batch."""
        return apply_ops(tuple(step.suiting(logits) for step in self.loop_steps or ()), logits)

    def comparable(self, logits: Any) -> Any:
        """Return the student's logits in a form that can be compared: as a full tensor, or as `HeadLogits` if the loss
        can be computed from those in chunks."""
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
        """Convert the targets to the form that the criterion takes."""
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
        """Check that a teacher's prediction gives a finite loss with the student's `logits`. This records nothing."""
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
        """Check one batch, given the student's logits and those of each teacher that ran. This does not synchronise with
        the device.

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
        """Compare the teachers' losses with the student's. `finite` has their predictions, as `check_finite` returned
        them."""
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
            # A custom criterion may raise on NaN.
            loss = loss_of(theirs.given if self.criterion is None else theirs.logits)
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
            # Without a held-out loss, the student may have memorised its batches. Then only teachers that are worse than
            # guessing are excluded.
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

    # --- consensus rounds -----------------------------------------------------------------------------------------------

    def take_tally(self) -> Tensor:
        """Return this rank's statistics since the last call, as int64. Sum them over the ranks, and pass the result to
        `decide`.

        Counts that a device has not finished computing are returned by a later call.
        """
        return self._tally.take()

    def decide(self, tally: Tensor) -> list[GateDecision]:
        """Evaluate the teachers on the statistics summed over all ranks. Returns a decision for each teacher that is
        newly gated or readmitted, the same on every rank."""
        self._evidence += tally
        decisions = (self._evaluate(teacher) for teacher in self._teachers)
        return [decision for decision in decisions if decision is not None]

    def begin_trial(self) -> None:
        """Start measuring the loss of the averaged weights (`MEAN`)."""
        self._forget(MEAN)
        self.on_trial = frozenset((MEAN,))

    def end_trial(self) -> None:
        """Stop measuring the loss of the averaged weights."""
        self.on_trial = frozenset()

    def conclude_trial(self, *, is_last_chance: bool) -> GateDecision | None:
        """Return the result of the current trial. It is None if nothing has been measured yet or, unless this
        `is_last_chance`, too few predictions."""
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

    def _evaluate(self, teacher: str) -> GateDecision | None:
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
        """Record that a newer version of the teacher has been loaded.

        Measurements of the old version that have not been evaluated yet are only used while the new version has too few.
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
        """Return the gated teachers as plain data. The measurements are not saved, because teachers are loaded and
        measured again after a resume."""
        return {teacher: {"rest_rounds": rest_rounds} for teacher, rest_rounds in self._gated.items()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the state that `state_dict` returned, ignoring sites that are no longer teachers."""
        self._gated = {
            teacher: saved["rest_rounds"] for teacher, saved in state.items() if teacher in self._rows
        }
        self._trusted.clear()


def _is_known_true(flag: Tensor) -> bool:
    """Whether `flag` is on the CPU and true. A flag on a GPU is not read, since that would synchronise with the
    device."""
    return flag.is_cpu and bool(flag)


def _are_enough(counts: GateCounts) -> bool:
    """Whether these statistics suffice to evaluate a teacher."""
    if counts.num_broken:
        return True
    return counts.num_predictions >= MIN_PREDICTIONS if counts.num_measured else counts.num_run > 0
