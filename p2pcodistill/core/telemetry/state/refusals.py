"""Counts the connections, messages and checkpoints that a site has refused, and tracks which refusals are still *open*:
their cause is not known to be resolved."""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import dataclass, field

from p2pcodistill.core.telemetry.node_events import Refused
from p2pcodistill.core.telemetry.training_events import TeacherRefused
from p2pcodistill.core.words import printable
from p2pcodistill.errors import (
    HelloMismatchError,
    ProxyError,
    QuarantinedError,
    ReplayedError,
    RevokedError,
    UnansweredError,
    UnknownPeerError,
    UnresolvedError,
)

_OVER_ONCE_CONNECTED = frozenset(
    error.reason
    for error in (
        UnknownPeerError,
        UnresolvedError,
        UnansweredError,
        ProxyError,
        RevokedError,
        HelloMismatchError,
        ReplayedError,
    )
)
"""These keep a peer from connecting until somebody corrects a file or stops a process; once it has connected, somebody
has."""


ABSENCES = frozenset({UnansweredError.reason, UnresolvedError.reason})
"""These reasons only say that a peer is out of reach, as when it starts late. People are never told that it was refused."""


@dataclass(slots=True)
class OpenRefusal:
    """The unresolved refusals of one `peer` for one `reason`, with the last one's message. `peer` is None if it is
    unknown."""

    peer: str | None
    reason: str
    num_times: int
    sentence: str


@dataclass(slots=True)
class Refusals:
    """A site's refusals: their counts by reason and their last message, both for all of them and for the open ones."""

    by_reason: Counter[str] = field(default_factory=Counter)
    last: str | None = None
    last_refused: str | None = None
    """The last sentence that was not about an absence."""
    last_absence: str | None = None
    open: list[OpenRefusal] = field(default_factory=list)
    """What still matters, by peer and reason, the newest last."""
    _outdated: str | None = None

    def update(self, event: Refused | TeacherRefused) -> None:
        """Put `event` into a sentence that names the peer, and note it."""
        if isinstance(event, TeacherRefused):
            why = f"teacher {event.teacher} of step {event.teacher_step}: {event.why}"
            self.note(event.teacher, event.reason, printable(f"{event.reason}: {why}"))
        else:
            is_named = event.peer is None or event.peer in re.findall(r"[\w.-]+", event.why)
            why = event.why if is_named else f"from {event.peer}: {event.why}"
            self.note(event.peer, event.reason, printable(f"{event.reason}: {why}"), event.num_times)

    def note(self, peer: str | None, reason: str, sentence: str, num_times: int = 1) -> None:
        """Something was refused from `peer`; None: from somebody unknown."""
        self.by_reason[reason] += num_times
        self.last = sentence
        if reason in ABSENCES:
            self.last_absence = sentence
        else:
            self.last_refused = sentence
        if sentence != self._outdated:
            before = self._take(peer, reason)
            self.open.append(
                OpenRefusal(peer, reason, num_times + (before.num_times if before else 0), sentence)
            )

    def _take(self, peer: str | None, reason: str) -> OpenRefusal | None:
        for index, refusal in enumerate(self.open):
            if (refusal.peer, refusal.reason) == (peer, reason):
                return self.open.pop(index)
        return None

    def note_connected(self, peer: str, *, is_last: bool) -> None:
        """`peer` has connected. `is_last`: no neighbour is missing now.

        In that case, an unknown key that was refused before most likely belonged to a neighbour, and may be reported once
        more.
        """
        self.open = [of for of in self.open if of.peer != peer or of.reason not in _OVER_ONCE_CONNECTED]
        if is_last and (unknown := self._take(None, UnknownPeerError.reason)):
            self._outdated = unknown.sentence

    def note_reloaded(self) -> None:
        """The site's file was read again: what was wrong with an earlier one no longer matters."""
        self._take(None, "configuration")

    def cause_from(self, peer: str) -> OpenRefusal | None:
        """Of those, the one that says most: a quarantine only follows from others, and an absence may be over."""
        found = [refusal for refusal in reversed(self.open) if refusal.peer == peer]
        return min(
            found,
            key=lambda one: (one.reason in ABSENCES, one.reason == QuarantinedError.reason),
            default=None,
        )

    @property
    def refused(self) -> Counter[str]:
        """`by_reason`, without the absences."""
        return Counter({reason: count for reason, count in self.by_reason.items() if reason not in ABSENCES})

    @property
    def open_absences(self) -> list[str]:
        """A sentence for each peer that is still out of reach."""
        return [each.sentence for each in self.open if each.reason in ABSENCES]

    @property
    def open_by_reason(self) -> Counter[str]:
        """How many refusals still matter, by reason. Absences do not count."""
        counts: Counter[str] = Counter()
        for refusal in self.open:
            if refusal.reason not in ABSENCES:
                counts[refusal.reason] += refusal.num_times
        return counts

    @property
    def last_open(self) -> str | None:
        """The latest refusal that still matters, and is no absence."""
        return next((each.sentence for each in reversed(self.open) if each.reason not in ABSENCES), None)
