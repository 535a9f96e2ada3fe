"""Learning rates that follow the progress of a run, which may jump, and may pass faster or slower than a site's steps."""

from __future__ import annotations

import math
import numbers
import warnings
from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from p2pcodistill.core.strategies.optimizers import Optimizers
from p2pcodistill.errors import ConfigError

Schedule: TypeAlias = Callable[[float], float] | LRScheduler | Sequence[LRScheduler]
"""A function from the progress to a factor of the learning rates, or schedulers of PyTorch."""


def follower_of(
    schedule: Schedule | None, optimizers: Optimizers | None, schedule_steps: int
) -> Callable[[float], None]:
    """A function that sets the learning rates for a progress. `schedule_steps` is the length that schedulers were made
    for. Raises ConfigError for a schedule that cannot follow."""
    if schedule is None:
        return lambda _progress: None
    if callable(schedule):
        if optimizers is None:
            raise ConfigError(
                "a function as the schedule needs the optimizer: pass optimizer= to p2pcodistill.join"
            )
        return lambda progress: _scale_rates(optimizers, schedule(progress))
    schedulers = schedule if isinstance(schedule, Sequence) else [schedule]
    for scheduler in schedulers:
        check_scheduler(scheduler)
    if schedule_steps < 1:
        raise ConfigError(
            "a scheduler follows the progress over the steps that it was made for: pass these as schedule_steps="
        )

    def follow(progress: float) -> None:
        for scheduler in schedulers:
            advance(scheduler, progress, schedule_steps)

    return follow


def check_scheduler(scheduler: Any) -> None:
    """Raise ConfigError unless the rates of `scheduler` follow from its steps."""
    if isinstance(scheduler, ReduceLROnPlateau) or not isinstance(_innermost(scheduler), LRScheduler):
        raise ConfigError(
            f"the learning rate has to follow the progress of the run, which {type(scheduler).__name__} cannot: use a "
            "scheduler of PyTorch that goes by steps"
        )


def advance(scheduler: Any, progress: float, schedule_steps: int) -> None:
    """Step `scheduler` until it is at this share of its `schedule_steps`. Many schedulers cannot jump."""
    scheduler = _innermost(scheduler)
    position = min(schedule_steps - 1, math.floor(progress * schedule_steps + 1e-6))
    counting = getattr(scheduler, "_schedulers", [scheduler])[0]  # a ChainedScheduler has no count of its own
    num_missing = position - getattr(scheduler, "last_epoch", counting.last_epoch)
    if num_missing > 0:
        with warnings.catch_warnings():  # a site that joins late has made no update yet
            warnings.filterwarnings("ignore", r".*lr_scheduler\.step\(\)", UserWarning)
            for _ in range(num_missing):
                scheduler.step()


def _innermost(scheduler: Any) -> Any:
    """The wrapper of accelerate would step once for each rank, or not at all."""
    return getattr(scheduler, "scheduler", scheduler)


def _scale_rates(optimizers: Optimizers, factor: object) -> None:
    if isinstance(factor, Tensor) and factor.numel() == 1:
        factor = factor.item()
    if not isinstance(factor, numbers.Real) or not 0 <= float(factor) < math.inf:
        raise ConfigError(
            f"the schedule has to return a factor of the learning rate of at least 0, not {factor!r}"
        )
    for group in optimizers.param_groups:
        if "initial_lr" not in group:  # PyTorch's key, which the optimizer's `state_dict` keeps for a restart
            group["initial_lr"] = float(group["lr"])
        rate = group["initial_lr"] * float(factor)
        if isinstance(group["lr"], Tensor):
            group["lr"].fill_(rate)
        else:
            group["lr"] = rate
