"""Fits each teacher's distillation weight: its odds against the student in the mixture with the site's lowest loss.

A teacher that is as good as the student gets the paper's weight of 1, a better one more, and one that adds nothing 0. Such
a teacher *rests*: it only runs when the weights are fitted again. The loss is the best that the site has told of: that of
its validation function, its criterion on batches, or the log loss on batches. This module joins three jobs:

- scheduling: `fit_schedule`;
- measuring: `own_validation` for a function, and `validation_batches` and `measurements` for batches;
- weighing: `weighing`.

Each rank measures what it sees. The ranks then pool their measurements, and get the same weights.
"""

from __future__ import annotations

import contextlib
import math
import statistics
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from p2pcodistill.core.teachers.class_balance import ClassBalance, balanced
from p2pcodistill.core.teachers.dropout import can_run_again, has_dropout, predict_without_dropout
from p2pcodistill.core.teachers.fit_schedule import INTERVAL_STEPS, MAX_REST_STEPS, VALID_STEPS, FitSchedule
from p2pcodistill.core.teachers.head_logits import gather_like
from p2pcodistill.core.teachers.measurements import (
    MIN_LABELS,
    NOT_FINITE,
    ROUNDING,
    Measurements,
    mean_of_ranks,
)
from p2pcodistill.core.teachers.own_validation import OwnValidation, UnusableError, Validate
from p2pcodistill.core.teachers.repeats import Repeats
from p2pcodistill.core.teachers.validation_batches import ValidationBatches
from p2pcodistill.core.teachers.weighing import (
    MAX_AVERAGING_WEIGHT,
    MAX_WEIGHT,
    Conditions,
    Labels,
    search,
    stack,
)
from p2pcodistill.core.telemetry.training_events import TeachersWeighed, WorkerWarned

if TYPE_CHECKING:
    from p2pcodistill.core.strategies.base import Batch, Context

_ADVICE = "pass join validate=, a function from a model to your validation loss"
_OTHER_LOSS = 0.1
"""A logged validation loss that differs from the log loss by this share is another kind of loss."""


class TeacherFit:
    """One rank's part in fitting the weights of the teachers in `context`."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._bank = context.teachers
        self._gate = context.gate
        self.weights: dict[str, float] = {}
        """Of the teachers that have been measured; the same on every rank."""
        self.repeats = Repeats(context.ranks)
        self.advice = _ADVICE
        """How the user of this training loop can provide validation data."""
        self.classes = ClassBalance(self._gate)
        self.is_served = False
        """Whether validation data come whenever the fit `wants_validation`."""
        self.awaits_validation = False
        """Whether nobody teaches yet, because a validation is going to bring the first weights; the same on every rank."""
        self.is_asking = False
        """Whether the validation function is running, so that the model may be a mixture."""
        self.validation = ValidationBatches(context, Measurements(context, self.classes))
        self._training = Measurements(context, self.classes)
        self._num_classes: int | None = None
        self._logged_loss: float | None = None
        self._told: set[str] = set()
        # These are the same on every rank.
        self._schedule = FitSchedule()
        self._broken: set[str] = set()  # not finite, which the gate has to see and report
        self._has_repeated = False
        self._can_validate = True
        self._own: OwnValidation | None = None
        self._has_own_loss = False  # the validation function decides, so batches are not measured

    @property
    def _usable(self) -> list[str]:
        return [name for name in self._bank.versions if name not in self._context.limits.expired]

    @property
    def is_reliable(self) -> bool:
        """Whether the weights have been fitted on labels that were new to the student."""
        return bool(self.weights) and (self._schedule.is_from_validation or not self._has_repeated)

    def wants_validation(self, step: int) -> bool:
        """Whether validation batches would be measured after `step` updates."""
        is_measured = bool(self.validation.measured) and step != self.validation.step
        is_past_burn_in = step >= self._context.config.burn_in_steps
        return is_past_burn_in and self._may_fit(step) and not (is_measured or self._has_own_loss)

    def _may_fit(self, step: int) -> bool:
        """Weights from training batches are replaced by the next validation, which may be rare, whenever it comes."""
        is_provisional = bool(self.weights) and self._can_validate and not self._schedule.is_from_validation
        is_due = is_provisional or self._schedule.is_due(step, self._bank.versions)
        return is_due and bool(self._usable) and self._gate.outputs.kind != "none"

    @property
    def probed(self) -> Collection[str]:
        """The teachers that have to run on the next training batches, to be measured."""
        return self._broken - self._gate.gated if self._schedule.probe_step is None else self._usable

    # --- what the training loop shows ------------------------------------------------------------------------------------

    def note_batch(self, batch: Batch) -> None:
        """Call this for every training batch."""
        if not self._has_repeated:
            self.repeats.add(batch.inputs)
        self.classes.add(batch)
        self.validation.note_training()
        if self._gate.outputs.are_classes and batch.logits.ndim:
            self._num_classes = batch.logits.shape[self._gate.outputs.class_axis]

    def note_logged_loss(self, loss: float, step: int) -> None:
        """The script has logged this validation loss. Warn if the fit has just gone by another kind of loss."""
        if not math.isfinite(loss):
            return
        self._logged_loss = loss
        if self.is_served or self._gate.criterion is not None or step != self.validation.step:
            return
        if losses := self.validation.log_losses():
            plain = statistics.fmean(losses)
            noise = 2 * statistics.pstdev(losses) / math.sqrt(len(losses))
            if not math.isclose(loss, plain, rel_tol=_OTHER_LOSS, abs_tol=noise):
                self._warn(
                    "other loss",
                    f"the logged val_loss is {loss:.3g}, but the teachers' weights are fitted by the unweighted loss "
                    f"on the labels, which is {plain:.3g}, so teachers may make yours worse: {self.advice}",
                )

    def validate(self, batch: Batch, step: int) -> None:
        """Run the models on a validation batch, if a fit is due."""
        if batch.targets is None or (self.validation.measured and step != self.validation.step):
            return
        teachers = self._usable if self.wants_validation(step) else []
        self.validation.add(batch, step, teachers, is_asked_for=self.is_asking)

    def after_update(self) -> None:
        """Call this after every update, before teachers are swapped."""
        self.validation.catch_up(self._usable)
        if self.validation.failure is not None and not self._has_own_loss:
            advice = f"{_ADVICE}, which may use windows or patches"
            self._warn_of("a validation batch", self.validation.failure, advice)

    def probe(self, batch: Batch, predicted: Mapping[str, Tensor], step: int) -> None:
        """Measure a training batch, if teachers are `probed`. Its mask has the axes of the logits."""
        first_step = self._schedule.probe_step
        # A teacher that has rested lacks its carried state in the first batch.
        if first_step is None or (self._bank.carries_state and step == first_step):
            return
        try:
            if batch.targets is None:
                raise ValueError("loss got no targets")
            self._training.add(batch._replace(logits=self._without_dropout(batch)), predicted)
        except ValueError as error:
            if (
                step + 1 - first_step >= INTERVAL_STEPS and not self._training
            ):  # single batches may lack labels
                self._warn_of("a training batch", str(error), "correct that, or set codistillation.weight")

    def _without_dropout(self, batch: Batch) -> Tensor:
        """The student's logits as a teacher would give them, if a second pass is needed and safe."""
        model = self._context.model
        # A sharded model would free the weights that its backward pass expects.
        is_safe = not (self._bank.student.is_sharded or self._bank.carries_state) and can_run_again(model)
        if is_safe and has_dropout(model):
            with contextlib.suppress(Exception):  # the script's `forward` need only work on teachers
                predicted, _ = predict_without_dropout(model, self._context.forward, batch.inputs, None)
                logits: Tensor = gather_like(predicted, batch.logits)
                if logits.shape == batch.logits.shape:
                    return logits
        return batch.logits

    # --- fitting by a validation function --------------------------------------------------------------------------------

    def ask(self, validate: Validate, step: int, *, may_fail: bool = False) -> None:
        """After every update, on every rank: fit the weights by `validate`, if that is due and there is time for it."""
        if self._own is None:
            self._own = OwnValidation(self._context, validate, may_fail=may_fail)
            self.is_served = True
        own = self._own
        own.note_update(step)
        if step < self._context.config.burn_in_steps or not self._may_fit(step):
            return
        if own.has_time(step):
            self.is_asking = True
            try:
                with own.fitting():
                    self._fit_by(own, step)
            finally:  # a loop may catch the error, and go on
                self.is_asking = False
        elif self.is_served and own.next_step - step > max(step, 2 * MAX_REST_STEPS):
            self._warn(
                "slow",
                f"the validation takes so long that it cannot tell before step {own.next_step} whether the teachers' "
                "weights are still right: pass validate= a function that reads fewer rows",
            )

    def _fit_by(self, own: OwnValidation, step: int) -> None:
        """A validation may also pass its batches to `loss`. If it only returns their log loss, they are stacked."""
        ranks = self._context.ranks
        self.validation.measured.clear()
        last_step = self.validation.step
        self.validation.begin(step)
        loss = None
        failure = None
        try:
            if not self._has_own_loss:
                loss = own.loss()
                self._has_own_loss = not self._do_batches_explain(loss)
            if self._has_own_loss:
                self._take_searched(own.search(self._usable, self._conditions(step), self._num_classes, loss))
                self.is_served = True
                self._end_fit(step, "own validation")
                return
        except UnusableError as error:
            self._has_own_loss = False
            failure = str(error)
        num_batches = mean_of_ranks([len(self.validation.measured)], ranks)
        self.is_served = num_batches > 0
        if self.is_served:
            self._fit_on(self.validation.measured, step, "validation", int(num_batches))
        else:
            self.validation.step = last_step  # this was no validation, so training batches may serve
            own.next_step = 2 * step + VALID_STEPS
        if failure and not self.is_served:
            self._warn_of(
                "the validation", failure, "correct that, or let it pass its batches to codistiller.loss"
            )
        elif failure:
            self._warn_of(
                "the validation's own loss", failure, "they go by the batches that it passes to loss"
            )

    def _do_batches_explain(self, loss: float) -> bool:
        """Whether the validation has shown batches, and its `loss` is not known to differ from their log loss."""
        ranks = self._context.ranks
        if not mean_of_ranks([len(self.validation.measured)], ranks):
            return False
        log_loss = mean_of_ranks(self.validation.log_losses(), ranks)
        return math.isnan(loss - log_loss) or math.isclose(loss, log_loss, rel_tol=ROUNDING)

    # --- fitting on batches ----------------------------------------------------------------------------------------------

    def after_sync(self, step: int) -> None:
        """On every rank: fit the weights if enough batches have been measured, or else see to it that some are."""
        if not self._has_repeated:
            self.repeats.share_marks()
        if self._has_own_loss or not self._may_fit(step):
            return
        ranks = self._context.ranks
        schedule = self._schedule
        validation = self.validation
        # One before the first update, such as Lightning's sanity check, does not show that validations are frequent.
        valid_steps = VALID_STEPS if validation.step else INTERVAL_STEPS
        is_validating = self.is_served or validation.step >= max(0, step - valid_steps)
        counts = torch.tensor(
            [
                len(validation.measured),
                self._training.num_labels,
                is_validating,
                validation.failure is not None,
            ],
            device="cpu",
        )
        ranks.all_reduce(counts)
        num_validated, num_probed, is_validating, has_failed = counts.tolist()
        is_first = schedule.fit_step is None
        self.awaits_validation = is_first and bool(is_validating) and not (has_failed or self.is_served)
        self._can_validate = bool(num_validated) or not has_failed
        if step < self._context.config.burn_in_steps:
            return
        if num_validated:
            self._fit_on(validation.measured, step, "validation", num_validated // ranks.world_size)
        elif schedule.probe_step is not None:
            if num_probed >= MIN_LABELS or step - schedule.probe_step >= INTERVAL_STEPS:
                self._fit_on(self._training, step, "training" if self._are_fresh() else "repeated training")
        elif schedule.is_due(step, self._bank.versions) and (
            has_failed or (not is_validating and self._would_probing_tell_more(step))
        ):
            schedule.probe_step = step

    def _would_probing_tell_more(self, step: int) -> bool:
        if not self._schedule.is_from_validation or self._are_fresh():
            return True
        return self._schedule.is_validation_outdated(step, self._bank.versions)

    def _are_fresh(self) -> bool:
        if not self._has_repeated:
            self._has_repeated = not self.repeats.are_fresh()
        return not self._has_repeated

    def _fit_on(self, measured: Measurements, step: int, batches: str, num_validated: int = 0) -> None:
        conditions = self._conditions(step, is_memorised=batches == "repeated training")
        if not measured.is_criterion_repeatable():
            measured.clear()
            measured.is_criterion_plain = True
            self._warn_of("the criterion", "it depends on more than its arguments", _ADVICE)
        if teachers := measured.kept_teachers():
            self._take_searched(
                search(measured.criterion_of, teachers, conditions), is_reliable=not conditions.is_memorised
            )
        elif labels := measured.pool_labels():
            self._stack(labels, conditions)
        else:
            self._end_fit(step, None, num_validated)
            return
        self._end_fit(step, batches, num_validated)
        if self.validation.step < 0 and self._own is None:
            self._warn(
                "advice",
                f"no validation batch had come by step {step}, so the teachers' weights were fitted on training "
                f"batches, which cannot show whether a teacher helps once the data repeat: {self.advice}",
            )

    # --- the results -----------------------------------------------------------------------------------------------------

    def _conditions(self, step: int, *, is_memorised: bool = False) -> Conditions:
        config = self._context.config
        tables = self._context.schedule
        turn = step // config.exchange_interval_steps % len(tables)
        max_weight = 1.0 if is_memorised else MAX_WEIGHT
        if config.averaging_share:
            max_weight = MAX_AVERAGING_WEIGHT
        held_out_loss = self._gate.held_out_loss
        if held_out_loss is None:
            held_out_loss = self._context.ranks.broadcast_object(self._logged_loss)
        return Conditions(
            [*tables[turn:], *tables[:turn]], max_weight, self._are_fresh(), is_memorised, held_out_loss
        )

    def _take_searched(self, weights: Mapping[str, float], *, is_reliable: bool = True) -> None:
        self._broken = {name for name, weight in weights.items() if math.isnan(weight)}
        self.weights |= {**weights, **dict.fromkeys(self._broken, 0.0)}
        self._gate.accept([name for name in weights if self.weights[name] and is_reliable])

    def _stack(self, labels: Labels, conditions: Conditions) -> None:
        weights = stack(labels, conditions, are_numbers=self._gate.outputs.kind == "numbers")
        self.weights |= self._context.ranks.broadcast_object(weights)  # processors may round differently
        self._broken = {name for name, each in labels.teachers.items() if each.losses_P.max() == NOT_FINITE}
        self._gate.accept(())
        if self._gate.outputs.are_classes and not conditions.is_memorised:
            usual_P = balanced(labels.classes_P)
            if labels.classes_P.any():  # the gate's batches may have other shares of the classes
                usual_P *= self.classes.counts_C.cpu()[labels.classes_P.long()] + 1
            self._gate.accepted_losses = {
                name: float(usual_P @ each.losses_P / usual_P.sum())
                for name, each in labels.teachers.items()
                if self.weights[name]
            }

    def _end_fit(self, step: int, batches: str | None, num_validated: int = 0) -> None:
        """`batches` is what `TeachersWeighed` tells; None if they had no labels."""
        if batches is not None:
            self._schedule.is_from_validation = batches.endswith("validation")
            self._context.report(TeachersWeighed(step, dict(self.weights), batches))
            if self._schedule.is_from_validation:
                self.validation.failure = None
        self._schedule.note_fit(step, self.weights, self._bank.versions, num_validated)
        self.awaits_validation = False
        self.validation.measured.clear()
        self._training.clear()
        self._bank.end_validation()

    def _warn_of(self, data: str, why: str, advice: str) -> None:
        why = " ".join(why.split())[:120]
        self._warn("failure", f"the teachers' weights cannot be fitted on {data} ({why}): {advice}")

    def _warn(self, topic: str, why: str) -> None:
        if topic not in self._told:
            self._told.add(topic)
            self._context.report(WorkerWarned(why))

    def state_dict(self) -> dict[str, Any]:
        """Plain data. Measurements that are under way are left out."""
        return {
            "weights": list(self.weights.items()),
            "accepted_losses": list(self._gate.accepted_losses.items()),
            "class_counts": self.classes.counts_C.tolist(),
            "validation_step": self.validation.step,
            "has_repeated": self._has_repeated,
            "has_warned": "advice" in self._told,
            "repeats": self.repeats.state_dict(),
            **self._schedule.state_dict(),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from `state`, ignoring former teachers."""
        self.weights = {name: weight for name, weight in state["weights"] if name in self._bank.teachers}
        self._gate.accepted_losses = dict(state["accepted_losses"])
        self.classes.counts_C = torch.tensor(state["class_counts"], dtype=torch.int64, device="cpu")
        self.validation.step = state["validation_step"]
        self._has_repeated = state["has_repeated"]
        if state["has_warned"]:
            self._told.add("advice")
        self.repeats.load_state_dict(state["repeats"])
        self._schedule.load_state_dict(state)
