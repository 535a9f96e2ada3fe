"""The learning rates with which a `Trainer` resumes: the script's own, at the checkpoint's place in the schedule."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping
from typing import Any

from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from p2pcodistill.transformers.trials import replaced

_RATE_KEYS = ("lr", "initial_lr", "max_lr", "min_lr")
"""Where schedulers keep rates in the optimizer's groups, which a checkpoint overwrites."""


class Rates:
    """Create it with the trainer's scheduler, before the first update."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._peaks = _peaks_of(self._groups)

    @property
    def _groups(self) -> list[dict[str, Any]]:
        return [*self._trainer.optimizer.param_groups]

    def state_dict(self) -> dict[str, list[float]]:
        """What a checkpoint lacks of a scheduler that goes by a metric."""
        return {"peaks": self._peaks, "now": [float(group["lr"]) for group in self._groups]}

    def resume(self, load: Callable[[], None], saved: Mapping[str, list[float]], *, is_asked: bool) -> bool:
        """Call the trainer's `load` of optimizer and scheduler, and return whether the checkpoint has these. `saved` is its
        `state_dict`, if any. If the script has asked for the checkpoint, that has the say on the rates."""
        outer = self._trainer.lr_scheduler
        scheduler = getattr(outer, "scheduler", outer)
        fresh = [{key: group[key] for key in _RATE_KEYS if key in group} for group in self._groups]
        states: list[dict[str, Any]] = []
        with replaced(outer, load_state_dict=states.append):
            load()
        if not isinstance(scheduler, LRScheduler) or isinstance(scheduler, ReduceLROnPlateau):
            if states:
                outer.load_state_dict(*states)
            if not (states and is_asked):
                self._scale(scheduler, saved)
        elif states and (is_asked or _peaks_of(self._groups) == self._peaks):
            outer.load_state_dict(*states)
        else:  # schedulers keep their rates in too many ways to correct them, so the script's own catches up
            for group, rates in zip(self._groups, fresh, strict=True):
                group.update(rates)
            position = next(iter(states), {}).get("last_epoch", self._trainer.state.global_step)
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", r".*lr_scheduler\.step\(\)", UserWarning)
                for _ in range(position):
                    scheduler.step()
        return bool(states)

    def _scale(self, scheduler: Any, saved: Mapping[str, list[float]]) -> None:
        """Let each rate keep the share of its peak to which the metric has led."""
        for index, (group, peak) in enumerate(zip(self._groups, self._peaks, strict=True)):
            if len(saved.get("peaks", ())) == len(self._peaks) and saved["peaks"][index]:
                group["lr"] = saved["now"][index] * (peak / saved["peaks"][index])
            elif isinstance(scheduler, ReduceLROnPlateau):  # which never raises a rate
                group["lr"] = min(group["lr"], peak)
        scheduler._last_lr = [group["lr"] for group in self._groups]
        if hasattr(scheduler, "_init_lrs"):  # to which GreedyLR returns
            scheduler._init_lrs = [*self._peaks]


def _peaks_of(groups: list[dict[str, Any]]) -> list[float]:
    return [float(group.get("initial_lr", group["lr"])) for group in groups]
