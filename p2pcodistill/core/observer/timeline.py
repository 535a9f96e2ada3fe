"""Derives the update count and any rollbacks from the observer's weight samples, once they have reached the host. It uses
no tensor or device."""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple

import numpy as np

from p2pcodistill.core.config.codistillation import MIN_INTERVAL_STEPS
from p2pcodistill.core.observer.counting import UpdateCount
from p2pcodistill.core.observer.history import PastSample, WeightHistory, differ
from p2pcodistill.core.observer.lookahead import LookaheadDetector, is_between
from p2pcodistill.core.observer.sampling import SampleLayout, Values

_ROUNDING_ULPS = 4
"""A change of up to this many units in the last place is a rounding error."""


class WeightChangeCause(Enum):
    """What has changed the weights since the previous sample."""

    OPTIMIZER = auto()
    """An optimizer's step."""
    HAND = auto()
    """Whatever the script does between its backward pass and `step`, if no optimizer makes a step."""
    HAND_OR_LOAD = auto()
    """The same with a `load_state_dict` in it, which is either the update or a write."""
    WRITE = auto()
    """The script, between two updates."""
    LOAD = auto()
    """The same, with `load_state_dict`."""
    SITE = auto()
    """The library, which has merged other sites' updates into the weights."""
    REPLACEMENT = auto()
    """The library, which has overwritten all weights, including any that were rolled back."""


class Observation(NamedTuple):
    """A weight sample after `num_steps` updates. If it ends an update, that one is included."""

    cause: WeightChangeCause
    num_steps: int
    layout: SampleLayout
    values_S: Values
    rounding: float
    gradient: tuple[slice, Values] | None = None


class DetectedRollback(NamedTuple):
    """The observation with this `number`, from 1, found the weights near their values after `num_steps`."""

    number: int
    num_steps: int


class Timeline:
    """Processes the observations in order. Unless it `detects_rollbacks`, it only counts updates."""

    def __init__(self, *, detects_rollbacks: bool) -> None:
        self._detects_rollbacks = detects_rollbacks
        self._last: Observation | None = None
        self._history: WeightHistory | None = None
        self._lookahead = LookaheadDetector()
        self._num_added = 0
        self._changed_step = self._undone_step = self._received_step = self._resembling_step = 0
        self._step_start: PastSample | None = None  # the weights before the last step's first optimizer step
        self._started_step = 0
        self.count = UpdateCount()
        self.rollbacks: dict[str, DetectedRollback] = {}
        """By the name of each tensor that is rolled back."""
        self.has_lookahead = False
        self.has_custom_optimizer = False
        """Whether the script uses an optimizer from outside `torch.optim`, which may implement Lookahead."""

    def add(self, seen: Observation) -> None:
        """Classify the change since the last observation."""
        last, self._last, cause = self._last, seen, seen.cause
        if cause is WeightChangeCause.REPLACEMENT:
            self.rollbacks = {}
        self._num_added += 1
        if last is None or last.layout is not seen.layout:
            self._begin(seen)
            return
        changed_S = differ(seen.values_S, last.values_S)
        by_library = cause in (WeightChangeCause.SITE, WeightChangeCause.REPLACEMENT)
        # After local training, even a merge that changes no value shows that other sites now share that training.
        if not (changed_S.any() or (by_library and self._changed_step)):
            return
        is_update = cause in (
            WeightChangeCause.OPTIMIZER,
            WeightChangeCause.HAND,
            WeightChangeCause.HAND_OR_LOAD,
        )
        self._received_step = seen.num_steps if by_library else self._received_step
        # Many updates may converge to the same local optimum as before. That does not mean that they were undone.
        is_long = is_update and self.count.after(self._received_step) >= MIN_INTERVAL_STEPS
        is_known = bool(changed_S.any()) and self.count.note_weights(
            seen.values_S,
            seen.num_steps,
            first_step=self._received_step + bool(self._received_step) if is_long else 0,
        )
        if is_update:
            self._undone_step = seen.num_steps * is_known
            if (changed_S & seen.layout.is_trained_S).any():
                self._changed_step = seen.num_steps
        elif cause is WeightChangeCause.WRITE and not is_known and _resembles_update(seen, last.values_S):
            self._resembling_step = seen.num_steps
        if self._history is not None:
            self._classify(self._history, seen, by_library=by_library)

    def _begin(self, seen: Observation) -> None:
        self.count.note_weights(seen.values_S, seen.num_steps)
        self._step_start = None
        self._lookahead, has_history = LookaheadDetector(), self._detects_rollbacks and len(seen.values_S)
        self._history = WeightHistory(seen.layout, seen.values_S, seen.num_steps) if has_history else None

    def _classify(self, history: WeightHistory, seen: Observation, *, by_library: bool) -> None:
        values_S, num_steps, rolled_back = seen.values_S, seen.num_steps, list[str]()
        is_write = seen.cause in (
            WeightChangeCause.WRITE,
            WeightChangeCause.LOAD,
            WeightChangeCause.HAND_OR_LOAD,
        )
        if seen.cause is WeightChangeCause.OPTIMIZER and num_steps != self._started_step:
            self._step_start, self._started_step = history.samples[-1], num_steps
        # Reptile moves back towards the start of its inner steps. Unless the library has written since, that undoes nothing.
        start = self._step_start
        is_within_step = (
            is_write
            and start is not None
            and num_steps <= self._started_step
            and not history.is_old(start)
            and is_between(values_S, history.samples[-1].values_S, start.values_S, seen.rounding)
        )
        if is_within_step:
            history.note_write(values_S, num_steps, is_rollback=False)
            history.add(values_S, num_steps)
            return
        if not by_library and (seen.cause is not WeightChangeCause.OPTIMIZER or self.has_custom_optimizer):
            self.has_lookahead |= self._lookahead.is_early_slow_step(
                history.samples,
                values_S,
                num_steps,
                seen.rounding,
                has_update=seen.cause not in (WeightChangeCause.WRITE, WeightChangeCause.LOAD),
                gradient=seen.gradient,
            )
        if is_write:
            rolled_back = history.rolled_back_by_write(
                values_S, num_steps, is_load=seen.cause is WeightChangeCause.LOAD
            )
            if written := history.newly_written(values_S, num_steps):
                goal, is_lookahead = self._lookahead.interpolation(history.samples, values_S, seen.rounding)
                self.has_lookahead |= is_lookahead
                rolled_back += written if goal is not None and history.is_old(goal) else []
            history.note_write(values_S, num_steps, is_rollback=bool(rolled_back))
        elif not by_library:
            rolled_back = (
                history.rolled_back_in_update(values_S) if seen.cause is WeightChangeCause.HAND else []
            )
            history.note_update(values_S)
        if rolled_back:
            rollback = DetectedRollback(self._num_added, history.nearest(values_S).num_steps)
            self.rollbacks = dict.fromkeys(rolled_back, rollback) | self.rollbacks
        history.add(values_S, num_steps, by_library=by_library)

    @property
    def has_changed(self) -> bool:
        """Whether any update has changed a sampled value of a trained weight."""
        return self._changed_step > 0

    def has_changed_in(self, step: int) -> bool:
        """Whether the update of this step has done so."""
        return self._changed_step == step

    def resembles_update_in(self, step: int) -> bool:
        """Whether a write in this step has changed the weights as an update would. The replay of a CUDA graph calls no
        hooks, so it can only be recognised in this way."""
        return self._resembling_step == step

    def is_undone_in(self, step: int) -> bool:
        """Whether this step has ended with weights that the model had before it."""
        return self._undone_step == step

    @np.errstate(all="ignore")
    def would_replace(self, seen: Observation, *, allows_rounding: bool) -> bool:
        """Without adding this write: whether it does more than to prune or clamp, and perhaps to round."""
        if (history := self._history_for(seen)) is None:
            return False
        values_S, last_S, layout = seen.values_S, history.samples[-1].values_S, seen.layout
        if allows_rounding:
            scales_S = abs(last_S) + np.repeat(
                layout.sums(abs(last_S), np.float32) / layout.sizes_T, layout.sizes_T
            )
            is_rounded_S = abs(values_S - last_S) <= _ROUNDING_ULPS * seen.rounding * scales_S
            values_S = np.where(is_rounded_S, last_S, values_S)
        return history.replaced(values_S)

    def would_roll_back(self, seen: Observation) -> bool:
        """Without adding this write: whether it is a rollback."""
        history, is_load = self._history_for(seen), seen.cause is WeightChangeCause.LOAD
        return history is not None and bool(
            history.rolled_back_by_write(seen.values_S, seen.num_steps, is_load=is_load)
        )

    def _history_for(self, seen: Observation) -> WeightHistory | None:
        return self._history if self._last is not None and self._last.layout is seen.layout else None


@np.errstate(all="ignore")
def _resembles_update(seen: Observation, last_S: Values) -> bool:
    """Whether most trained tensors have changed, and one of them has both growing and shrinking values. Weight decay,
    renormalising, clamping and pruning do not have that effect."""
    layout, margin_S = seen.layout, _ROUNDING_ULPS * np.finfo(np.float32).eps * abs(last_S)
    growth_S = (abs(seen.values_S) - abs(last_S)) * layout.is_trained_S
    grows_T, shrinks_T, is_trained_T = (
        layout.sums(each, np.intp) > 0
        for each in (growth_S > margin_S, growth_S < -margin_S, layout.is_trained_S)
    )
    return bool((grows_T & shrinks_T).any() and 2 * (grows_T | shrinks_T).sum() > is_trained_T.sum())
