"""What follows from the observer's samples, once they have reached the host. No tensor or device is involved here."""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple

from p2pcodistill.core.observer.counting import UpdateCount
from p2pcodistill.core.observer.history import WeightHistory, differ
from p2pcodistill.core.observer.lookahead import LookaheadDetector
from p2pcodistill.core.observer.sampling import SampleLayout, Values


class Cause(Enum):
    """What has changed the weights since the sample before."""

    OPTIMIZER = auto()
    """An optimizer's step."""
    HAND = auto()
    """Whatever the script does between its backward pass and `step`, if no optimizer makes a step."""
    WRITE = auto()
    """The script, between two updates."""
    LOAD = auto()
    """The same, with `load_state_dict`."""
    SITE = auto()
    """The site, which has added other sites' work."""
    REPLACEMENT = auto()
    """The site, which has overwritten what the script may have rolled back."""


class Observation(NamedTuple):
    """A sample after `num_steps` updates, the present one included if it is an update's."""

    cause: Cause
    num_steps: int
    layout: SampleLayout
    values_S: Values
    rounding: float
    gradient: tuple[slice, Values] | None = None


class Timeline:
    """Takes the observations in their order. Unless it `judges_writes`, it only counts updates."""

    def __init__(self, *, judges_writes: bool) -> None:
        self._judges_writes = judges_writes
        self._last: Observation | None = None
        self._history: WeightHistory | None = None
        self._lookahead = LookaheadDetector()
        self._start_S: Values | None = None
        self._changed_step = self._undone_step = 0
        self.count = UpdateCount()
        self.rollbacks: dict[str, int] = {}
        """For each tensor that is rolled back: after how many steps that happened."""
        self.has_lookahead = False
        self.has_own_optimizer = False
        """Whether the script has one that is not PyTorch's, and so may be Lookahead itself."""

    def add(self, seen: Observation) -> None:
        """Judge the change since the last observation."""
        last, self._last, cause = self._last, seen, seen.cause
        if cause is Cause.REPLACEMENT:
            self.rollbacks = {}
        if not self._changed_step and cause in (Cause.SITE, Cause.REPLACEMENT):
            self._start_S = seen.values_S
        if last is None or last.layout is not seen.layout:
            self._begin(seen)
            return
        changed_S = differ(seen.values_S, last.values_S)
        is_of_site = cause in (Cause.SITE, Cause.REPLACEMENT)
        # Once the site has trained, even a write that changes nothing makes that training the other sites', too.
        if not (changed_S.any() or (is_of_site and self._changed_step)):
            return
        is_known = self.count.note_weights(seen.values_S, seen.num_steps) if changed_S.any() else False
        if cause in (Cause.OPTIMIZER, Cause.HAND):
            self._undone_step = seen.num_steps * is_known
            if (changed_S & seen.layout.is_trained_S).any():
                self._changed_step = seen.num_steps
        if self._history is not None:
            self._judge(self._history, seen, is_of_site=is_of_site)

    def _begin(self, seen: Observation) -> None:
        self._start_S, self._lookahead = seen.values_S, LookaheadDetector()
        self.count.note_weights(seen.values_S, seen.num_steps)
        if self._judges_writes and len(seen.values_S):
            self._history = WeightHistory(seen.layout, seen.values_S)
            self._lookahead.add(seen.values_S, seen.num_steps)
        else:
            self._history = None

    def _judge(self, history: WeightHistory, seen: Observation, *, is_of_site: bool) -> None:
        values_S, num_steps, rolled_back = seen.values_S, seen.num_steps, []
        if not is_of_site and (seen.cause is not Cause.OPTIMIZER or self.has_own_optimizer):
            self.has_lookahead |= self._lookahead.is_slow_step(
                values_S, num_steps, seen.rounding, seen.gradient
            )
        if seen.cause is Cause.HAND:
            rolled_back = history.rolled_back_in_update(values_S)
        elif seen.cause in (Cause.WRITE, Cause.LOAD):
            rolled_back = history.rolled_back_by_write(values_S, num_steps, is_load=seen.cause is Cause.LOAD)
            history.note_write(values_S, num_steps)
        self.rollbacks = dict.fromkeys(rolled_back, num_steps) | self.rollbacks
        history.add(values_S, is_of_site=is_of_site)
        self._lookahead.add(values_S, num_steps)

    def has_changed_in(self, step: int) -> bool:
        """Whether the update of this step has changed a sampled number of a trained weight."""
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
        history, is_load = self._history_for(seen), seen.cause is Cause.LOAD
        return history is not None and bool(
            history.rolled_back_by_write(seen.values_S, seen.num_steps, is_load=is_load)
        )

    def is_back_at_start(self, seen: Observation) -> bool:
        """Whether updates have changed the weights, and these are the ones from before the first update."""
        if self._history_for(seen) is None or self._start_S is None or not self._changed_step:
            return False
        return not differ(seen.values_S, self._start_S).any()

    def _history_for(self, seen: Observation) -> WeightHistory | None:
        return self._history if self._last is not None and self._last.layout is seen.layout else None
