"""What a node finds out about its own script's run, and from the cards of the other members."""

from __future__ import annotations

from dataclasses import field
from typing import Any

from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.words import named


class ScriptCompared(Event, name="script-compared"):
    """The `verdict` on a script's run of `step` updates against its lone run, and the last validation figures of both.

    If the verdict is `unknown`, the event says `why`. That never leaves the site."""

    step: int
    verdict: str
    why: str | None = None
    together: dict[str, float] = field(default_factory=dict)
    alone: dict[str, float] = field(default_factory=dict)
    sample: dict[str, Any] | None = None
    """What these rest on, as in an entry of `against_alone`; None if that is not known."""


class CardNoticed(Event, name="card-noticed"):
    """What the user should know of the card of `member`. `kind` is `failure`, `script` or `withheld`. Empty `words` take
    an earlier notice back."""

    member: str
    kind: str
    words: str


class FiguresAwaited(Event, name="figures-awaited"):
    """The site has finished, and stays for at most `timeout_s`, until the cards of these `members` have their figures."""

    members: list[str]
    timeout_s: float

    @property
    def in_words(self) -> str:
        """For the node's output."""
        members = ", ".join(map(named, self.members))
        return f"stays up to {self.timeout_s:,.0f} s (linger_s) for the last figures of {members}"
