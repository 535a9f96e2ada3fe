"""The phases of the reference loop that wait for other sites, before its updates and after them.

A phase never blocks: `Training.advance` gives one turn to the first phase that is due. So phases also run in virtual time.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from p2pcodistill.core.distributed.barriers import awaiting_rank_zero
from p2pcodistill.core.telemetry.training_events import FinalMeanTried

if TYPE_CHECKING:
    from p2pcodistill.training.trainer.loop import Training


class Phase:
    """One stretch of a rank's training. All ranks are in the same phase."""

    is_due = False
    """Whether the phase has something left to do."""

    def __init__(self, training: Training) -> None:
        self._training, self._codistiller = training, training.codistiller

    def advance(self) -> None:
        """Take one turn."""
        raise NotImplementedError


class AwaitingMembers(Phase):
    """Waits for the other members of the global model, and for their contributions."""

    def __init__(self, training: Training) -> None:
        super().__init__(training)
        self.is_due = self._codistiller.has_global_model and training.spec.training.num_steps > 0

    def advance(self) -> None:
        """Once the members are there, go on from the last step that the site has contributed, within the same turn."""
        training, codistiller = self._training, self._codistiller
        codistiller.poll()
        if codistiller.is_held or codistiller.stop_requested:
            return
        self.is_due = False
        training.count_from(codistiller.skip_published_steps())
        training.final_mean.is_due = training.is_trained
        training.advance()


class AwaitingTeacher(Phase):
    """Waits for a teacher's checkpoint to start from, if the site's file asks for that and there is nothing to resume."""

    def __init__(self, training: Training, *, is_resumed: bool) -> None:
        super().__init__(training)
        is_asked_for = training.spec.codistillation.start == "teacher"
        self.is_due = is_asked_for and not is_resumed and self._codistiller.has_teachers

    def advance(self) -> None:
        """DDP is not involved, as all ranks copy the same weights."""
        training = self._training
        start_step = self._codistiller.start_from_teacher(last_step=training.spec.training.num_steps - 1)
        if start_step is not None:
            self.is_due = False
            training.start_anew(start_step)


class FinalMean(Phase):
    """After the last update, waits for the global model, or for the teachers' last weights. `afterwards` is called then."""

    def __init__(self, training: Training, afterwards: Callable[[], None]) -> None:
        super().__init__(training)
        self._afterwards = afterwards

    @property
    def is_possible(self) -> bool:
        """Whether a mean may change the model. A moving average is kept in place of the weights that would be averaged."""
        return self._training.spec.training.average_decay == 0 and self._codistiller.may_take_final_mean

    def advance(self) -> None:
        """Evaluate and save the model anew if the mean has changed it."""
        training, ending = self._training, self._codistiller.ending
        if not ending.is_running:
            ending.begin(
                training.ending.measure_held_out_loss,
                self._codistiller.num_steps,
                has_trainer=True,
                has_script=False,
            )
        self._codistiller.poll()
        if ending.is_running or (self._codistiller.stop_requested and not ending.has_changed):
            return
        self.is_due = False
        if ending.has_changed:
            if not self._codistiller.has_global_model:  # which its members' frames hold
                training.restarts.outdate()
            training.reporter.evaluation()
            training.save_results()
        self._afterwards()

    def conclude(self) -> None:
        """The task has saved its model: write the result, and publish a mean that was kept."""
        training, codistiller = self._training, self._codistiller
        if codistiller.may_take_final_mean and not (self.is_possible or codistiller.has_global_model):
            why = "with training.average_decay, it keeps its moving average"
            training.report(FinalMeanTried(training.num_steps, [], None, None, False, why, is_skipped=True))
        with awaiting_rank_zero(codistiller.context.ranks):
            training.write_kept_model()
        codistiller.ending.conclude(training.num_steps)
        codistiller.poll()
