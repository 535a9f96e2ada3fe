"""The events by which the reference loop tells of its start, its progress and its evaluations."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.codistill.training_log import tokens_per_s
from p2pcodistill.core.telemetry.training_events import (
    Evaluated,
    StepMeasured,
    TaskDescribed,
    TrainingStarted,
)
from p2pcodistill.training.trainer.learner import Learner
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
        """Leave the time and the steps that have passed so far out of the next report of progress."""
        self._since_s = self._state.clock()
        self._since_exchange_s = self._codistiller.exchange_s
        self._since_num_tokens = self._codistiller.num_tokens
        self._losses: list[Tensor] = []
        self._distillation_losses: list[Tensor] = []

    def count_step(self, loss: Tensor, distillation_losses: Sequence[Tensor] = ()) -> None:
        """Its `loss`, and the `distillation_losses` of its batches, stay on the device until `progress` is called."""
        if self._state.rank != 0:  # only rank 0 reports, which empties the lists
            return
        self._losses.append(loss)
        if distillation_losses:
            self._distillation_losses.append(_mean(distillation_losses))

    def progress(self, rate: float) -> None:
        """Report the means over the steps since the last call, and the learning `rate` of the last update."""
        if self._state.rank != 0:
            return
        codistiller, loss = self._codistiller, float(_mean(self._losses))
        duration_s = self._state.clock() - self._since_s
        num_tokens = codistiller.num_tokens if codistiller.counts_tokens else None
        event = StepMeasured(
            self._state.step,
            loss,
            float(_mean(self._distillation_losses)) if self._distillation_losses else None,
            rate,
            len(self._losses) / duration_s if duration_s else 0.0,  # in virtual time, right after a restart
            codistiller.exchange_s - self._since_exchange_s,
            duration_s,
            tokens_per_s(self._since_num_tokens, num_tokens, duration_s),
        )
        self.restart_meter()
        codistiller.report(event)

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


def _mean(losses: Sequence[Tensor]) -> Tensor:
    return torch.stack([*losses]).mean()
