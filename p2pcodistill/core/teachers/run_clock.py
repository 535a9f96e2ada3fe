"""Measures *progress*, a site's steps divided by the length of its run, so that sites with different numbers of steps can
be compared.

A site that waits for its neighbours also schedules its exchanges by progress, and reports it. A neighbour that reports
none is assumed to make as many steps as this site. Unless stated otherwise, all values are the same on every rank.

There are three exchange intervals:

- The *usual* interval follows from the configuration and the length of the run.
- The *planned* interval is the usual one, but shorter at the start, since a run may stop long before its declared length.
- The *real* interval is the planned one, but longer while a slow link or host delays exchanges.

Every exchange waits until the weights have had `min_interval_steps` updates that no neighbour has received. No exchange
is made within that many steps of a known end, so that the last checkpoint has as many new updates.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from p2pcodistill.core.checkpoint.position import ProgressReport, RunPosition
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.teachers.schedule import exchange_is_due

ASSUMED_EXCHANGES = 30
"""A run of unknown length is assumed to last this many exchange intervals."""
FAR = 0.2
"""Sites are far apart if their progress differs by more than this, and by more than `FAR_EXCHANGES`."""
FAR_EXCHANGES = 3
EARLY_SHARE = 0.25
"""With early exchanges, an interval is at most this share of the progress so far."""
_ROUNDING = 1e-9


class RunClock:
    """One site's progress and exchange schedule. `length_of(step)` returns the number of steps of the site's run, as far
    as it is known after `step` updates. `now_s` is this rank's time."""

    def __init__(
        self,
        config: CodistillationConfig,
        length_of: Callable[[int], float | None],
        now_s: Callable[[], float],
    ) -> None:
        self._config, self._length_of, self._now_s = config, length_of, now_s
        self._published_s = now_s()
        self.furthest: dict[str, float] = {}
        """The highest progress that each teacher has reported, or else its highest step."""
        self.positions: dict[str, RunPosition] = {}
        """The position in the loaded checkpoint of each teacher, if any."""
        self.published: float | None = None
        """The site's progress at its last exchange; None before the first of this launch."""
        self.owes_exchange = False
        """Whether a site that waits publishes after the next update in any case."""
        self.paces: dict[str, ProgressReport] = {}
        """What the teachers that are connected now have reported ahead of their checkpoints."""
        self.is_put_off = False
        """Whether an exchange is due, but is postponed because the previous one is not complete."""
        self.lacks_updates = False
        """Whether an exchange is due, but is postponed because the weights have had too few updates since the last
        one."""
        self.exchanged = 0.0
        """The progress to which the last exchange is assigned. A heartbeat checkpoint (see `is_sign_of_life_due`) in the
        same interval does not change it."""
        self.num_exchanges = self.num_put_off = 0
        """The number of exchanges in this launch, and the number of postponed ones."""
        self.host_s = self.link_s = 0.0
        """On rank 0, the seconds for which exchanges were incomplete while the site encoded or decoded (`host_s`), and
        while it only waited for the network (`link_s`)."""
        self.burn_in_end: int | None = None
        """The step at which a default burn-in was ended early, if it was. See `note_round`."""
        self.has_stalled = False
        """Whether the site's validation loss has risen between two logged values, or between two fits."""
        self.earlier_steps: frozenset[int] = frozenset()
        """The steps at which earlier launches published. This launch may repeat their updates exactly."""
        # Each teacher's shortest interval. It is kept when the teacher disconnects.
        self._shortest: dict[str, float] = {}
        self._first = 0.0  # the progress at the first exchange
        self._stretched = 0.0  # the last interval, if its exchange was postponed
        self.known_step = 0
        """The last step whose weights a neighbour may have."""

    def is_assumed(self, step: int) -> bool:
        """Whether the length of the run is unknown."""
        return self._length_of(step) is None

    def length(self, step: int) -> float:
        """Return the number of steps of the whole run, or an assumed number if that is unknown."""
        return self._length_of(step) or ASSUMED_EXCHANGES * self._config.exchange_interval_steps

    def knows_length(self, step: int) -> bool:
        """Whether the length of the run is known, and not 0."""
        return bool(self._length_of(step))

    def burn_in_steps(self, step: int) -> int:
        """The steps of the site's burn-in, as far as that is known after `step` updates."""
        return self._config.burn_in_of(self._length_of(step), self.burn_in_end)

    def note_round(self, step: int, *, has_stalled: bool) -> None:
        """Call this after each consensus round of the ranks. A default burn-in ends with the next update if the
        validation loss `has_stalled`, since the run may stop soon. It also ends once the site has reached the progress of
        a teacher that waits for it."""
        is_level = any(position.progress <= self.progress(step) for position in self.positions.values())
        self.has_stalled |= has_stalled
        if (self.has_stalled or is_level) and step < self.burn_in_steps(step):
            self.burn_in_end = step + 1

    def teachers_wait(self, step: int) -> bool:
        """Whether distillation is still deferred by the schedule: the validation loss has not risen, and `step` is below
        `teachers_wait_steps`."""
        return not self.has_stalled and step < self._config.teachers_wait_steps

    def progress(self, step: int) -> float:
        """The fraction of the run that is done after `step` updates."""
        return step / self.length(step)

    @property
    def _goes_by_progress(self) -> bool:
        return self._config.wait_s > 0 and self._config.min_exchanges > 0

    # --- the site's own exchanges ----------------------------------------------------------------------------------------

    def usual_interval(self, step: int) -> float:
        """The fraction of the run between two exchanges. Sites that wait follow the neighbour with the fewest exchanges,
        so that a long run does not raise the upload of a short one."""
        length = self.length(step)
        interval = self._config.exchange_interval_steps / length
        if self._goes_by_progress:
            longest = max([interval, *(each.interval for each in self.positions.values())])
            interval = max(1 / max(self._config.min_exchanges, round(1 / longest)), self._own_shortest(step))
        return min(interval, 1.0)

    def _own_shortest(self, step: int) -> float:
        return self._config.min_interval_steps / self.length(step)

    def _shortest_interval(self, step: int, usual: float) -> float:
        """Return the shortest interval that the site with the fewest steps can keep, but at most the `usual` interval."""
        if not self._config.exchanges_early:
            return usual
        return min(usual, max([self._own_shortest(step), *self._shortest.values()]))

    def planned_interval(self, step: int) -> float:
        """Return the planned interval. It is only shortened at the start of the run if a teacher has reported its own
        shortest interval."""
        usual = self.usual_interval(step)
        return (
            _early(usual, self._shortest_interval(step, usual), self.progress(step))
            if self._shortest
            else usual
        )

    def exchange_number(self, step: int) -> int:
        """The number of the last planned exchange after `step` updates, which is the same at sites with the same plan.
        Early exchanges may have negative numbers."""
        interval = self.planned_interval(step)
        num_halvings = math.ceil(math.log2(self.usual_interval(step) / interval) - _ROUNDING)
        return math.floor(self.progress(step) / interval + _ROUNDING) - round(num_halvings / EARLY_SHARE)

    def real_interval(self, step: int) -> float:
        """Return the planned interval, or the last or the current one if postponing an exchange has made it longer."""
        present = self.progress(step) - (self.published or 0.0) if self.is_put_off else 0.0
        return max(self.planned_interval(step), self._stretched, present)

    def interval_steps(self, step: int) -> float:
        """The steps of the `real_interval`."""
        num_steps = round(self.real_interval(step) * self.length(step), 6)
        return num_steps if self._goes_by_progress else max(num_steps, self._config.exchange_interval_steps)

    def note_known(self, step: int) -> None:
        """Record that neighbours may already have the site's weights of `step`, because the site has published them,
        adopted them from a neighbour, or restored them from a training checkpoint."""
        self.known_step = step

    def may_publish(self, step: int) -> bool:
        """Whether `step` is at least `min_interval_steps` away from every other step whose weights neighbours may have,
        and from the end of the run."""
        least, earlier = self._config.min_interval_steps, self.earlier_steps
        is_apart = step in earlier or earlier.isdisjoint(range(step - least + 1, step + least))
        is_near_end = _ROUNDING < (self._length_of(step) or 0) - step <= least - 1
        return is_apart and step >= self.known_step + least and not is_near_end

    def exchange_is_due(self, step: int, *, is_last: bool = False) -> bool:
        """Whether to publish after `step` updates. A site that waits begins with an exchange, once burn-in is over."""
        if not (is_last or self.may_publish(step)):
            return False
        if self.is_put_off or self.lacks_updates or self.owes_first(step):
            return True
        burn_in_steps = self.burn_in_steps(step)
        if self._config.wait_s and step >= burn_in_steps and self.published is not None:
            if self.owes_exchange:
                return True
            if self._goes_by_progress:  # progress goes back if the run turns out to be longer
                return self._slot(self.progress(step), step) != self._slot(self.published, step)
        # An exchange may have become due at an earlier step, at which publishing was not allowed yet.
        first = step if self.may_publish(step - 1) else self.known_step + 1
        return any(exchange_is_due(self._config, each, burn_in_steps) for each in range(first, step + 1))

    def owes_first(self, step: int) -> bool:
        """Whether the site makes the first exchange of its launch as soon as it may."""
        return self._config.wait_s > 0 and self.published is None and step >= self.burn_in_steps(step)

    def _slot(self, progress: float, step: int) -> float:
        return _slot_of(progress, self.planned_interval(step))

    def may_delay_exchange(self, step: int, *, is_overdue: bool) -> bool:
        """Whether a due exchange may be postponed until the previous one is complete. A neighbour that never acknowledges
        a checkpoint must not block the checkpoints for all others. So the site publishes anyway once its steps have
        doubled, provided that the last exchange `is_overdue` or was a third of the run ago. At its floor (`is_at_floor`),
        it postpones the exchange, and only trains on after its wait for such a neighbour has timed out."""
        if self.published is None or (self.is_put_off and self.is_at_floor(step - 1)):
            return False
        patience = max(0.0 if is_overdue else 1 / 3, self.published)
        return self.is_at_floor(step) or self.progress(step) < self.published + patience

    @property
    def is_host_slower(self) -> bool:
        """Whether encoding and decoding have delayed exchanges more than the network has. This is only valid on rank
        0."""
        return self.host_s > self.link_s

    def is_at_floor(self, step: int) -> bool:
        """Whether a site that waits would fall below `fewest_exchanges` if it made another step before its next
        exchange."""
        latest = self._first + self.num_exchanges / self._config.fewest_exchanges
        return self._config.wait_s > 0 and latest < 1 and self.progress(step + 1) > latest + _ROUNDING

    def note_exchange(self, step: int) -> None:
        """Call this at each exchange."""
        progress, last = self.progress(step), self.published
        if last is None or progress < last:
            self._first, self.num_exchanges = progress, 0
        self._stretched = progress - last if self.is_put_off and last is not None else 0.0
        if last is None or self._slot(last, step) != self._slot(progress, step):
            self.exchanged = progress if self.is_put_off else self._slot(progress, step)
            self.num_exchanges += 1
        self.num_put_off += self.is_put_off
        self.is_put_off = self.lacks_updates = False
        self.published, self.owes_exchange = self.progress(step), False
        self._published_s = self._now_s()
        self.note_known(step)

    @property
    def is_sign_of_life_due(self) -> bool:
        """Whether the site should publish a checkpoint as a heartbeat, so that the neighbours that wait for it do not
        time out. This uses the clock of this rank."""
        return self.published is not None and 0 < self._config.wait_s / 2 <= self._now_s() - self._published_s

    def postpone_sign_of_life(self, delay_s: float) -> None:
        """Postpone the next heartbeat by `delay_s`."""
        self._published_s = min(self._published_s + delay_s, self._now_s())

    def position(self, step: int, *, is_last: bool) -> RunPosition | None:
        """Return the position to include in the checkpoint of `step`. It is None without `wait_s`, since only a site that
        sets this key has agreed to publish its progress."""
        return (
            RunPosition(self.progress(step), self.usual_interval(step), is_last)
            if self._config.wait_s
            else None
        )

    def pace(self, step: int, *, is_last: bool) -> ProgressReport:
        """Return the progress report that a site with `wait_s` sends between its checkpoints."""
        intervals = self.real_interval(step), self._shortest_interval(step, self.usual_interval(step))
        return ProgressReport(self.progress(step), self.published or 0.0, *intervals, is_last)

    # --- the teachers ----------------------------------------------------------------------------------------------------

    def note_loaded(self, teacher: str, their_step: int, position: RunPosition | None) -> None:
        """Record that a checkpoint of `teacher` has been loaded, with its step and the position that it reports, if
        any."""
        self.positions.pop(teacher, None)
        if position is not None:
            self.positions[teacher] = position
        reached = their_step if position is None else position.progress
        self.furthest[teacher] = max(reached, self.furthest.get(teacher, reached))

    def note_paces(self, paces: dict[str, ProgressReport]) -> None:
        """Record the teachers' progress reports. They only advance `furthest` once a checkpoint of the teacher has been
        loaded, since its frames may be refused."""
        self.paces = paces
        for name, pace in paces.items():
            self._shortest[name] = pace.shortest
            if name in self.positions:
                self.furthest[name] = max(self.furthest[name], pace.progress)

    def exchange_of(self, teacher: str) -> float | None:
        """Return the progress of the exchange to which the loaded checkpoint of `teacher` belongs, or None if that
        checkpoint reports no position."""
        position = self.positions.get(teacher)
        return (
            None
            if position is None
            else _slot_of(position.progress, self._planned_by(teacher, position.progress))
        )

    def _planned_by(self, teacher: str, progress: float) -> float:
        position = self.positions.get(teacher)
        return (
            0.0 if position is None else _early(position.interval, self._shortest.get(teacher, 1.0), progress)
        )

    def lead(self, teacher: str, their_step: int, step: int) -> float:
        """How far the site is ahead of the loaded checkpoint of `teacher`, as a fraction of the run."""
        position = self.positions.get(teacher)
        return self.progress(step) - (
            their_step / self.length(step) if position is None else position.progress
        )

    def planned_with(self, teacher: str, step: int) -> float:
        """Return the longer of the site's and the teacher's planned intervals. If the teacher sends no progress reports,
        their usual intervals are compared instead."""
        if teacher in self.paces:
            return max(self.planned_interval(step), self._planned_by(teacher, self.progress(step)))
        position = self.positions.get(teacher)
        return max(self.usual_interval(step), 0.0 if position is None else position.interval)

    def interval_with(self, teacher: str, step: int) -> float:
        """Like `planned_with`, but also allows for the real intervals of both sites."""
        pace = self.paces.get(teacher)
        return max(self.planned_with(teacher, step), self.real_interval(step), pace.interval if pace else 0.0)

    def far(self, teacher: str, step: int, at_least: float = FAR) -> float:
        """Return the `lead` above which the two sites count as far apart. The length of the burn-in is added to it."""
        burn_in = self.burn_in_steps(step) / self.length(step)
        return burn_in + max(at_least, FAR_EXCHANGES * self.interval_with(teacher, step))

    def is_far(self, teacher: str, lead: float, step: int) -> bool:
        """Whether weights with this `lead` are from another stage of training. The run may stop long before its declared
        length, so a lead is also far if it is a large fraction of the progress so far. That fraction is higher for a
        teacher without progress reports, since unsynchronised sites often differ by half."""
        share = 0.5 if teacher in self.paces else 0.75
        of_progress = share * (self.progress(step) - min(lead, 0.0))
        return abs(lead) > self.far(teacher, step, min(FAR, of_progress))


def _early(usual: float, shortest: float, progress: float) -> float:
    """Return the planned interval at this `progress`. It is the usual one halved repeatedly, so that the exchanges of all
    sites fall on the same points."""
    interval = usual
    while interval > max(shortest, EARLY_SHARE * progress * (1 + _ROUNDING)):
        interval /= 2
    return min(usual, max(interval, shortest))


def _slot_of(progress: float, interval: float) -> float:
    """Round `progress` down to a multiple of `interval`."""
    return interval * math.floor(min(progress / interval, 1e18) + _ROUNDING)
