"""Finds relays for the teachers with which a site cannot connect."""

from __future__ import annotations

from collections.abc import Callable, Collection

NEWS_FACTOR = 6
"""A relay is replaced if it has brought nothing new for this many times as long as a student waits before it asks for one.
Each further relay gets twice as long, until there is news: a teacher may simply publish rarely."""


class RelaySearch:
    """The teachers that this site cannot reach, and the peers that it asks, one after the other, to relay them."""

    def __init__(
        self, teachers: Collection[str], *, relay_after_s: float, may_ask: Callable[[str, str], bool]
    ) -> None:
        """`may_ask` tells whether a peer may be asked for a teacher."""
        self._after_s, self._may_ask = relay_after_s, may_ask
        self.relays: dict[str, str] = {}
        """By teacher: the peer that was asked to relay it, and has not declined."""
        self.proven: dict[str, str] = {}
        """By teacher: the relay that has announced something."""
        self.delivered: set[str] = set()
        """Those of which a chunk has just arrived. Announcements alone are no news: a relay may never deliver."""
        self._parted_s: dict[str, float | None] = dict.fromkeys(teachers)  # None: before the first tick
        self._tried: dict[str, dict[str, None]] = {}
        self._news_s: dict[str, float] = {}
        self._news_factors: dict[str, int] = {}
        self._next_s = float("-inf")

    def open(self, peer: str) -> str | None:
        """`peer` became ready. If it is a teacher that was relayed, returns its relay, which is no longer followed."""
        self._parted_s.pop(peer, None)
        self._tried.pop(peer, None)
        self.proven.pop(peer, None)
        self._news_factors.pop(peer, None)
        self._next_s = float("-inf")
        return self.relays.pop(peer, None)

    def close(self, peer: str, now_s: float, *, is_teacher: bool) -> None:
        """The session with `peer` is over."""
        if is_teacher:
            self._parted_s[peer] = now_s
            self._next_s = float("-inf")
        for teacher in [teacher for teacher, relay in self.relays.items() if relay == peer]:
            self.decline(peer, teacher)

    def decline(self, peer: str, teacher: str) -> bool:
        """`peer` does not relay `teacher` (any more). Returns whether it had been asked to."""
        if self.relays.get(teacher) != peer:
            return False
        del self.relays[teacher]
        self._next_s = float("-inf")
        return True

    def take_silent(self, ready: Collection[str], now_s: float) -> list[tuple[str, str]]:
        """The relays that are given up because they bring no news while others could be asked, as (relay, teacher)."""
        silent: list[tuple[str, str]] = []
        for teacher, relay in self.relays.items():
            if teacher in self.delivered:
                self.delivered.remove(teacher)
                self._news_s[teacher] = now_s
                self._news_factors.pop(teacher, None)
            factor = self._news_factors.get(teacher, NEWS_FACTOR)
            if now_s - self._news_s[teacher] >= factor * self._after_s and len(ready) > 1:
                self._news_factors[teacher] = 2 * factor
                silent.append((relay, teacher))
        for relay, teacher in silent:
            self.decline(relay, teacher)
            self.proven.pop(teacher, None)  # not lost: another is asked, in case it knows more
        return silent

    def tick(self, ready: Collection[str], now_s: float) -> list[tuple[str, str]]:
        """Time has passed. Returns whom to ask for which teacher, as (peer, teacher)."""
        if now_s < self._next_s or not self._parted_s:
            return []
        asked: list[tuple[str, str]] = []
        self._next_s = float("inf")
        for teacher, parted_s in self._parted_s.items():
            if teacher in self.relays:
                continue
            since_s = parted_s
            if since_s is None:
                since_s = self._parted_s[teacher] = now_s
            if now_s - since_s >= self._after_s:
                tried = self._tried.setdefault(teacher, {})
                peer = next(
                    (peer for peer in ready if peer not in tried and self._may_ask(peer, teacher)), None
                )
                if peer is not None:
                    tried[peer] = None
                    self.relays[teacher], self._news_s[teacher] = peer, now_s
                    asked.append((peer, teacher))
                    continue
                tried.clear()  # start again, after the same wait
                since_s = self._parted_s[teacher] = now_s
            self._next_s = min(self._next_s, since_s + self._after_s)
        return asked
