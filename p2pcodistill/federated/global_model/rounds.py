"""Decides when a site exchanges in a run in which no member waits. The decisions are pure: steps and versions are passed
in.

The first member to complete an interval publishes its update (a *frame*) for the next round. Its announcement is small
and arrives at once, and the other members then exchange, too, however few steps they have made. So the frames of a round
are in flight at the same time, and each site applies the whole round when the last of them has arrived. Frames are
numbered by round times interval, so that an announcement identifies the round.

An outer step on frames that are a whole interval stale overshoots. So if the links are slow, the interval grows. Only a
receiver can measure how late a frame is, and any member can begin a round. So each member publishes its measurements, and
all adapt to the worst, except for a member that is much slower than most. The others list that straggler as `slow` in
their metadata, and it pauses its training.

If the fragments of a model are synchronised in several slots, each slot is a round, and this module's limits apply to all
slots together.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Collection, Mapping

MAX_MISSED_ROUNDS = 2
"""A site that the run has left farther behind gives up its progress, and joins at the present."""
INTERVAL_TO_LATENESS = 3
"""An interval is at least this many times as long as frames are late."""
MAX_STRETCH = 16
"""However late they are, an interval is at most this many times as long as the site's file says."""
_PATIENCE_INTERVALS = 4
"""For how many intervals a frame that has been announced is expected. Its sender may have died meanwhile."""
_NUM_REMEMBERED = 3
_SLOW_STRETCH = 2
_SLOW_RATIO = 3
"""A member is slow if it would more than double the interval, and is this many times as late as most others."""


class Rounds:
    """The rounds at one site, which is configured with this `interval_steps`. `num_steps` always counts from its last
    exchange."""

    def __init__(self, interval_steps: int, num_turns: int = 1) -> None:
        self._num_turns = num_turns
        self.usual_steps = max(1, round(interval_steps / num_turns))
        """The length of a round on a fast link."""
        self.max_missed = MAX_MISSED_ROUNDS * num_turns
        self.own = 0
        """The round of the site's last exchange."""
        self.taken: dict[str, int] = {}
        """For each other member, the round of its newest version that has arrived."""
        self.announced: Mapping[str, int] = {}
        """For each other member, the round of the newest version that it has announced."""
        self._expected: set[str] = set()
        self._silent: set[str] = set()
        self._earlier_steps = 0  # of all intervals before the present one
        self._announced_steps: dict[str, int] = {}  # when each frame that is on its way was announced
        self._lateness_steps: dict[str, deque[int]] = {}  # of each member's last frames
        self._queued_steps: dict[str, int] = {}  # how late a frame on its way was when the next was announced
        self._told_steps: dict[str, int] = {}  # the `lateness_steps` of the others, in this site's steps
        self._now_steps = 0
        self._round_steps = deque([self.usual_steps], maxlen=_NUM_REMEMBERED)
        self._to_lateness = math.ceil(INTERVAL_TO_LATENESS / num_turns)
        self.slow: dict[str, int] = {}
        """The members that this site finds slow, each with the round since which it does."""
        self._named: dict[str, Collection[str] | None] = {}  # the `slow` of the others
        self._renewing: dict[str, int] = {}  # when each member that renews its chain began to

    @property
    def newest(self) -> int:
        """The round that the run has reached."""
        return max([self.own, *self.taken.values(), *self.announced.values()])

    @property
    def is_far_behind(self) -> bool:
        """Whether the run has gone on without this site."""
        return self.newest > self.own + self.max_missed

    @property
    def lateness_steps(self) -> int:
        """How late the frames of the slowest present member reach this site. A single late frame does not change that,
        unless others queue up behind it."""
        return max(map(self._seen_steps, filter(self._is_heeded, self.taken)), default=0)

    def _seen_steps(self, name: str) -> int:
        return max(
            statistics.median_low(self._lateness_steps.get(name, [0])), self._queued_steps.get(name, 0)
        )

    def _late_steps(self, name: str) -> int:
        return max(self._seen_steps(name), self._told_steps[name]) if self._is_heeded(name) else 0

    @property
    def slowest(self) -> str:
        """The member for which the interval has grown, if it has."""
        return max(self.taken, key=self._late_steps)

    @property
    def interval_steps(self) -> int:
        """The length of the present round."""
        needed_steps = self._to_lateness * max(map(self._late_steps, self.taken), default=0)
        return max(self.usual_steps, min(MAX_STRETCH * self.usual_steps, needed_steps))

    @property
    def late(self) -> list[str]:
        """The members whose frames of the site's last round are expected, and have not come."""
        missing = (name for name in sorted(self._expected) if self.taken.get(name, 0) < self.own)
        return [name for name in missing if self._is_awaited(name)]

    def is_present(self, name: str) -> bool:
        """Whether the member `name` has taken part in the last interval, or in this one."""
        return (
            name in self.taken
            and max(self.taken[name], self.announced.get(name, 0)) >= self.own - self._num_turns
        )

    # --- slow links --------------------------------------------------------------------------------------------------

    @property
    def _fast_steps(self) -> int:
        """The length of a round on a fast link, which is shorter than `usual_steps` if a faster site ends it."""
        return min(self.usual_steps, statistics.median_low(self._round_steps))

    def _underway_steps(self, name: str) -> int:
        return self._now_steps - self._announced_steps.get(name, self._now_steps)

    def _stands_out(self, name: str, late_steps: int, *, is_told: bool = False) -> bool:
        """Whether `late_steps` of the member `name` make it slow. Of two sites, neither is: they only have one link."""
        # A site only looks between steps, which may add one.
        needed_steps = (late_steps - 1) * self._to_lateness
        if needed_steps <= _SLOW_STRETCH * self._fast_steps or self._named[name] is None:
            return False
        of_others = [
            max(self._underway_steps(other), is_told * told_steps, *self._lateness_steps.get(other, ()))
            for other, told_steps in self._told_steps.items()
            if other != name and other not in self.slow and self.is_present(other)
        ]
        return bool(of_others) and late_steps > _SLOW_RATIO * statistics.median_high(of_others)

    def _find_slow(self) -> None:
        self.slow = {
            name: self.slow.get(name, self.own)
            for name, told_steps in self._told_steps.items()
            if name in (self._named[name] or ())
            or self._stands_out(name, self._seen_steps(name))
            or self._stands_out(name, told_steps, is_told=True)
        }

    def _active(self) -> list[str]:
        least = self.newest - self.max_missed
        return [name for name in self.taken if self.announced.get(name, 0) >= least]

    def is_voted_slow(self, name: str) -> bool:
        """Whether most other members, and at least two, find this one slow. It may be this site."""
        votes = [name in (self._named[other] or ()) for other in self._active() if other != name]
        return _are_most([*votes, name in self.slow] if name in self.taken else votes)

    def _is_heeded(self, name: str) -> bool:
        """Whether the interval grows for `name`. It does after all if the others do not find that member slow, too."""
        if name in self.slow and (self.own <= self.slow[name] + self.max_missed or self.is_voted_slow(name)):
            return False
        return self.is_present(name)

    def _is_awaited(self, name: str) -> bool:
        return (
            self._is_heeded(name)
            if name in self.slow
            else not self._stands_out(name, self._underway_steps(name))
        )

    def has_backlog(self, *, was_late: bool) -> bool:
        """Whether several intervals' frames of most members have yet to reach this site. With `was_late`, they also have to
        have taken that long, which is not so for members that have just come back."""
        least_steps = was_late * self._fast_steps
        return _are_most(
            [
                self.announced.get(name, 0) > self.taken[name] + self.max_missed
                and self._seen_steps(name) >= least_steps
                for name in self._active()
            ]
        )

    # --- what happens ------------------------------------------------------------------------------------------------

    def hear(self, announced: Mapping[str, int], num_steps: int, renewing: Collection[str] = ()) -> None:
        """These are the rounds of the members' newest announcements. Some, maybe this site, are `renewing` their chains.
        Their frames queue up behind a copy of the whole model, which says nothing about their links."""
        self._now_steps = now_steps = self._earlier_steps + num_steps
        self._renewing = {name: self._renewing.get(name, now_steps) for name in renewing}
        for name, since_steps in self._announced_steps.items():
            if announced.get(name, 0) > self.announced[name]:
                self._queued_steps[name] = now_steps - since_steps
        self.announced = announced
        self._announced_steps = {
            name: self._announced_steps.get(name, now_steps)
            for name, its_round in announced.items()
            if its_round > self.taken.get(name, 0) and name not in renewing
        }
        self._find_slow()

    def take(
        self,
        name: str,
        its_round: int,
        num_steps: int,
        told_steps: int = 0,
        slow: Collection[str] | None = None,
    ) -> None:
        """A frame of `name` has arrived. It is as late as it was long on the way, whenever its sender began it. That member
        has reported that frames reach it `told_steps` late, and whom it finds `slow`."""
        self.taken[name] = its_round
        self._told_steps[name] = told_steps
        self._named[name] = slow
        self._silent.discard(name)
        self._queued_steps.pop(name, None)
        if (announced_steps := self._announced_steps.pop(name, None)) is not None:
            recent = self._lateness_steps.setdefault(name, deque([0], maxlen=_NUM_REMEMBERED))
            if name in self.slow:  # it sends seldom, so each frame decides
                recent.clear()
            recent.append(self._earlier_steps + num_steps - announced_steps)
        self._find_slow()

    def is_due(self, num_steps: int) -> bool:
        """Whether the site exchanges now."""
        interval_steps = self.interval_steps
        since_steps = self._now_steps - _PATIENCE_INTERVALS * self._num_turns * interval_steps
        renewals = (steps for name, steps in self._renewing.items() if name not in self.slow)
        if self.newest <= self.own and any(steps > since_steps for steps in renewals):
            return False  # all train on, so that nobody is left behind
        is_coming = any(self.announced.get(name, 0) >= self.own for name in self.late)
        if is_coming and self.newest <= self.own + 1:
            return num_steps >= _PATIENCE_INTERVALS * interval_steps
        return num_steps >= interval_steps or (num_steps > 0 and self.newest > self.own)

    def exchange(self, num_steps: int, present: Collection[str]) -> None:
        """The site begins its next round, in which it counts on the members that are `present`."""
        self._silent.update(self.late)
        self._expected = {*present} - self._silent
        self.own = max(self.own + 1, self.newest)
        self._earlier_steps += num_steps
        self._round_steps.append(num_steps)

    def join(self, present_round: int) -> None:
        """The site goes on from the model of this round, without having exchanged in it."""
        self.own = max(self.own, present_round)
        self._expected, self._announced_steps, self._lateness_steps = set(), {}, {}
        self._queued_steps = {}


def _are_most(votes: Collection[bool]) -> bool:
    return sum(votes) > max(1, len(votes) / 2)
