"""Fits each teacher's distillation weight on validation data. It finds the ensemble (*mixture*) of student and teachers
with the lowest loss, and a teacher's weight is its coefficient there divided by the student's.

A teacher that is as good as the student gets the weight 1 of Anil et al. 2018, a better one more, and one that adds
nothing 0. Such a teacher *rests*: it only runs when the weights are fitted again. `fit_schedule` decides when that is,
and `teacher_weights` searches the mixtures. The `validator` computes a mixture's loss, with the student calibrated by its
best `temperature`. A site without validation data measures (*probes*) some training batches instead.

Only the teachers that the `trigger` has admitted are fitted. While there are none, `deferral` validates the student
alone.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.losses.mixture import MixtureLoss
from p2pcodistill.core.models.batch import Batch
from p2pcodistill.core.models.copying import has_dropout, isolated_eval
from p2pcodistill.core.models.forward import own_containers
from p2pcodistill.core.teachers.logit_postprocessing import BatchPostprocessing
from p2pcodistill.core.teachers.run_clock import RunClock
from p2pcodistill.core.teachers.staleness import StalenessLimits
from p2pcodistill.core.telemetry.training_events import TeachersWeighed
from p2pcodistill.core.validation.deferral import DistillationDeferral
from p2pcodistill.core.validation.ensemble import UnusableError
from p2pcodistill.core.validation.fit_schedule import GROWTH, INTERVAL_STEPS, MAX_REST_STEPS, FitSchedule
from p2pcodistill.core.validation.predictions import CachedPredictions, mean_of_ranks
from p2pcodistill.core.validation.repeats import RepeatDetector
from p2pcodistill.core.validation.teacher_weights import (
    MAX_AVERAGING_WEIGHT,
    MAX_UNDERCONFIDENT_WEIGHT,
    capped,
    max_weight_for,
    select_teacher_weights,
    with_generalisation_gap,
)
from p2pcodistill.core.validation.temperature import SHARP, best_temperature
from p2pcodistill.core.validation.trigger import DistillationTrigger
from p2pcodistill.core.validation.validator import MixtureLosses, Validator

MIN_LABELS = 256
"""A fit on training batches collects this many labels, unless that takes more than `INTERVAL_STEPS`."""
_NEWCOMER_SHARE = 1 / 3
"""The additional fraction of the extra validation passes that may be spent early, to fit a teacher that has no weight
yet."""
_WAITING_GROWTH = 2.0
"""A deferred teacher is evaluated again once its number of steps has grown by this factor."""


class TeacherWeightFit:
    """One rank's part in fitting the weights of the teachers in `tables`, the phases of the topology's schedule."""

    def __init__(
        self,
        validator: Validator,
        config: CodistillationConfig,
        tables: Sequence[Collection[str]],
        limits: StalenessLimits,
        clock: RunClock,
    ) -> None:
        self._validator, self._config, self._tables, self._limits = validator, config, tables, limits
        self._bank, self._gate, self._ranks = validator.bank, validator.gate, validator.ranks
        self._clock = clock
        self.weights: dict[str, float] = {}
        """The distillation weight of each teacher that has been evaluated. It is the same on every rank."""
        self.need = DistillationTrigger(clock, self._ranks, applies=config.teachers_wait_steps > 0)
        self.student = DistillationDeferral(validator, self.need, clock)
        self.repeats = RepeatDetector(self._ranks)
        self._num_classes: int | None = None
        self._logged_loss: float | None = None
        self._probe_failure = ""
        # These are the same on every rank.
        self._schedule = FitSchedule()
        self._reported_waiting: tuple[set[str], bool] = set(), False
        self._passed_over: set[str] = set()  # teachers whose weight is 0 only because they are deferred
        # The probe in progress: its first step, the steps of the probed teachers, and the predictions so far.
        self._probe: tuple[int, dict[str, int], CachedPredictions] | None = None
        # Teachers whose loss was NaN. They keep running until the gate has excluded and reported them.
        self._broken: set[str] = set()
        self._has_repeated = self._is_from_validation = self._is_from_function = self._has_tried = False

    @property
    def is_reliable(self) -> bool:
        """Whether the weights have been fitted on labels that were new to the student."""
        return bool(self.weights) and (self._is_from_validation or not self._has_repeated)

    @property
    def probed(self) -> Collection[str]:
        """The teachers that have to run on the next training batches, to be measured."""
        names = self._broken - self._gate.gated if self._probe is None else self._probe[1]
        return [name for name in names if self._bank.teachers[name].teaches]

    def note_batch(self, batch: Batch) -> None:
        """Call this for every training batch."""
        if not self._has_repeated:
            self.repeats.add(batch.inputs)
        if self._gate.outputs.are_classes and batch.logits.ndim:
            self._num_classes = batch.logits.shape[self._gate.outputs.class_axis]
            self._validator.classes.add(batch.logits, batch.targets)

    def note_logged_loss(self, loss: float | None, step: int) -> None:
        """Record a validation loss that the script has logged. Pass None for a value that may be a score instead of a
        loss."""
        if loss is None:
            self._logged_loss = None
        elif math.isfinite(loss):
            self._logged_loss = loss
            self._validator.check_logged_loss(loss, step)

    def after_step(self, step: int) -> None:
        """Fit the weights, or begin to probe training batches, if that is due. All ranks have to call this, after new
        teacher checkpoints have been loaded."""
        self._fit_if_due(step)
        self.student.decide(step)
        if self.student.teachers() != self._reported_waiting:
            self._report_weights(step)

    def _fit_if_due(self, step: int) -> None:
        if self._is_from_function and self._validator.has_score:
            self.weights, self._schedule, self._gate.accepted_losses = {}, FitSchedule(), {}
            self._is_from_validation = self._is_from_function = False
            self.need.forget()
        validator, schedule, outputs = self._validator, self._schedule, self._gate.outputs
        may_teach = [name for name, teacher in self._bank.teachers.items() if teacher.teaches]
        if outputs.kind == "none" or not may_teach:
            validator.expect(())
            return
        if outputs.kind is None and outputs.are_numbers(self._config.loss):
            self._warn_unfitted("these outputs (join was given no outputs=)")
            return
        teachers = {
            name: each.step for name, each in self._bank.teaching.items() if name not in self._limits.expired
        }
        is_first, self._has_tried = not self._has_tried, True
        if is_first and validator.has_function:
            self._try_mixing(may_teach)
        is_early = step < self._clock.burn_in_steps(step)
        # During burn-in, a fit can only start distillation early from a clearly better teacher, such as one that began
        # earlier.
        if not teachers or (is_early and (self.need.is_for_all or step < INTERVAL_STEPS)):
            return
        self.student.decide(step)
        is_student_only = self.student.is_waiting and validator.can_validate_student
        if is_student_only and not self._are_deferred_teachers_due(step, teachers):
            self._validate_student_if_due(step)
            if not self.need.admits_all(step) and validator.can_validate_student:
                return
        is_needed = bool(self.need.admitted(self._passed_over & teachers.keys(), step))
        is_outdated = (
            is_needed
            or schedule.is_outdated(step, teachers)
            or (validator.can_mix and not self._is_from_validation)
        )
        is_due = is_outdated or step >= schedule.due_step
        has_time = is_needed or (is_due and self._has_time(step, teachers, is_outdated=is_outdated))
        validator.expect(teachers if has_time or not self._is_from_validation else ())
        if not is_due:
            return
        has_news = (
            is_outdated
            or validator.shown_step >= schedule.fit_step
            or step >= schedule.fit_step + MAX_REST_STEPS
        )
        if validator.can_mix and has_time and (validator.has_function or has_news):
            self._fit_on_validation(step, teachers)
        if is_early or (self.student.is_waiting and validator.has_function):
            return
        if not validator.can_mix and self._probe is None:
            # Even after a restart, waiting for the next validation is better than fitting on batches that the student may
            # have memorised.
            is_better = validator.awaits_batches or (self._has_repeated and step < 2 * schedule.fit_step)
            may_wait = self._is_from_validation and is_better
            self._probe = None if may_wait else (step, teachers, validator.new_predictions())

    # --- on validation data ---------------------------------------------------------------------------------------------

    def _try_mixing(self, teachers: Collection[str]) -> None:
        """Evaluate one mixture as a dry run. Errors and a lack of memory then show now, and not after burn-in. And
        one-time costs, such as an import or the tuning of kernels, do not count as the cost of a fit."""
        with self._validator.asking(None), contextlib.suppress(UnusableError):
            loss_of = self._mixtures(teachers, is_trial=True).loss_of
            most = max(([name for name in table if name in teachers] for table in self._tables), key=len)
            loss_of(dict.fromkeys(most, 1.0))

    def _extra_share(self, step: int, *, is_outdated: bool) -> float:
        """The fraction of the budget of extra validation passes that may be spent by now. A teacher often only helps
        once the student overfits, so the budget has to last. More is spent early, when the models change fastest."""
        if not (is_outdated or step > GROWTH * self._schedule.fit_step):
            return 0.0
        return min(1.0, math.sqrt(self._clock.progress(step))) if self._clock.knows_length(step) else 1.0

    def _has_time(self, step: int, teachers: Mapping[str, int], *, is_outdated: bool) -> bool:
        share = self._extra_share(step, is_outdated=is_outdated)
        share += _NEWCOMER_SHARE * self._schedule.lacks_any(teachers)
        return self._validator.time.allows("fit", extra_share=min(1.0, share))

    def _are_deferred_teachers_due(self, step: int, teachers: Mapping[str, int]) -> bool:
        """Whether it is time to check if one of these `teachers`, which are not distilled from yet, now beats the
        student."""
        return (
            self._validator.can_mix
            and self._schedule.is_outdated(step, teachers, _WAITING_GROWTH)
            and self._has_time(step, teachers, is_outdated=True)
        )

    def _mixtures(self, teachers: Collection[str], *, is_trial: bool = False) -> MixtureLosses:
        return self._validator.mixtures(
            teachers, self._num_classes, is_trial=is_trial, finds_label_loss=not self.need.is_for_all
        )

    def _validate_student_if_due(self, step: int) -> None:
        share = self._extra_share(step, is_outdated=True)
        if step >= self._schedule.due_step and self._validator.time.allows("stall", extra_share=share):
            self.student.look(step, self._num_classes)
            self._schedule.note_look(step, rest_steps=self.need.rest_steps(step))

    def _fit_on_validation(self, step: int, teachers: dict[str, int]) -> None:
        # The validator has already warned of an UnusableError.
        with self._validator.asking("fit"), contextlib.suppress(UnusableError):
            found = self._mixtures(teachers)
            self.need.note_validation(found.label_loss, step)
            self.need.note_teachers(found.loss_of, teachers, step)
            own_loss = loss = found.loss_of({})
            temperature, most = 1.0, self._max_weight(self._of_all_ranks(found.num_positions))
            if self._gate.outputs.kind != "numbers" and self.need.admitted(teachers, step):
                temperature, loss = best_temperature(
                    lambda each: found.loss_at({}, each), found.temperatures, own_loss
                )
                if temperature == 1 and most > MAX_UNDERCONFIDENT_WEIGHT and found.loss_at({}, SHARP) < loss:
                    most = MAX_UNDERCONFIDENT_WEIGHT
            self.student.note_loss(own_loss, step, found.source)
            self._fit(
                lambda odds: found.loss_at(odds, temperature) if odds else loss,
                step,
                teachers,
                found.source,
                most,
            )
            rest_steps = INTERVAL_STEPS + self._ranks.min_max(len(self._validator.shown.kept))[1]
            if not any(self.weights.values()):
                rest_steps = max(rest_steps, step // 4)
            self._schedule.note_fit(step, teachers, rest_steps=rest_steps)
            if self.student.is_waiting:
                self._schedule.note_look(step, rest_steps=self.need.rest_steps(step))
            self._probe = None

    # --- on training batches ---------------------------------------------------------------------------------------------

    def probe(
        self, batch: Batch, predicted: Mapping[str, Tensor], step: int, change: BatchPostprocessing
    ) -> None:
        """Measure a training batch, if teachers are `probed`. Its mask has the axes of the logits."""
        # A teacher that did not run before the probe has no recurrent state in its first batch.
        if self._probe is None or (self._bank.runner.carries_state and step == self._probe[0]):
            return
        if self._probe[1].keys() - predicted.keys():
            return
        _, teachers, predictions = self._probe
        try:
            if batch.targets is None:
                raise ValueError("loss got no targets")
            batch = batch._replace(logits=self._without_dropout(batch, change))
            # The student is trained on these batches, so it needs no temperature scaling on them.
            predictions.add(batch, {name: predicted[name] for name in teachers}, tempers=False)
        except ValueError as error:  # single batches may lack labels
            self._probe_failure = str(error)

    def _without_dropout(self, batch: Batch, change: BatchPostprocessing) -> Tensor:
        """Return the student's logits in eval mode, if possible. Dropout in the student would make any teacher look
        better than it is."""
        model = self._bank.student.module
        if (
            has_dropout(model)
            and self._bank.student.can_run_before_backward
            and not self._bank.runner.carries_state
        ):
            # The script's `forward` is only required to work on teachers.
            with contextlib.suppress(Exception), isolated_eval(model, keeps_hooks=False):
                predicted, _ = self._validator.forward(model, own_containers(batch.inputs), None)
                logits: Tensor = change.of(self._gate.rearrangement(predicted), batch.logits)
                if logits.shape == batch.logits.shape:
                    return logits
        return batch.logits

    def after_sync(self, step: int) -> None:
        """On every rank: fit the weights if enough training batches have been probed."""
        if not self._has_repeated:
            self.repeats.share_marks()
        if self._probe is not None and len(self.probed) < len(self._probe[1]):
            self._probe = None  # one of the probed teachers has been disabled for distillation
        if self._probe is None:
            return
        first_step, teachers, predictions = self._probe
        num_labels = self._of_all_ranks(predictions.num_positions)
        if num_labels < MIN_LABELS and step < first_step + INTERVAL_STEPS:
            return
        self._probe = None
        if self._validator.check_criterion(predictions):
            self._fit_on_training(predictions, step, teachers, self._max_weight(num_labels))
            all_run = (
                self.weights
                and all(self.weights.values())
                and (len(teachers) == 1 or self._bank.runner.carries_state)
            )
            rest_steps = 0 if all_run else max(10 * (step - first_step), step // 4)
            self._schedule.note_fit(step, teachers, rest_steps=rest_steps)

    def _fit_on_training(
        self, predictions: CachedPredictions, step: int, teachers: Collection[str], max_weight: float
    ) -> None:
        if math.isnan(own_loss := predictions.loss({})):
            if self._probe_failure:
                self._warn_unfitted(f"a training batch ({self._probe_failure})")
            return
        source = "training" if self._are_fresh() else "repeated training"
        self.student.note_loss(own_loss, step, source)
        if source == "training":
            self._fit(predictions.loss, step, teachers, source, max_weight)
        else:
            held_out_loss = self._gate.held_out_loss
            if held_out_loss is None:
                held_out_loss = self._ranks.broadcast_object(self._logged_loss)
            loss_of = with_generalisation_gap(
                predictions.loss, own_loss - predictions.entropy(), held_out_loss
            )
            guessing = self._at_chance_level(predictions, teachers)
            self.weights |= dict.fromkeys(guessing, 0.0)
            self._fit(loss_of, step, {*teachers} - guessing, source, min(max_weight, 1.0))
        if not self._validator.has_been_served:
            self._validator.warn(
                f"no validation batch had come by step {step}, so the distillation weights were fitted on training "
                f"batches, which cannot show whether a teacher helps once the data repeat: {self._validator.advice}",
                topic="advice",
            )

    def _at_chance_level(self, predictions: CachedPredictions, teachers: Collection[str]) -> set[str]:
        """Return the teachers that are hardly better than uniform guessing. They would only get a weight because the
        student's loss on memorised batches is penalised."""
        num_classes = self._ranks.min_max(self._num_classes or 0)[1]
        if not num_classes or not predictions.has_default_loss():
            return set()
        return {name for name in teachers if predictions.loss({name: 1e3}) > 0.98 * math.log(num_classes)}

    def _warn_unfitted(self, data: str) -> None:
        why = (
            f"the distillation weights cannot be fitted on {data}: correct that, or set codistillation.weight"
        )
        self._validator.warn(why, topic="unfitted")

    # --- the result ------------------------------------------------------------------------------------------------------

    def _of_all_ranks(self, count: int) -> float:
        return mean_of_ranks(self._ranks, count) * self._ranks.world_size

    def _max_weight(self, num_positions: float) -> float:
        return max_weight_for(num_positions, are_numbers=self._gate.outputs.kind == "numbers")

    def _are_fresh(self) -> bool:
        self._has_repeated = self._has_repeated or not self.repeats.are_fresh()
        return not self._has_repeated

    def _fit(
        self, loss_of: MixtureLoss, step: int, teachers: Collection[str], source: str, max_weight: float
    ) -> None:
        """Fit the weights of these `teachers` on `loss_of`, and report them. `source` names the data, as in
        `TeachersWeighed`."""
        is_memorised = source == "repeated training"
        if self._config.averaging_share not in (0, "auto"):
            max_weight = min(max_weight, MAX_AVERAGING_WEIGHT)
        needed = self.need.admitted(teachers, step) if source.endswith("validation") else {*teachers}
        self._passed_over = {*teachers} - needed
        groups = [[name for name in table if name in needed] for table in self._tables]
        turn = step // self._config.exchange_interval_steps % len(groups)
        weights = dict.fromkeys(sorted(self._passed_over), 0.0)
        weights |= dict.fromkeys(sorted(self._passed_over & self.need.unsound), math.nan)
        weights |= select_teacher_weights(loss_of, groups[turn:] + groups[:turn], max_weight=max_weight)
        self._are_fresh()  # once the data are known to repeat, `note_batch` stops counting
        weights |= capped(
            {
                name: each
                for name, each in weights.items()
                if each > 0 and self._bank.teachers[name].is_averaged
            },
            MAX_AVERAGING_WEIGHT,
        )
        self._broken = {name for name, weight in weights.items() if math.isnan(weight)}
        self.weights |= weights | dict.fromkeys(self._broken, 0.0)
        self._gate.accept([name for name in weights if self.weights[name] and not is_memorised])
        self._is_from_validation = source.endswith("validation")
        self._is_from_function = source == "own validation"
        if self.is_reliable:
            self._gate.outdated = frozenset()
        self.student.decide(step)
        self._report_weights(step)

    def _report_weights(self, step: int) -> None:
        waiting, is_needless = self._reported_waiting = self.student.teachers()
        weights = self.weights | dict.fromkeys(sorted(waiting), 0.0)
        source, is_waiting = self.student.source, self.student.is_waiting
        self._validator.report(
            TeachersWeighed(step, weights, source, is_waiting=is_waiting, is_needless=is_needless)
        )

    def state_dict(self) -> dict[str, Any]:
        """Return the state as plain data. A probe in progress is not saved."""
        return {
            "weights": list(self.weights.items()),
            "accepted_losses": list(self._gate.accepted_losses.items()),
            "class_counts": self._validator.classes.counts().tolist(),
            "is_from_validation": self._is_from_validation,
            "need": self.need.state_dict(),
            "passed_over": sorted(self._passed_over),
            "has_repeated": self._has_repeated,
            "budget": self._validator.time.state_dict(),
            "repeats": self.repeats.state_dict(),
            **self._schedule.state_dict(),
            **self.student.state_dict(),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the state that `state_dict` returned, ignoring sites that are no longer teachers."""
        self.weights = {name: weight for name, weight in state["weights"] if name in self._bank.teachers}
        self._gate.accepted_losses = dict(state["accepted_losses"])
        self._is_from_validation, self._has_repeated = state["is_from_validation"], state["has_repeated"]
        self._validator.classes.load(torch.tensor(state["class_counts"], dtype=torch.int64, device="cpu"))
        self._validator.has_been_served |= self._is_from_validation
        self._passed_over = {*state["passed_over"]}
        self.student.load_state_dict(state)
        self.need.load_state_dict(state["need"])
        self._validator.time.load_state_dict(state["budget"])
        self.repeats.load_state_dict(state["repeats"])
        self._schedule.load_state_dict(state)
        self._probe = None
