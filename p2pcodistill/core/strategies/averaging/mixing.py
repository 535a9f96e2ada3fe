"""Selects the neighbours with which a site averages at each exchange, and their mixing coefficients.

A time-varying topology (*schedule*) has one *table* for each exchange, with that exchange's neighbours and their edge
weights. The site cycles through the tables, and a checkpoint only counts if its sender is in the table of the exchange
that it belongs to. Sites number their exchanges by the same plan, so those that keep pace use the same table at the same
time. While a slow link makes a site skip planned exchanges, it still advances by only one table at each exchange that it
makes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from p2pcodistill.core.teachers.run_clock import RunClock

MAX_MISSED_TURNS = 2
"""A neighbour that has missed so many turns counts out of turn, once: a slow one may never publish during its turn."""
_IN_PACE_INTERVALS = 1.5
"""A checkpoint that is further from the site's progress belongs to the exchange at which it arrives."""


class _Exchange(NamedTuple):
    """The site published after `step` updates. See `RunClock` for `progress` (its `exchanged`) and the planned `number`."""

    step: int
    progress: float
    number: int
    table_index: int


def mixing_coefficients(table: Mapping[str, float], share: float | str) -> dict[str, float]:
    """The coefficient of each neighbour in one `table` of weights. With "auto", the site counts as much as their mean."""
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
        self._missed: dict[str, list[Mapping[str, float]]] = {}  # each one's tables since it last counted

    def note_exchange(self, step: int) -> None:
        """Call this when the site publishes, after `step` updates."""
        number, progress = self._clock.exchange_number(step), self._clock.exchanged
        if self._exchanges and step <= self._exchanges[-1].step:  # training has resumed further back
            self._exchanges.clear()
        last = self._exchanges[-1] if self._exchanges else None
        if last is not None and last.progress == progress:
            return  # it is only a sign of life
        index = number if last is None else self._next_index
        self._next_index = (number if last is None or number == last.number + 1 else index) + 1
        self._exchanges.append(_Exchange(step, progress, number, index))
        if last is not None:
            for name in (table := self._table(last.table_index)):
                self._missed[name] = [*self._missed.get(name, [])[-MAX_MISSED_TURNS:], table]

    def coefficients(self, name: str, step: int, *, like_step: float) -> Mapping[str, float] | None:
        """The table by which a checkpoint of `name` counts after `step` updates; None if it is not its turn. At
        `like_step`, the site has the progress of that checkpoint."""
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
        missed = self._missed.get(name, [])  # the first may be the turn in which it counted
        return missed[-1] if len(missed) > MAX_MISSED_TURNS else None

    def note_counted(self, name: str) -> None:
        """A checkpoint of `name` has been compared with the site's weights, whatever came of that."""
        self._missed.pop(name, None)

    def _table(self, index: int) -> Mapping[str, float]:
        return self._tables[index % len(self._tables)]
