"""Selects the neighbours with which a site averages at each exchange, and their mixing coefficients.

A time-varying topology (*schedule*) has one *table* for each exchange, with that exchange's neighbours and their edge
weights. An exchange whose table lists a neighbour is that neighbour's *turn*. The site cycles through the tables, and a
checkpoint is only averaged if its sender is in the table of the exchange that it belongs to. Sites number their exchanges
by the same plan, so sites that train at the same speed use the same table at the same time. While a slow link makes a
site skip planned exchanges, it still advances by only one table at each exchange that it makes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from p2pcodistill.core.teachers.run_clock import RunClock

MAX_MISSED_TURNS = 2
"""After missing this many turns, a neighbour is averaged once outside its turn: a slow one may never publish during
it."""
_IN_PACE_INTERVALS = 1.5
"""A checkpoint within this many exchange intervals of the site's progress is assigned to an exchange by its own progress.
Any other is assigned by the step at which it arrives."""


class _Exchange(NamedTuple):
    """An exchange at which the site published after `step` updates. `progress` is `RunClock.exchanged` at that time, and
    `number` is the exchange's index in the plan."""

    step: int
    progress: float
    number: int
    table_index: int


def mixing_coefficients(table: Mapping[str, float], share: float | str) -> dict[str, float]:
    """Return the mixing coefficient of each neighbour in a `table` of edge weights. The coefficients sum to `share`. With
    "auto", the site's own weights get the mean of the neighbours' coefficients."""
    total = len(table) / (len(table) + 1) if isinstance(share, str) else share
    total_weight = sum(table.values())
    return {name: total * weight / total_weight for name, weight in table.items()}


class MixingSchedule:
    """Follows the `schedule` of a site with this `averaging_share`. All ranks have to make the same calls."""

    def __init__(
        self, schedule: Sequence[Mapping[str, float]], averaging_share: float | str, clock: RunClock
    ) -> None:
        self._tables = [mixing_coefficients(table, averaging_share) for table in schedule]
        self._clock = clock
        self._exchanges: deque[_Exchange] = deque(maxlen=3)
        self._next_index = 0
        # For each neighbour, the tables of its latest turns since it was last considered for averaging.
        self._missed: dict[str, list[Mapping[str, float]]] = {}

    def note_exchange(self, step: int) -> None:
        """Call this when the site publishes, after `step` updates."""
        number, progress = self._clock.exchange_number(step), self._clock.exchanged
        if self._exchanges and step <= self._exchanges[-1].step:  # training has resumed from an earlier step
            self._exchanges.clear()
        last = self._exchanges[-1] if self._exchanges else None
        if last is not None and last.progress == progress:
            return  # this checkpoint is only a heartbeat, not a new exchange
        index = number if last is None else self._next_index
        self._next_index = (number if last is None or number == last.number + 1 else index) + 1
        self._exchanges.append(_Exchange(step, progress, number, index))
        if last is not None:
            for name in (table := self._table(last.table_index)):
                self._missed[name] = [*self._missed.get(name, [])[-MAX_MISSED_TURNS:], table]

    def coefficients(self, name: str, step: int, *, like_step: float) -> Mapping[str, float] | None:
        """Return the mixing coefficients that apply to a checkpoint of `name` after `step` updates, or None if it is not
        that neighbour's turn. `like_step` is the step at which this site has the same progress as the checkpoint."""
        interval = self._clock.interval_steps(step)
        time = like_step if abs(step - like_step) <= _IN_PACE_INTERVALS * interval else step
        if self._exchanges:
            indices = {each.step: each.table_index for each in self._exchanges}
            indices[round(self._exchanges[-1].step + interval)] = self._next_index
            table = self._table(indices[min(indices, key=lambda at: abs(at - time))])
        else:
            table = self._table(self._clock.exchange_number(round(time)))
        if name in table:
            return table
        missed = self._missed.get(name, [])  # the first entry may be a turn that it did not miss
        return missed[-1] if len(missed) > MAX_MISSED_TURNS else None

    def note_counted(self, name: str) -> None:
        """Record that a checkpoint of `name` was considered for averaging, whether or not it was accepted."""
        self._missed.pop(name, None)

    def _table(self, index: int) -> Mapping[str, float]:
        return self._tables[index % len(self._tables)]
