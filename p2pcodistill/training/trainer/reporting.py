"""The events by which the reference loop tells of its start, its progress and its evaluations."""

from __future__ import annotations

from p2pcodistill.core.telemetry.training_events import Evaluated, TaskDescribed, TrainingStarted
from p2pcodistill.federated.codistiller import Codistiller
from p2pcodistill.training.trainer.learner import Learner
from p2pcodistill.training.trainer.meter import Meter
from p2pcodistill.training.trainer.state import TrainingState


class Reporter:
    """For the training of a `learner`, whose steps have the batches of `num_workers`."""

    def __init__(
        self, learner: Learner, state: TrainingState, codistiller: Codistiller, num_workers: int
    ) -> None:
        self._learner, self._state, self._codistiller = learner, state, codistiller
        self._num_workers = num_workers
        self.restart_meter()

    def restart_meter(self) -> None:
        """Leave the time that has passed so far out of the next report of speed."""
        self.meter = Meter(self._state.clock, self._codistiller.exchange_s, self._codistiller.num_tokens)

    def progress(self, rate: float) -> None:
        """Report what the `meter` has measured, and the learning `rate` of the last update."""
        codistiller = self._codistiller
        if self._state.rank == 0:
            num_tokens = codistiller.num_tokens if codistiller.counts_tokens else None
            codistiller.report(self.meter.measure(self._state.step, rate, codistiller.exchange_s, num_tokens))

    def start(self) -> None:
        """Describe the task and the training."""
        learner, config = self._learner, self._learner.spec.training
        if learner.offers.description_lines:
            self._codistiller.report(TaskDescribed(list(learner.offers.description_lines)))
        num_parameters = sum(parameter.numel() for parameter in learner.model.parameters())
        precision = str(learner.dtype).removeprefix("torch.")
        self._codistiller.report(
            TrainingStarted(
                self._state.step,
                0 if config.num_passes or learner.has_budget else config.num_steps,
                num_parameters,
                self._num_workers,
                learner.device.type,
                precision,
                num_frozen=sum(own.numel() for own in learner.model.parameters() if not own.requires_grad),
            )
        )

    def evaluation(self) -> None:
        """Evaluate on rank 0, while the other ranks go on to the next all-reduce."""
        learner, state = self._learner, self._state
        if state.rank != 0:
            return
        start_s = state.clock()
        evaluation = learner.evaluate(state.kept_model)
        if (exchanging := self._codistiller.exchanging) is not None and exchanging.result is None:
            exchanging.interims.measure_checkpoint(lambda: learner.evaluate(learner.model).loss)
        else:
            self._codistiller.note_held_out_loss(evaluation.loss)
        metrics = evaluation.metrics
        if state.average is not None:
            metrics = metrics | {"unaveraged_loss": learner.evaluate(learner.model).loss}
        if learner.spec.codistillation.measures_diversity and (teachers := self._codistiller.teacher_models):
            own = learner.predict(learner.model)
            distances = [own.distance_to(learner.predict(teacher)) for teacher in teachers.values()]
            metrics = metrics | {"teacher_distance": sum(distances) / len(distances)}
        duration_s = state.clock() - start_s
        self._codistiller.report(
            Evaluated(state.step, evaluation.loss, duration_s, metrics, learner.offers.num_held_out)
        )
