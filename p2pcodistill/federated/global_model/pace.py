"""Keeping pace: whom a site waits for, and for how long. Pure decisions; time is passed in."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from typing import Literal, TypeAlias

from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.federated.global_model.contribution import Metadata
from p2pcodistill.federated.global_model.events import MembersAwaited, MembersGivenUp

Reason: TypeAlias = Literal["start", "present", "pace", "end"]
QUIET_S = 3.0
"""Shorter waits are not reported: sites that keep pace wait for a moment at many exchanges."""


def intervals_ahead(
    own: Metadata, others: Mapping[str, Metadata], num_new_steps: int = 0
) -> dict[str, float]:
    """How far this site is ahead of each other member, in that member's exchange intervals; negative if it is behind.
    The site has made `num_new_steps` since its `own` metadata.

    If all say how many steps they will make, shares of these are compared, so that all finish together.
    """
    step = own.step + num_new_steps
    by_share = all(metadata.num_steps for metadata in (own, *others.values()))
    return {
        name: ((step * metadata.num_steps / own.num_steps if by_share else step) - metadata.step)
        / metadata.interval_steps
        for name, metadata in others.items()
    }


class Waiting:
    """Limits every wait to `wait_s`. A member that has let one run out is not waited for again until it is back.
    `silence_s` is only reported; see `MembersAwaited`."""

    def __init__(
        self, wait_s: float, report: Callable[[Event], None], silence_s: float | None = None
    ) -> None:
        self._wait_s, self._report, self._silence_s = wait_s, report, silence_s
        self._given_up: set[str] = set()
        self._heard_s: dict[str, float] = {}
        self._since_s: float | None = None
        self._told: list[str] = []

    def hear(self, member: str, now_s: float, *, is_behind: bool) -> None:
        """A contribution of `member` has arrived. It is back if it has caught up, or ends a long silence."""
        if not is_behind or now_s - self._heard_s.get(member, -math.inf) > self._wait_s:
            self._given_up.discard(member)
        self._heard_s[member] = now_s

    def has_left(self, member: str, now_s: float) -> bool:
        """Whether `member` has let a wait run out, and has been silent for as long."""
        return member in self._given_up and now_s - self._heard_s.get(member, -math.inf) >= self._wait_s

    def begin_end(self, now_s: float) -> None:
        """Training is over. Members that were too slow to keep pace with are waited for once more, if they are alive."""
        self._given_up -= {name for name, heard_s in self._heard_s.items() if now_s - heard_s < self._wait_s}
        self._since_s = None

    def goes_on(self, members: Collection[str], reason: Reason, *, step: int, now_s: float) -> bool:
        """Whether the site has to go on waiting for these `members`."""
        awaited = sorted(set(members) - self._given_up)
        since_s = now_s if self._since_s is None else self._since_s
        if awaited and now_s - since_s >= self._wait_s:
            self._given_up.update(awaited)
            if self._wait_s:
                self._report(MembersGivenUp(step, awaited, reason, self._wait_s))
            awaited = []
        self._since_s = since_s if awaited else None
        if awaited != self._told and (not awaited or now_s - since_s >= QUIET_S):
            self._told = awaited
            self._report(MembersAwaited(step, awaited, reason, self._wait_s, self._silence_s))
        return bool(awaited)
