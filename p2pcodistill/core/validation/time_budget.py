"""Keeps the time that a site spends on validating candidates within a share of its training time."""

from __future__ import annotations

import contextlib
import math
from collections import defaultdict
from collections.abc import Callable, Iterator

from p2pcodistill.core.distributed.ranks import Ranks


class TimeBudget:
    """Each `purpose` has an account of its own, so that none starves another. The clock of rank 0 counts."""

    def __init__(self, clock: Callable[[], float], ranks: Ranks) -> None:
        self._clock, self._ranks = clock, ranks
        self._start: tuple[int, float] | None = None
        self._spent_s: dict[str, float] = defaultdict(float)
        self._last_s: dict[str, float] = defaultdict(float)
        self._next_steps: dict[tuple[str, float], int] = defaultdict(int)

    def note_update(self, step: int) -> None:
        """Training time counts from the end of the first update, which may have compiled the model."""
        if self._start is None:
            self._start = step, self._clock() - sum(self._spent_s.values())  # that is taken off again

    def next_step(self, step: int, purpose: str, share: float) -> int:
        """On every rank: the step from which `purpose` can spend as much as last time, and stay within its `share`."""
        if self._start is not None and step >= self._next_steps[purpose, share]:
            first_step, start_s = self._start
            trained_s = self._clock() - start_s - sum(self._spent_s.values())
            lacking_s = (self._spent_s[purpose] + self._last_s[purpose]) / share - trained_s
            wait_steps = math.ceil(lacking_s * (step - first_step) / max(trained_s, 1e-9))
            self._next_steps[purpose, share] = self._ranks.broadcast_object(step + wait_steps)
        return self._next_steps[purpose, share]

    @contextlib.contextmanager
    def spending(self, purpose: str) -> Iterator[None]:
        """Charge `purpose` for the time within this context."""
        start_s = self._clock()
        try:
            yield
        finally:
            self._last_s[purpose] = self._clock() - start_s
            self._spent_s[purpose] += self._last_s[purpose]
