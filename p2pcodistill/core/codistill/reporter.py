"""Reports a training loop's steps, speed and losses to the site's node."""

from __future__ import annotations

from collections.abc import Callable

from p2pcodistill.core.codistill.collaboration import Collaboration
from p2pcodistill.core.codistill.progress import TrainingProgress
from p2pcodistill.core.codistill.training_log import Number, TrainingLog
from p2pcodistill.core.codistill.validations import ValidationLog
from p2pcodistill.core.strategies.base import Context
from p2pcodistill.core.telemetry.training_events import Evaluated, StateKept


class StepReporter:
    """The reporter of one rank. Every `step` is the number of completed updates, and `exchange_s` the total time that
    exchanges have taken. `planned_steps` returns the length of the run, or 0."""

    def __init__(
        self,
        context: Context,
        collaboration: Collaboration,
        progress: TrainingProgress,
        planned_steps: Callable[[], int],
    ) -> None:
        self._context, self._report, self._progress = context, context.report, progress
        self._planned_steps = planned_steps
        self._log = TrainingLog(context.model, context.report, clock=context.clock)
        self._has_reported_state = False
        self.validations = ValidationLog(context, collaboration, self._report_validation)
        self.reports_progress = False
        """Whether the node is sent the step, the speed and the loss of `validate`. `join` switches that on, and a loop
        that reports all of this itself switches it off."""

    def count_from(self, step: int, exchange_s: float) -> None:
        """Restart the counters at `step`, as after resuming from a checkpoint."""
        model, clock, num_tokens = self._context.model, self._context.clock, self._progress.num_tokens
        self._log = TrainingLog(model, self._report, step, exchange_s, num_tokens=num_tokens, clock=clock)

    def begin(self) -> None:
        """Report that training has begun, or that its length has changed."""
        if self.reports_progress:
            self._log.begin(self._planned_steps(), is_counted=True)

    def after_update(self, step: int, exchange_s: float, *, is_last: bool, may_validate: bool) -> None:
        """On every rank: count the update, and extend the learning curve if the site `may_validate`."""
        if self.reports_progress:
            planned_steps = self._planned_steps()
            self._log.count(step, exchange_s, is_last=is_last or step == planned_steps)
            if may_validate and not is_last:
                self.validations.extend_curve(step, planned_steps)

    def add_losses(
        self, step: int, exchange_s: float, loss: Number | None, distillation_loss: Number | None
    ) -> None:
        """On rank 0, report the training `loss` that the script has logged."""
        self.begin()
        num_tokens = self._progress.num_tokens if self._progress.counts_sequences else None
        self._log.add(
            step, loss=loss, distillation_loss=distillation_loss, exchange_s=exchange_s, num_tokens=num_tokens
        )

    def _report_validation(self, event: Evaluated) -> None:
        self.begin()
        self._log.begin()
        self._report(event)

    def note_state_kept(self) -> None:
        """Report once that the script saves or loads the codistiller's state dict."""
        if self.reports_progress and not self._has_reported_state:
            self._has_reported_state = True
            self._report(StateKept())

    def end(self, step: int, exchange_s: float, *, is_finished: bool) -> None:
        """Report that training has ended, unless nothing has been reported before."""
        self._log.end(step, is_finished=is_finished, exchange_s=exchange_s)
