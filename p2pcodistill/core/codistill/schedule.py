"""Learning-rate schedules that follow the progress of the whole run. That progress may jump, and may advance faster or
slower than the site's own steps."""

from __future__ import annotations

import math
import numbers
import warnings
import weakref
from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau, SequentialLR

from p2pcodistill.core.strategies.optimizers import Optimizers
from p2pcodistill.errors import ConfigError

Schedule: TypeAlias = Callable[[float], float] | LRScheduler | Sequence[LRScheduler]
"""A function from the progress to a factor of the learning rates, or schedulers of PyTorch."""
_advanced: weakref.WeakSet[LRScheduler] = weakref.WeakSet()


def follower_of(
    schedule: Schedule | None, optimizers: Optimizers | None, schedule_steps: int
) -> Callable[[float], None]:
    """Return a function that sets the learning rates for a given progress. `schedule_steps` is the number of steps that the
    schedulers were built for. Raises ConfigError for a schedule that cannot be driven by the progress."""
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


class PeakRates:
    """The learning rates that these optimizers had before a state was loaded into them. Create it at `join`.

    Loading overwrites them with decayed ones. The key `initial_lr` would give the peak, but a run that sets its rates by
    hand has none, and `torch.distributed.checkpoint` does not load it into a new optimizer. A rate that the script sets
    after loading is meant as the peak. Before `join`, the two cannot be distinguished.
    """

    def __init__(self, optimizers: Optimizers | None) -> None:
        unwrapped = (getattr(each, "optimizer", each) for each in (optimizers.each if optimizers else ()))
        self._optimizers = [each for each in unwrapped if hasattr(each, "_optimizer_state_dict_pre_hooks")]
        self._loaded_early = [*filter(_is_loaded, self._optimizers)]
        self._before: dict[Optimizer, list[float]] = {}
        self._loaded: dict[Optimizer, list[tuple[object, float]]] = {}
        for optimizer in self._optimizers:
            optimizer.register_load_state_dict_pre_hook(self._before_load)
            optimizer.register_load_state_dict_post_hook(self._after_load)

    def _before_load(self, optimizer: Optimizer, _state: object) -> None:
        self._before[optimizer] = self._peaks(optimizer)

    def _after_load(self, optimizer: Optimizer) -> None:
        self._loaded[optimizer] = [(group.get("lr"), _rate_of(group)) for group in optimizer.param_groups]

    def _peaks(self, optimizer: Optimizer) -> list[float]:
        peaks = [*map(_rate_of, optimizer.param_groups)]
        for index, (loaded, rate) in enumerate(self._loaded.get(optimizer, ())):
            if optimizer.param_groups[index].get("lr") is loaded and peaks[index] == rate:
                peaks[index] = self._before[optimizer][index] or rate
        return peaks

    def recover(self) -> str | None:
        """Set `initial_lr` in each parameter group that lacks it. Returns a warning if loading has made that choice
        ambiguous."""
        messages = []
        for optimizer in self._optimizers:
            for group, peak in zip(optimizer.param_groups, self._peaks(optimizer), strict=True):
                if "initial_lr" in group:
                    continue
                group["initial_lr"] = peak
                if peak != (rate := _rate_of(group)):
                    messages.append(
                        f"the learning rate of {peak:g} that it had before, and not the loaded {rate:g}"
                    )
                elif optimizer in self._loaded_early and rate != _rate_of(optimizer.defaults):
                    messages.append(f"its present learning rate of {rate:g}, which may have decayed")
        advice = 'To choose the peak yourself, set "initial_lr" in each of its param_groups'
        return (
            f"the optimizer has been loaded, and the schedule scales {messages[0]}. {advice}"
            if messages
            else None
        )


def _rate_of(group: dict[str, Any]) -> float:
    return float(group.get("lr") or 0.0)


def _is_loaded(optimizer: Optimizer) -> bool:
    """Whether the optimizer has stepped or has loaded a state. Plain SGD keeps no state, but `state_dict` moves the key
    `params` to the end of a group."""
    return bool(optimizer.state) or any([*group][-1] == "params" for group in optimizer.param_groups)


def check_scheduler(scheduler: Any) -> None:
    """Raise ConfigError unless the learning rates of `scheduler` only depend on its step count."""
    if isinstance(scheduler, ReduceLROnPlateau) or not isinstance(_innermost(scheduler), LRScheduler):
        raise ConfigError(
            f"the learning rate has to follow the progress of the run, which {type(scheduler).__name__} cannot: use a "
            "scheduler of PyTorch that goes by steps"
        )


def advance(scheduler: Any, progress: float, schedule_steps: int) -> None:
    """Step `scheduler` until it is at the fraction `progress` of its `schedule_steps`. It takes single steps, because many
    schedulers compute each rate from the previous one."""
    scheduler = _innermost(scheduler)
    position = min(schedule_steps - 1, math.floor(progress * schedule_steps + 1e-6))
    counting = getattr(scheduler, "_schedulers", [scheduler])[0]  # a ChainedScheduler has no count of its own
    num_missing = position - getattr(scheduler, "last_epoch", counting.last_epoch)
    if num_missing < 0 and scheduler not in _advanced:  # it was loaded from before a rollback
        for group in scheduler.optimizer.param_groups:
            _set_rate(group, group["initial_lr"])
        _rewind(scheduler, is_active=True)
        num_missing = position
    _advanced.add(scheduler)
    if num_missing > 0:
        with warnings.catch_warnings():  # a site that joins late has made no update yet
            warnings.filterwarnings("ignore", r".*lr_scheduler\.step\(\)", UserWarning)
            for _ in range(num_missing):
                scheduler.step()


def _rewind(scheduler: Any, *, is_active: bool) -> None:
    """Reset `scheduler` to its state after construction. Of the schedulers in a SequentialLR, only the first `is_active`."""
    is_sequential = isinstance(scheduler, SequentialLR)
    for index, inner in enumerate(getattr(scheduler, "_schedulers", ())):
        _rewind(inner, is_active=is_active and not (is_sequential and index))
    if is_sequential:
        scheduler.last_epoch = 0
    elif not hasattr(scheduler, "_schedulers"):
        scheduler.last_epoch = -1
        if is_active:
            scheduler._initial_step()


def _innermost(scheduler: Any) -> Any:
    """Unwrap the scheduler from accelerate's wrapper, which would step it once for each rank, or not at all."""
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
        _set_rate(group, group["initial_lr"] * float(factor))


def _set_rate(group: dict[str, Any], rate: float) -> None:
    if isinstance(group["lr"], Tensor):
        group["lr"].fill_(rate)
    else:
        group["lr"] = rate
