"""The vote by which a site's ranks agree to stop, because their node has requested it or one of them has received
SIGTERM."""

from __future__ import annotations

import time
from collections.abc import Callable

from p2pcodistill.core.distributed import preemption
from p2pcodistill.core.distributed.consensus import SLOW_STEP_S, RankConsensus
from p2pcodistill.core.distributed.ranks import Ranks

DISREGARD_S = 10.0
"""A script that still makes steps this long after it could see the stop is ended by SIGTERM, as without `join`."""


class StopVote:
    """The vote passes as soon as any of the `ranks` `wants_stop`. All of them make the same calls."""

    def __init__(
        self,
        ranks: Ranks,
        wants_stop: Callable[[], bool],
        interval_steps: int = 1,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._agreement = RankConsensus(ranks) if ranks.world_size > 1 else None
        self.wants_stop = wants_stop
        self._interval_steps = interval_steps
        self._clock = clock
        self._is_slow = False
        self._has_stepped = False
        self._num_timed_steps = 0
        self._timed_from_s = clock()
        self._shown_s: float | None = None
        self.is_carried = False
        """The same on every rank."""

    def after_step(self, step: int) -> None:
        """Quick steps are followed by a vote every `interval_steps`, which is concluded a step later, so that no rank waits
        for it. Slow steps are each followed by a whole vote: a scheduler allows some 30 s."""
        if self._shown_s is not None and self._clock() - self._shown_s > DISREGARD_S:
            preemption.end_if_signalled()
        self._conclude()
        self._num_timed_steps += 1
        is_at_once = self._is_slow or self._agreement is None
        if is_at_once or not self._has_stepped or step % self._interval_steps == 0:
            now_s = self._clock()
            self._propose(is_slow=now_s - self._timed_from_s > SLOW_STEP_S * self._num_timed_steps)
            self._num_timed_steps = 0
            self._timed_from_s = now_s
        if is_at_once:
            self._conclude()
        self._has_stepped = True

    def before_script(self) -> None:
        """A step returns to the script. Many loops look for the stop only then, however long ago it was carried."""
        if self.is_carried and self._shown_s is None:
            self._shown_s = self._clock()

    def poll(self) -> bool:
        """While the ranks wait for something else: take a whole vote. Returns whether it `is_carried`."""
        self._conclude()
        self._propose(is_slow=self._is_slow)
        self._conclude()
        return self.is_carried

    def poll_after_training(self) -> bool:
        """The same for the work that follows training. `is_carried` goes on saying whether training was cut short."""
        was_carried = self.is_carried
        stops = self.poll()
        self.is_carried = was_carried
        return stops

    def _propose(self, *, is_slow: bool) -> None:
        if self.is_carried:
            return
        if self._agreement is not None:
            # The lowest vote decides.
            self._agreement.propose([-self.wants_stop(), -preemption.is_signalled(), -is_slow])
        elif self.wants_stop():
            self.is_carried = True

    def _conclude(self) -> None:
        if self._agreement is None or (decision := self._agreement.conclude()) is None:
            return
        wants_stop, is_signalled, self._is_slow = map(bool, decision.votes)
        if is_signalled:
            preemption.note_signal()
        if wants_stop:
            self.is_carried = True
