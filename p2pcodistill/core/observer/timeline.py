"""Derives the update count and any rollbacks from the observer's weight samples, once they have reached the host. It uses
no tensor or device."""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple

from p2pcodistill.core.config.codistillation import MIN_INTERVAL_STEPS
from p2pcodistill.core.observer.counting import UpdateCount
from p2pcodistill.core.observer.history import WeightHistory, differ
from p2pcodistill.core.observer.lookahead import LookaheadDetector
from p2pcodistill.core.observer.sampling import SampleLayout, Values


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
    """The site, which has added other sites' work."""
    REPLACEMENT = auto()
    """The site, which has overwritten all weights, and so any rollback."""


class Observation(NamedTuple):
    """A weight sample after `num_steps` updates. If it ends an update, that one is included."""

    cause: WeightChangeCause
    num_steps: int
    layout: SampleLayout
    values_S: Values
    rounding: float
    gradient: tuple[slice, Values] | None = None


class DetectedRollback(NamedTuple):
    """The observation with this `number`, from 1, has shown the weights near where they were after `num_steps`."""

    number: int
    num_steps: int


class Timeline:
    """Processes the observations in order. Unless it `judges_writes`, it only counts updates."""

    def __init__(self, *, judges_writes: bool) -> None:
        self._judges_writes = judges_writes
        self._last: Observation | None = None
        self._history: WeightHistory | None = None
        self._lookahead = LookaheadDetector()
        self._num_added = 0
        self._changed_step = self._undone_step = self._received_step = 0
        self.count = UpdateCount()
        self.rollbacks: dict[str, DetectedRollback] = {}
        """By the name of each tensor that is rolled back."""
        self.has_lookahead = False
        self.has_own_optimizer = False
        """Whether the script has one that is not PyTorch's, and so may be Lookahead itself."""

    def add(self, seen: Observation) -> None:
        """Judge the change since the last observation."""
        last, self._last, cause = self._last, seen, seen.cause
        if cause is WeightChangeCause.REPLACEMENT:
            self.rollbacks = {}
        self._num_added += 1
        if last is None or last.layout is not seen.layout:
            self._begin(seen)
            return
        changed_S = differ(seen.values_S, last.values_S)
        is_of_site = cause in (WeightChangeCause.SITE, WeightChangeCause.REPLACEMENT)
        # Once the site has trained, even a write that changes nothing makes that training the other sites', too.
        if not (changed_S.any() or (is_of_site and self._changed_step)):
            return
        is_update = cause in (
            WeightChangeCause.OPTIMIZER,
            WeightChangeCause.HAND,
            WeightChangeCause.HAND_OR_LOAD,
        )
        self._received_step = seen.num_steps if is_of_site else self._received_step
        # Many updates may lead to the site's optimum again, and have not been undone for that.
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
        if self._history is not None:
            self._judge(self._history, seen, is_of_site=is_of_site)

    def _begin(self, seen: Observation) -> None:
        self.count.note_weights(seen.values_S, seen.num_steps)
        self._lookahead, is_judged = LookaheadDetector(), self._judges_writes and len(seen.values_S)
        self._history = WeightHistory(seen.layout, seen.values_S, seen.num_steps) if is_judged else None

    def _judge(self, history: WeightHistory, seen: Observation, *, is_of_site: bool) -> None:
        values_S, num_steps, rolled_back = seen.values_S, seen.num_steps, list[str]()
        is_write = seen.cause in (
            WeightChangeCause.WRITE,
            WeightChangeCause.LOAD,
            WeightChangeCause.HAND_OR_LOAD,
        )
        if not is_of_site and (seen.cause is not WeightChangeCause.OPTIMIZER or self.has_own_optimizer):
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
        elif not is_of_site:
            rolled_back = (
                history.rolled_back_in_update(values_S) if seen.cause is WeightChangeCause.HAND else []
            )
            history.note_update(values_S)
        if rolled_back:
            rollback = DetectedRollback(self._num_added, history.nearest(values_S).num_steps)
            self.rollbacks = dict.fromkeys(rolled_back, rollback) | self.rollbacks
        history.add(values_S, num_steps, is_of_site=is_of_site)

    @property
    def has_changed(self) -> bool:
        """Whether any update has changed a sampled number of a trained weight."""
        return self._changed_step > 0

    def has_changed_in(self, step: int) -> bool:
        """Whether the update of this step has."""
        return self._changed_step == step

    def is_undone_in(self, step: int) -> bool:
        """Whether this step has ended at weights from before it."""
        return self._undone_step == step

    def would_replace(self, seen: Observation) -> bool:
        """Whether this write, which is not added, does more than to prune or clamp."""
        history = self._history_for(seen)
        return history is not None and history.replaced(seen.values_S)

    def would_roll_back(self, seen: Observation) -> bool:
        """Whether this write, which is not added, is a rollback."""
        history, is_load = self._history_for(seen), seen.cause is WeightChangeCause.LOAD
        return history is not None and bool(
            history.rolled_back_by_write(seen.values_S, seen.num_steps, is_load=is_load)
        )

    def _history_for(self, seen: Observation) -> WeightHistory | None:
        return self._history if self._last is not None and self._last.layout is seen.layout else None
