"""Fitted weights: a teacher's weight is its odds against the student in the mixture that best predicts this site's labels.

A teacher that is as good as the student gets the paper's weight of 1, a better one more, and one that adds nothing 0. Such
a teacher *rests*: it only runs when the weights are fitted again. The labels are the best that the training loop shows:

1. those of validation batches;
2. if there have been none lately, those of training batches, as long as these are new to the student (`repeats`);
3. if there never were any, those of training batches that repeat. The student may know them by heart, so its losses are
   raised to its validation loss, and the weights add up to 1 at most. If that loss is unknown, they add up to 1.

Each rank measures the batches that it sees. At a sync, the ranks pool their measurements and get the same weights.
A classifier's classes count equally (`class_balance`).
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from p2pcodistill.core.distributed.meeting import have_all_met
from p2pcodistill.core.teachers.batch_checks import MAX_LOGIT
from p2pcodistill.core.teachers.class_balance import ClassBalance, balanced, tells_classes_apart
from p2pcodistill.core.teachers.criterion import rewards_labels
from p2pcodistill.core.teachers.dropout import can_run_again, has_dropout, predict_without_dropout
from p2pcodistill.core.teachers.head_logits import gather_like
from p2pcodistill.core.teachers.mixture import LabelSample, best_shares
from p2pcodistill.core.teachers.repeats import Repeats
from p2pcodistill.core.telemetry.training_events import TeachersWeighed, WorkerWarned

if TYPE_CHECKING:
    from p2pcodistill.core.strategies.base import Batch, Context

MAX_WEIGHT = 2.0
"""Of all teachers together. With SGD, the distillation loss acts like a higher learning rate."""
MAX_AVERAGING_WEIGHT = 0.3
"""Of teachers whose weights are averaged in, too. They resemble the student, so that the labels hardly tell them apart."""
MIN_SHARE = 0.05
"""A teacher whose share of the mixture is less, divided by the number of teachers, is not worth its forward pass."""
INTERVAL_STEPS = 20
"""The least number of steps from a fit to the next measurement."""
MAX_REST_STEPS = 200
VALID_STEPS = 100
"""Training batches are not measured for so many steps after a validation."""
NUM_BATCHES = 16
"""Teachers run on about so many batches of a validation."""
MIN_LABELS = 256
"""Training batches are measured until they have had so many labels, or for `INTERVAL_STEPS`."""
_MAX_LABELS = 8192
_ADVICE = "also call codistiller.loss(logits, inputs, targets) on validation batches, under torch.no_grad()"


class TeacherFit:
    """One rank's part in fitting the weights of the teachers in `context`."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._bank = context.teachers
        self._gate = context.gate
        self.weights: dict[str, float] = {}
        """Of the teachers that have been measured; the same on every rank."""
        self.repeats = Repeats()
        self.advice = _ADVICE
        """How the user of this training loop can provide validation batches; empty if some are going to come."""
        self.classes = ClassBalance(self._gate)
        self.is_served = False
        """Whether the training loop shows validation batches whenever the fit `wants_validation`."""
        self.awaits_validation = False
        """Whether nobody teaches yet, because a validation is going to bring the first weights; the same on every rank."""
        # These six are the same on every rank.
        self._broken: set[str] = set()  # not finite, which the gate has to see and report
        self._due_step = 0
        self._has_repeated = False
        self._probe_step: int | None = None  # since when training batches are measured
        self._is_from_validation = False
        self._can_validate = True
        # For each label: whether it is given, its class, the student's loss and underconfidence, and each teacher's,
        # or NaN if it did not run.
        self._samples: dict[bool, list[Tensor]] = {True: [], False: []}  # by whether they are of a validation
        self._validation_step = -1
        self._num_validation_batches = 0
        self._stride = 1
        self._suits_criterion = False
        self._has_failed = False
        self._has_told_failure = False
        self._has_advised = False

    @property
    def _usable(self) -> list[str]:
        return [name for name in self._bank.versions if name not in self._context.limits.expired]

    @property
    def is_reliable(self) -> bool:
        """Whether the weights have been fitted on labels that were new to the student."""
        return bool(self.weights) and (self._is_from_validation or not self._has_repeated)

    def wants_validation(self, step: int) -> bool:
        """Whether validation batches would be measured after `step` updates."""
        is_measured = bool(self._samples[True]) and step != self._validation_step
        is_past_burn_in = step >= self._context.config.burn_in_steps
        return is_past_burn_in and self._may_fit(step) and not is_measured

    def _may_fit(self, step: int) -> bool:
        """Weights from training batches are replaced by the next validation, which may be rare, whenever it comes."""
        is_provisional = bool(self.weights) and self._can_validate and not self._is_from_validation
        is_due = is_provisional or step >= self._due_step
        return is_due and bool(self._usable) and self._gate.outputs.kind != "none"

    @property
    def probed(self) -> Collection[str]:
        """The teachers that have to run on the next training batches, to be measured."""
        return self._broken - self._gate.gated if self._probe_step is None else self._usable

    def note_batch(self, batch: Batch) -> None:
        """Call this for every training batch."""
        if not self._has_repeated:
            self.repeats.add(batch.inputs)
        self.classes.add(batch)

    # --- measuring -----------------------------------------------------------------------------------------------------

    def validate(self, batch: Batch, step: int) -> None:
        """Run the teachers on a validation batch, if a fit is due. The batches of one step are one validation."""
        if batch.targets is None or (self._samples[True] and step != self._validation_step):
            return
        if step != self._validation_step:
            # Validation data may be sorted, so the batches are taken from all over, going by the last validation's length.
            self._stride = max(1, math.ceil(self._num_validation_batches / NUM_BATCHES))
            self._validation_step = step
            self._num_validation_batches = 0
            self._bank.end_validation()
        index = self._num_validation_batches
        self._num_validation_batches += 1
        has_state = any(teacher.validation_state is not None for teacher in self._bank.teachers.values())
        if not self.wants_validation(step) or (index >= NUM_BATCHES if has_state else index % self._stride):
            return
        try:
            if self._bank.student.is_sharded and not have_all_met(self._context.ranks, self._bank.device):
                raise ValueError("the model is sharded, and only some ranks have called loss on the batch")
            logits = self._gate.comparable(batch.logits)
            mask = None if batch.mask is None else self._gate.outputs.spread(batch.mask, logits)
            predicted = self._bank.validate(batch.inputs, self._usable)
            self._measure(batch._replace(logits=logits, mask=mask), predicted, is_validation=True)
        except Exception as error:  # the script's `forward` and criterion need only work on training batches
            self._has_failed = True
            self._warn_of(error, "a validation batch")
        if len(self._samples[True]) >= 2 * NUM_BATCHES:
            self._samples[True] = self._samples[True][::2]
            self._stride *= 2

    def probe(self, batch: Batch, predicted: Mapping[str, Tensor], step: int) -> None:
        """Measure a training batch, if teachers are `probed`. Its mask has the axes of the logits."""
        has_state = any(teacher.state is not None for teacher in self._bank.teachers.values())
        # A teacher that has rested lacks its carried state in the first batch.
        if self._probe_step is None or (has_state and step == self._probe_step):
            return
        try:
            if batch.targets is None:
                raise ValueError("loss got no targets")
            if not has_state:
                batch = batch._replace(logits=self._without_dropout(batch))
            self._measure(batch, predicted, is_validation=False)
        except ValueError as error:
            # Single batches may lack labels.
            if step + 1 - self._probe_step >= INTERVAL_STEPS and not self._samples[False]:
                self._warn_of(error, "a training batch")

    def _without_dropout(self, batch: Batch) -> Tensor:
        """The student's logits as a teacher would give them, if a second pass is needed and safe."""
        model = self._context.model
        # A sharded model would free the weights that its backward pass expects.
        if self._bank.student.is_sharded or not (has_dropout(model) and can_run_again(model)):
            return batch.logits
        with contextlib.suppress(Exception):  # the script's `forward` need only work on teachers
            predicted = predict_without_dropout(model, self._context.forward, batch.inputs)
            logits: Tensor = gather_like(predicted, batch.logits)
            if logits.shape == batch.logits.shape:
                return logits
        return batch.logits

    @torch.no_grad()
    def _measure(self, batch: Batch, predicted: Mapping[str, Tensor], *, is_validation: bool) -> None:
        outputs = self._gate.outputs
        logits = batch.logits.detach()
        if outputs.kind is None and outputs.are_squared(self._context.config.loss):
            raise ValueError("join was given no outputs=")
        labels = outputs.labels(batch.targets, logits, batch.mask)
        if self._gate.criterion is not None and outputs.are_classes and not self._suits_criterion:
            if not rewards_labels(self._gate.criterion, logits, batch.targets, labels, outputs.class_axis):
                raise ValueError(
                    "the criterion does not take the targets for the classes at the same positions"
                )
            self._suits_criterion = True
        sample = LabelSample(outputs, logits, labels)
        has_classes = self.classes.applies_to(batch)
        adjusted = self.classes.adjusted if has_classes else lambda each: each
        own_P = sample.losses(adjusted(logits))
        doubts = sample.underconfidence if has_classes else lambda _: torch.zeros_like(own_P)
        columns = [
            sample.is_given_P & own_P.isfinite(),
            sample.labels_P if has_classes else torch.zeros_like(own_P),
            own_P,
            doubts(logits),
        ]
        for name in self._bank.teachers:
            if name not in predicted:
                columns += [torch.full_like(own_P, math.nan)] * 2
            elif predicted[name].shape != logits.shape:
                raise ValueError("a teacher's logits have another shape than the student's")
            else:
                losses_P = sample.losses(adjusted(gather_like(predicted[name], logits)))
                columns += [losses_P.nan_to_num(torch.finfo(torch.float32).max), doubts(predicted[name])]
        self._samples[is_validation].append(torch.stack([column.float() for column in columns], 1))

    # --- fitting -------------------------------------------------------------------------------------------------------

    def after_sync(self, step: int) -> None:
        """On every rank: fit the weights if enough has been measured, or else see to it that something is."""
        if not self._may_fit(step):
            return
        ranks = self._context.ranks
        # One before the first update, such as Lightning's sanity check, does not show that validations are frequent.
        valid_steps = VALID_STEPS if self._validation_step else INTERVAL_STEPS
        is_validating = self.is_served or self._validation_step >= max(0, step - valid_steps)
        counts = torch.tensor(
            [
                len(self._samples[True]),
                sum(map(len, self._samples[False])),
                is_validating,
                self._has_failed,
            ],
            device="cpu",
        )
        ranks.all_reduce(counts)
        num_validated, num_probed, is_validating, has_failed = counts.tolist()
        self.awaits_validation = bool(is_validating) and not (has_failed or self.is_served or self._due_step)
        self._can_validate = bool(num_validated) or not has_failed
        if step < max(0 if num_validated else self._due_step, self._context.config.burn_in_steps):
            return
        if num_validated:
            self._has_failed = False
            self._fit(step, "validation")
            self._due_step += num_validated // ranks.world_size  # the more a fit costs, the rarer it is
        elif self._probe_step is not None:
            if num_probed >= MIN_LABELS or step - self._probe_step >= INTERVAL_STEPS:
                self._fit(step, "training" if self._are_fresh() else "repeated training")
        elif has_failed or (not is_validating and (not self._is_from_validation or self._are_fresh())):
            self._probe_step = step

    def _are_fresh(self) -> bool:
        if not self._has_repeated:
            ranks = self._context.ranks
            votes = torch.tensor([1 if self.repeats.are_fresh(ranks.world_size) else -1], device="cpu")
            ranks.all_reduce(votes)
            self._has_repeated = int(votes) <= 0
        return not self._has_repeated

    def _fit(self, step: int, batches: str) -> None:
        pooled = self._pool(self._samples[batches == "validation"])
        if len(pooled):
            self._weigh(pooled, step, has_repeats=batches == "repeated training")
            self._is_from_validation = batches == "validation"
            self._context.report(TeachersWeighed(step, dict(self.weights), batches))
            if (
                self.advice
                and self._validation_step < 0
                and not (self._is_from_validation or self._has_advised)
            ):
                self._has_advised = True
                why = (
                    f"no validation batch had come by step {step}, so the teachers' weights were fitted on training "
                    "batches, which cannot show whether a teacher helps once the data repeat"
                )
                self._context.report(WorkerWarned(f"{why}: if none comes later, {self.advice}"))
        rest_steps = 0 if any(self.weights.values()) else step // 4
        if self._probe_step is not None and not (self.weights and all(self.weights.values())):
            rest_steps = max(rest_steps, 10 * (step - self._probe_step))
        self._due_step = step + min(max(INTERVAL_STEPS, rest_steps), MAX_REST_STEPS)
        self.awaits_validation = False
        self._probe_step = None
        self._samples = {True: [], False: []}
        self._bank.end_validation()

    def _pool(self, samples: list[Tensor]) -> Tensor:
        """The samples of all ranks that have a label, without the first column. This waits for the device."""
        num_ranks = self._context.ranks.world_size
        quota = max(MIN_LABELS, _MAX_LABELS // num_ranks)
        pooled = torch.zeros(
            (num_ranks, quota, 4 + 2 * len(self._bank.teachers)), dtype=torch.float32, device="cpu"
        )
        if samples:
            own = torch.cat(samples).cpu()
            own = own[own[:, 0] > 0]
            if len(own) > quota:
                own = own[
                    torch.randperm(len(own), generator=torch.Generator().manual_seed(0), device="cpu")[:quota]
                ]
            pooled[self._context.ranks.rank, : len(own)] = own
        self._context.ranks.all_reduce(pooled)
        return pooled[pooled[..., 0] > 0][:, 1:].double()

    def _weigh(self, pooled: Tensor, step: int, *, has_repeats: bool) -> None:
        """Fit each teacher that ran on all labels, together with those beside which it teaches next."""
        own_P = pooled[:, 1]
        measured = zip(self._bank.teachers, pooled[:, 3::2].T, strict=True)
        theirs = {name: losses_P for name, losses_P in measured if not losses_P.isnan().any()}
        self._broken = {name for name, each in theirs.items() if each.max() == torch.finfo(torch.float32).max}
        self.weights |= dict.fromkeys(theirs, 0.0)
        theirs = {name: each for name, each in theirs.items() if tells_classes_apart(each, pooled[:, 0])}
        if not theirs:
            return
        counts_P = balanced(pooled[:, 0])
        best_P = min(theirs.values(), key=lambda losses_P: float(losses_P.mean()))
        if has_repeats and own_P.mean() < best_P.mean():
            held_out_loss = self._gate.held_out_loss if self._gate.criterion is None else None
            # Without it, only the teachers compete: the student is given no chance.
            own_P = own_P + (
                MAX_LOGIT * best_P.mean()
                if held_out_loss is None
                else (held_out_loss - own_P.mean()).clamp_min(0)
            )
        # Classifiers that are both underconfident have much left to learn from the labels, and slow each other down.
        # That is less so the further the teacher is ahead: with label smoothing, it stays underconfident for good.
        doubts_M = (counts_P @ pooled[:, 2::2] / len(pooled)).nan_to_num() * (not has_repeats)
        leads_T = (counts_P @ (own_P[:, None] - pooled[:, 3::2]) / len(pooled)).nan_to_num().clamp_min(0)
        penalties_T = (doubts_M[1:].minimum(doubts_M[0]) - leads_T).clamp_min(0)
        penalties = dict(zip(self._bank.teachers, penalties_T, strict=True))
        if not pooled[:, 0].any():
            # A mixture gains from an overfitted model because its errors differ, but a student would learn these errors.
            level = max(own_P.mean(), best_P.mean())
            penalties = {name: (each.mean() - level).clamp_min(0) for name, each in theirs.items()}
        unit = 1.0
        if self._gate.outputs.kind == "numbers":
            # This gives the log loss of normal errors that are as large as the best model's.
            unit = 2 * max(float(min(own_P.mean(), best_P.mean())), 1 / MAX_LOGIT**2)
        most = 1.0 if has_repeats else MAX_WEIGHT
        if self._context.config.averaging_share:
            most = MAX_AVERAGING_WEIGHT
        # A weaker teacher helps against overfitting, and with rare classes. Otherwise it holds the student back.
        is_strict = not pooled[:, 0].any() and self._are_fresh()
        schedule = self._context.schedule
        turn = step // self._context.config.exchange_interval_steps % len(schedule)
        fitted: dict[str, float] = {}
        for table in (*schedule[turn:], *schedule[:turn]):
            names = [name for name in table if name in theirs]
            if not fitted.keys() >= set(names):
                shares_M = best_shares(
                    torch.stack([own_P, *(theirs[name] + penalties[name] for name in names)], 1) / unit,
                    counts_P,
                )
                self._context.ranks.broadcast(shares_M)  # processors may round differently
                if is_strict:  # this squares the odds of a single teacher, if they are below 1
                    relative = shares_M[1:] / shares_M[1:].max()
                    shares_M[1:] *= relative * (shares_M[1:].sum() / shares_M[0]).clamp_max(1)
                shares_M[1:] *= shares_M[1:] >= MIN_SHARE / len(names)
                odds = shares_M[1:] / max(shares_M[0], shares_M[1:].sum() / most)
                fitted = dict(zip(names, odds.tolist(), strict=True)) | fitted
        self.weights |= {name: round(weight, 3) for name, weight in fitted.items()}
        self._gate.accepted_losses = {}
        if not has_repeats and (self._gate.criterion is None or self.is_served):
            # Validation data may have other shares of the classes than the batches that the gate sees.
            usual_P = counts_P * (
                self.classes.counts_C.cpu()[pooled[:, 0].long()] + 1 if pooled[:, 0].any() else 1
            )
            self._gate.accepted_losses = {
                name: float(usual_P @ theirs[name] / usual_P.sum()) for name in fitted if self.weights[name]
            }

    def _warn_of(self, error: Exception, batch: str) -> None:
        if not self._has_told_failure:
            self._has_told_failure = True
            why = " ".join(str(error).split())[:200]
            failure = f"the teachers' weights cannot be fitted on {batch} ({why})"
            self._context.report(WorkerWarned(f"{failure}: correct that, or set codistillation.weight"))

    def state_dict(self) -> dict[str, Any]:
        """Plain data. Measurements that are under way are left out."""
        return {
            "weights": list(self.weights.items()),
            "accepted_losses": list(self._gate.accepted_losses.items()),
            "class_counts": self.classes.counts_C.tolist(),
            "due_step": self._due_step,
            "validation_step": self._validation_step,
            "is_from_validation": self._is_from_validation,
            "has_repeated": self._has_repeated,
            "has_warned": self._has_advised,
            "repeats": self.repeats.state_dict(),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from `state`, ignoring former teachers."""
        self.weights = {name: weight for name, weight in state["weights"] if name in self._bank.teachers}
        self._gate.accepted_losses = dict(state["accepted_losses"])
        self.classes.counts_C = torch.tensor(state["class_counts"], dtype=torch.int64, device="cpu")
        self._due_step = state["due_step"]
        self._validation_step = state["validation_step"]
        self._is_from_validation = state["is_from_validation"]
        self._has_repeated = state["has_repeated"]
        self._has_advised = state["has_warned"]
        self.repeats.load_state_dict(state["repeats"])
