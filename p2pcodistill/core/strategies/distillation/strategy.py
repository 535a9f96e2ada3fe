"""Codistillation, also known as online distillation (Anil et al. 2018, Algorithm 1).

    loss += weight * psi(mean over teachers j of p_j(x), p_i(x))    for x in the student's own batch

p_i is the prediction of the student, which is this site's model. p_j is that of a teacher, a frozen copy of a neighbour's
model. psi is the distillation loss. `Distillation.loss` is this equation, and each of its parts has a module:

| part | module |
|---|---|
| which teachers, and their weights | `selection` |
| on which inputs | `teacher_batch`, and `further_inputs` for others than the batch |
| in which layout | `layout` |
| which loss | `comparison` |
| what the selection learns from a batch | `measuring` |
| the bound on the gradient, relative to that of the script's own loss | `losses.balance` |
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from torch import Tensor

from p2pcodistill.core.config.losses import LOSSES
from p2pcodistill.core.losses.balance import GradientBalancer, GradientJunction
from p2pcodistill.core.strategies.base import Batch, Context, TeacherLoss, TeachingStrategy
from p2pcodistill.core.strategies.distillation.comparison import TeacherComparison
from p2pcodistill.core.strategies.distillation.further_inputs import FurtherInputs
from p2pcodistill.core.strategies.distillation.measuring import BatchMonitor
from p2pcodistill.core.strategies.distillation.selection import TeacherSelection
from p2pcodistill.core.strategies.distillation.teacher_batch import TeacherBatch
from p2pcodistill.core.teachers.logit_postprocessing import BatchPostprocessing, PostprocessingTracker
from p2pcodistill.core.telemetry.training_events import BurnInPlanned, TeachersUnmeasured, TeachersWeighed
from p2pcodistill.core.validation.fit import TeacherWeightFit


class Distillation(TeachingStrategy):
    """The strategy by which the student learns from its teachers' predictions on its own batches. It also runs the
    forward pass of averaged weights that the gate is evaluating."""

    name = "distillation"
    gathers_logits = True
    custom_loss: TeacherLoss | None = None
    """The script's own distillation loss, which replaces the configured one."""
    further_inputs: FurtherInputs

    def loss(self, batch: Batch, step: int) -> Tensor | None:
        """The weighted distillation loss of this batch; see `Codistiller.loss`."""
        batch = self._begin(batch, step)
        if not (running := self.selection.running(step)):
            self._skip(step)
            return None

        weight, shares = self.selection.weights(step)  # which teachers
        examples, junction = self._examples(batch, is_balanced=bool(shares))  # on which inputs
        predictions = self._monitor.measure_teachers(examples, self._predict(running, examples), step)
        if not shares:  # the teachers only ran to be evaluated
            return None
        psi = self.comparison.psi(examples, predictions, shares)  # which loss

        self.last_loss = psi.detach()
        return weight * psi if junction is None else junction.watch(weight * psi)

    def _begin(self, batch: Batch, step: int) -> Batch:
        self.last_loss = None
        self.further_inputs.note_batch(batch, step)
        batch = self.comparison.spread_mask(batch)
        self._monitor.measure_student(batch, step)
        return batch

    def _skip(self, step: int) -> None:
        """Handle a batch on which no teacher runs. The teachers' recurrent states are reset, since they would not match
        the next batch."""
        if self._bank.teachers and self.selection.is_past_burn_in(step):
            self._bank.runner.predict(None, ())
            self._gate.count_batch()

    def _examples(self, batch: Batch, *, is_balanced: bool) -> tuple[TeacherBatch, GradientJunction | None]:
        """The examples on which teachers run, and the point in the autograd graph at which the gradient of the
        distillation loss is bounded."""
        traced, junction = batch, None
        batch = batch._replace(logits=self._gate.comparable(batch.logits))
        if is_balanced and self.fit is not None and self.custom_loss is None:
            junction = self._balance.meeting(self._gate.outputs, batch.logits, self._monitor.labels(batch))
        if junction is not None:
            batch = batch._replace(logits=junction.apart(batch.logits))
        # Outputs that are not compared may be anything, such as the loss of the whole batch.
        share = 1.0 if self._gate.outputs.kind == "none" else self._config.teacher_batch_share
        return TeacherBatch.of(batch, share)._replace(postprocessing=self.change, traced=traced), junction

    def _predict(self, teachers: Collection[str], examples: TeacherBatch) -> dict[str, Tensor]:
        outputs = self._bank.runner.predict(examples.inputs, teachers)
        return {name: self.comparison.align(name, outputs.pop(name), examples) for name in [*outputs]}

    # --- set-up and state ------------------------------------------------------------------------------------------------

    def __init__(self, *, fits_weights: bool = False) -> None:
        self._fits_weights = fits_weights
        self.change = BatchPostprocessing()
        """The loop's post-processing of the student's outputs in this batch, as far as a check has determined it."""

    def setup(self, context: Context) -> None:
        self._config, self._report = context.config, context.report
        self._bank, self._gate = context.teachers, context.gate
        if self._fits_weights and self._bank.teachers and context.link is not None:
            self.fit = TeacherWeightFit(
                context.validator, context.config, context.schedule, context.limits, context.link.run_clock
            )
        self.selection = TeacherSelection(
            context, self.fit, admits=self._admits, has_custom_loss=self.custom_loss is not None
        )
        self.comparison = TeacherComparison(
            context, self.custom_loss, skips_padding=self.fit is not None or self.custom_loss is not None
        )
        self.further_inputs = FurtherInputs(context, self.selection, self.comparison)
        self._monitor = BatchMonitor(self._gate, self.fit)
        self._balance = GradientBalancer(compares_probabilities=LOSSES[context.config.loss].needs_classes)
        self.loop = PostprocessingTracker(context.model, context.forward)
        """The checks of the training loop use this tracker to determine the `change`."""
        self._unmeasured: list[str] = []
        self._reported_burn_in = context.config.burn_in_steps

    def _admits(self, teacher: str) -> bool:
        """A hook for subclasses that filter teachers before the gate does."""
        return True

    def teacher_batch_for(self, batch: Batch) -> TeacherBatch:
        """The examples on which teachers would run if `loss` were called with this `batch` next."""
        return self._examples(self.comparison.spread_mask(batch), is_balanced=False)[0]

    def wants_batch(self, step: int) -> bool:
        return self._monitor.wants_batch(step)

    def teacher_weights(self, step: int) -> dict[str, float]:
        return self.selection.shares(step)

    def loss_weights(self, step: int) -> dict[str, float]:
        return self.selection.coefficients(step)

    def running(self, step: int) -> set[str]:
        return self.selection.running(step)

    def after_update(self, step: int) -> None:
        """Report to the node a burn-in that differs from the configured one. Once burn-in is over, later changes are
        ignored."""
        num_steps, reported = self.selection.burn_in_steps(step), self._reported_burn_in
        is_open = reported == self._config.burn_in_steps or step <= max(num_steps, reported)
        if self._bank.teachers and is_open and num_steps != reported:
            self._reported_burn_in = num_steps
            self._report(BurnInPlanned(num_steps))

    def after_sync(self, step: int) -> None:
        if self.fit is not None:
            self.fit.after_sync(step)
            if self.fit.is_reliable:  # fitted weights already account for a lagging teacher
                self._gate.outdated = frozenset()
            unmeasured = (
                sorted(self._bank.teaching.keys() - self.fit.weights.keys()) if self.fit.weights else []
            )
            if unmeasured != self._unmeasured:
                self._unmeasured = unmeasured
                self._report(TeachersUnmeasured(step, unmeasured))

    def state_dict(self) -> dict[str, Any] | None:
        if self.fit is None:
            return None
        return self.fit.state_dict() | {"loop": self.loop.state_dict(), "balance": self._balance.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if self.fit is not None:
            self.fit.load_state_dict(state)
            if self.custom_loss is None:
                self.loop.load_state_dict(state["loop"])
                self._balance.load_state_dict(state["balance"])
        else:
            self._report(TeachersWeighed(0, {}, ""))
