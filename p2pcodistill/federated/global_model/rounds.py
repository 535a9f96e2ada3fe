"""When a site exchanges in a run in which nobody waits. Pure decisions; steps and versions are passed in.

The first member to complete an interval publishes a frame of the next round. Its announcement is small and arrives at once,
and the other members then exchange, too, however few steps they have made. So the frames of a round travel at the same time,
and each site learns from the whole round when the last of them is in. Frames are numbered by round times interval, so that
an announcement tells the round.

An outer step on frames that are a whole interval late overshoots. So if the links are slow, the interval grows. Only a
receiver sees how late a frame is, and any member can begin a round. So each member tells what it has seen, and all
heed the worst.

If the fragments of a model take turns, each turn is a round, and the limits below count for all turns together.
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


class Rounds:
    """The rounds at one site, whose file has this `interval_steps`. `num_steps` always counts from its last exchange."""

    def __init__(self, interval_steps: int, num_turns: int = 1) -> None:
        self._num_turns = num_turns
        self.usual_steps = max(1, round(interval_steps / num_turns))
        """The length of a round on a fast link."""
        self.max_missed = MAX_MISSED_ROUNDS * num_turns
        self.own = 0
        """The round of the site's last exchange."""
        self.taken: dict[str, int] = {}
        """For each other member, the round of its version that counts here."""
        self.announced: Mapping[str, int] = {}
        """For each other member, the round of the newest version that it has announced."""
        self._expected: set[str] = set()
        self._silent: set[str] = set()
        self._earlier_steps = 0  # of all intervals before the present one
        self._announced_steps: dict[str, int] = {}  # when each frame that is on its way was announced
        self._lateness_steps: dict[str, deque[int]] = {}  # of each member's last frames
        self._queued_steps: dict[str, int] = {}  # how late a frame on its way was when the next was announced
        self._told_steps: dict[str, int] = {}  # the `lateness_steps` of the others, in this site's steps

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
        usual = ((name, statistics.median_low(steps)) for name, steps in self._lateness_steps.items())
        seen = (*usual, *self._queued_steps.items())
        return max((steps for name, steps in seen if self.is_present(name)), default=0)

    @property
    def interval_steps(self) -> int:
        """The length of the present round."""
        told = (steps for name, steps in self._told_steps.items() if self.is_present(name))
        needed_steps = math.ceil(INTERVAL_TO_LATENESS / self._num_turns) * max([self.lateness_steps, *told])
        return max(self.usual_steps, min(MAX_STRETCH * self.usual_steps, needed_steps))

    @property
    def late(self) -> list[str]:
        """The members whose frames of the site's last round are expected, and have not come."""
        return sorted(name for name in self._expected if self.taken.get(name, 0) < self.own)

    def is_present(self, name: str) -> bool:
        """Whether the member `name` has taken part in the last interval, or in this one."""
        return (
            name in self.taken
            and max(self.taken[name], self.announced.get(name, 0)) >= self.own - self._num_turns
        )

    def hear(self, announced: Mapping[str, int], num_steps: int) -> None:
        """These are the rounds of the members' newest announcements."""
        now_steps = self._earlier_steps + num_steps
        for name, since_steps in self._announced_steps.items():
            if announced.get(name, 0) > self.announced[name]:
                self._queued_steps[name] = now_steps - since_steps
        self.announced = announced
        self._announced_steps = {
            name: self._announced_steps.get(name, now_steps)
            for name, its_round in announced.items()
            if its_round > self.taken.get(name, 0)
        }

    def take(self, name: str, its_round: int, num_steps: int, told_steps: int = 0) -> None:
        """A frame of `name` has arrived. It is as late as it was long on the way, whenever its sender began it. That member
        has told that frames reach it `told_steps` late."""
        self.taken[name], self._told_steps[name] = its_round, told_steps
        self._silent.discard(name)
        self._queued_steps.pop(name, None)
        if (announced_steps := self._announced_steps.pop(name, None)) is not None:
            recent = self._lateness_steps.setdefault(name, deque([0], maxlen=_NUM_REMEMBERED))
            recent.append(self._earlier_steps + num_steps - announced_steps)

    def is_due(self, num_steps: int) -> bool:
        """Whether the site exchanges now."""
        interval_steps = self.interval_steps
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

    def join(self, present_round: int) -> None:
        """The site goes on from the model of this round, without having exchanged in it."""
        self.own = max(self.own, present_round)
        self._expected, self._announced_steps, self._lateness_steps = set(), {}, {}
        self._queued_steps = {}
