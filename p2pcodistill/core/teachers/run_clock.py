"""The clock by which unequal sites are compared: a site's progress is its steps divided by the length of its run.

A site that waits for its neighbours also exchanges by this clock, and tells its progress in each checkpoint. A neighbour
that tells none is taken to make as many steps as this site. Unless they say otherwise, all figures are the same on every
rank.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from p2pcodistill.core.checkpoint.position import Position
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.teachers.schedule import exchange_is_due

ASSUMED_EXCHANGES = 30
"""A run of unknown length is taken to last so many exchange intervals."""
FAR = 0.2
"""Sites are far apart if their progress differs by more than this, and by more than `FAR_EXCHANGES`."""
FAR_EXCHANGES = 3
_ROUNDING = 1e-9


class RunClock:
    """`length_of(step)` returns the number of steps of the site's run, as far as it is known after `step` updates.
    `now_s` is this rank's time."""

    def __init__(
        self,
        config: CodistillationConfig,
        length_of: Callable[[int], float | None],
        now_s: Callable[[], float],
    ) -> None:
        self._config, self._length_of, self._now_s = config, length_of, now_s
        self._published_s = now_s()
        self.furthest: dict[str, float] = {}
        """The highest progress that each teacher has told, or else its highest step."""
        self.told: dict[str, Position] = {}
        """What the loaded checkpoint of each teacher tells, if anything."""
        self.published: float | None = None
        """The site's progress at its last exchange; None before the first of this launch."""
        self.owes_exchange = False
        """Whether a site that waits publishes after the next update in any case."""

    def is_assumed(self, step: int) -> bool:
        """Whether the length of the run is unknown."""
        return self._length_of(step) is None

    def length(self, step: int) -> float:
        """The steps of the whole run."""
        return self._length_of(step) or ASSUMED_EXCHANGES * self._config.exchange_interval_steps

    def known_length(self, step: int) -> float | None:
        """The `length`, unless it is assumed."""
        return self._length_of(step)

    def burn_in_steps(self, step: int) -> int:
        """The steps of the site's burn-in, as far as that is known after `step` updates."""
        return self._config.burn_in_of(self._length_of(step))

    def progress(self, step: int) -> float:
        """The fraction of the run that is done after `step` updates."""
        return step / self.length(step)

    @property
    def _goes_by_progress(self) -> bool:
        return self._config.wait_s > 0 and self._config.min_exchanges > 0

    def interval(self, step: int) -> float:
        """The fraction of the run between two exchanges. Sites that wait follow the neighbour with the fewest exchanges,
        so that a long run does not raise the upload of a short one."""
        length = self.length(step)
        interval = self._config.exchange_interval_steps / length
        if self._goes_by_progress:
            longest = max([interval, *(each.interval for each in self.told.values())])
            interval = max(1 / max(self._config.min_exchanges, round(1 / longest)), 1 / length)
        return min(interval, 1.0)

    def interval_steps(self, step: int) -> float:
        """The steps between two exchanges."""
        if not self._goes_by_progress:
            return self._config.exchange_interval_steps
        return self.interval(step) * self.length(step)

    def exchange_is_due(self, step: int) -> bool:
        """Whether to publish after `step` updates. A site that waits begins with an exchange, once burn-in is over."""
        if not self._config.wait_s or step < self.burn_in_steps(step):
            return exchange_is_due(self._config, step, self.known_length(step))
        if self.published is None or self.owes_exchange:
            return True
        if not self._goes_by_progress:
            return exchange_is_due(self._config, step, self.known_length(step))
        return _exchange_at(self.progress(step), self.interval(step)) > self.last_exchange(step)

    def last_exchange(self, step: int) -> int:
        """The number of the site's last exchange, counted from 0 at the start of the run."""
        return _exchange_at(self.published or 0.0, self.interval(step))

    def note_exchange(self, step: int) -> None:
        """Call this whenever an exchange is due."""
        self.published, self.owes_exchange = self.progress(step), False
        self._published_s = self._now_s()

    @property
    def is_sign_of_life_due(self) -> bool:
        """By this rank's time: whether the site should publish, so that those who wait for it do not give it up."""
        return self.published is not None and 0 < self._config.wait_s / 2 <= self._now_s() - self._published_s

    def postpone_sign_of_life(self, delay_s: float) -> None:
        """So much time does not count for that."""
        self._published_s = min(self._published_s + delay_s, self._now_s())

    def note_loaded(self, teacher: str, their_step: int, told: Position | None) -> None:
        """A checkpoint of `teacher` has been loaded, which has `told` this."""
        self.told.pop(teacher, None)
        if told is not None:
            self.told[teacher] = told
        reached = their_step if told is None else told.progress
        self.furthest[teacher] = max(reached, self.furthest.get(teacher, reached))

    def position(self, step: int, *, is_last: bool) -> Position | None:
        """What the checkpoint of `step` tells. Only a site whose file lets it wait has agreed to tell that."""
        return Position(self.progress(step), self.interval(step), is_last) if self._config.wait_s else None

    def exchange_of(self, teacher: str) -> int | None:
        """The number of the exchange that the loaded checkpoint of `teacher` belongs to, if it tells that."""
        told = self.told.get(teacher)
        return None if told is None else _exchange_at(told.progress, told.interval)

    def lead(self, teacher: str, their_step: int, step: int) -> float:
        """How far the site is ahead of the loaded checkpoint of `teacher`, as a fraction of the run."""
        told = self.told.get(teacher)
        return self.progress(step) - (their_step / self.length(step) if told is None else told.progress)

    def interval_with(self, teacher: str, step: int) -> float:
        """The longer of the site's interval and the teacher's."""
        told = self.told.get(teacher)
        return max(self.interval(step), 0.0 if told is None else told.interval)

    def far(self, teacher: str, step: int) -> float:
        """The `lead` beyond which the two sites are far apart. What the site gains during burn-in does not count."""
        burn_in = self.burn_in_steps(step) / self.length(step)
        return burn_in + max(FAR, FAR_EXCHANGES * self.interval_with(teacher, step))


def _exchange_at(progress: float, interval: float) -> int:
    return math.floor(min(progress / interval, 1e18) + _ROUNDING)
