"""A Lightning trainer in a run with a budget of tokens: the progress of the run drives its schedulers and ends its loop.

The trainer's `max_steps` and `max_epochs` then only give the schedule its shape.
"""

from __future__ import annotations

import math
import sys

from lightning.pytorch import Trainer
from lightning.pytorch.utilities.types import LRSchedulerConfig

from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.codistill.schedule import advance, check_scheduler
from p2pcodistill.errors import ConfigError
from p2pcodistill.lightning.ending import end_training

_UNLIMITED = -1
"""Lightning's value for `max_steps` and `max_epochs`."""


class LightningBudget:
    """Create it on every rank before the trainer resumes, since a checkpoint may lie beyond the trainer's limits."""

    def __init__(self, trainer: Trainer, codistiller: Codistiller) -> None:
        self._trainer, self._codistiller = trainer, codistiller
        self._max_steps: int = trainer.max_steps
        self._max_epochs: int = _UNLIMITED if trainer.max_epochs is None else trainer.max_epochs
        self._schedules: list[tuple[LRSchedulerConfig, int, int]] = []
        """Each scheduler, with the frequency that the module has given it, and the steps that it was made for."""
        self._limit(_UNLIMITED, _UNLIMITED)

    def take_schedulers(self) -> None:
        """When training begins: keep the trainer from stepping its schedulers. Raises ConfigError if one cannot follow."""
        self._limit(self._max_steps, self._max_epochs)
        configs = self._trainer.lr_scheduler_configs
        if configs and not self._trainer.lightning_module.automatic_optimization:
            raise ConfigError(
                "with manual optimization, the module steps its schedulers itself, but with a budget of tokens, the rates "
                "have to follow the run: return no scheduler, and set them from self.codistiller.progress in training_step"
            )
        for config in configs:
            check_scheduler(config.scheduler)
            self._schedules.append((config, config.frequency, self._length_of(config)))
            config.frequency = sys.maxsize

    def follow(self) -> None:
        """Before each update: set its learning rates, and keep the trainer's limits ahead of it; or end training."""
        trainer, progress = self._trainer, self._codistiller.progress
        self._limit(self._max_steps, self._max_epochs)  # the function of a `LambdaLR` may read them
        for config, _, num_steps in self._schedules:
            advance(config.scheduler, progress, num_steps)
        self._limit(
            _at_least(trainer.global_step + 1, self._max_steps),
            _at_least(trainer.current_epoch + 2, self._max_epochs),
        )
        if progress >= 1:
            end_training(trainer)

    def release(self) -> None:
        """Give the trainer its limits and its schedulers back."""
        self._limit(self._max_steps, self._max_epochs)
        for config, frequency, _ in self._schedules:
            config.frequency = frequency

    def _limit(self, max_steps: int, max_epochs: int) -> None:
        loop = self._trainer.fit_loop
        loop.epoch_loop.max_steps, loop.max_epochs = max_steps, max_epochs

    def _length_of(self, config: LRSchedulerConfig) -> int:
        """How often the trainer would have stepped this scheduler without a budget. Raises ConfigError if that is open."""
        trainer = self._trainer
        length = trainer.estimated_stepping_batches
        if config.interval == "epoch" and math.isfinite(trainer.num_training_batches):
            length /= math.ceil(trainer.num_training_batches / trainer.accumulate_grad_batches)
        elif config.interval == "epoch":
            length = self._max_epochs
        if not 0 < length < math.inf:
            limit = "max_epochs" if config.interval == "epoch" else "max_steps"
            raise ConfigError(
                f"a budget of tokens spreads the schedule of the learning rate over the run: give the trainer the {limit} "
                f"that {type(config.scheduler).__name__} was made for"
            )
        return math.ceil(float(length / config.frequency))


def _at_least(count: int, limit: int) -> int:
    return limit if limit == _UNLIMITED else max(count, limit)
