"""What the updates of one rank's training change, besides the model and its task."""

from __future__ import annotations

from collections.abc import Callable

from torch import nn

from p2pcodistill.core.codistill.ema import MovingAverage
from p2pcodistill.core.models.forward import State
from p2pcodistill.training.trainer.label_smoothing import LabelSmoothing
from p2pcodistill.training.trainer.learner import Learner
from p2pcodistill.training.trainer.optimizer import make_optimizer


class TrainingState:
    """Of the training of a `learner` at this `rank`, as it is before the first update. `clock` is in seconds."""

    def __init__(self, learner: Learner, rank: int, clock: Callable[[], float]) -> None:
        self._config, self._model = learner.spec.training, learner.model
        self.rank, self.clock = rank, clock
        self.optimizer = make_optimizer(self._config, learner.model)
        self.smoothing = LabelSmoothing(self._config)
        self.carried: State = None
        """What a recurrent model carries from batch to batch."""
        self.earlier_s = 0.0
        self.start_at(0)

    def start_at(self, step: int) -> None:
        """Training begins now, with the weights that the model has, and counts on from `step`."""
        decay = self._config.average_decay
        self.average = MovingAverage(self._model, decay) if decay > 0 and self.rank == 0 else None
        self.step, self.started_s = step, self.clock()

    def note_replacement(self) -> None:
        """The model has been given other weights, which are no step of this training: its average begins anew."""
        if self.average is not None:
            self.average.restart()

    @property
    def kept_model(self) -> nn.Module:
        """The model that is evaluated and kept after the run: the trained one, or its average if there is one."""
        return self._model if self.average is None else self.average.model()

    @property
    def duration_s(self) -> float:
        """With that of earlier launches."""
        return self.earlier_s + self.clock() - self.started_s
