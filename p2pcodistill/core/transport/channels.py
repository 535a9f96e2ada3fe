"""Tracks the connections with one peer, and decides which of them carries the session. It has no sockets.

A *channel* is the result of one dial: a control and a bulk connection (*lanes*), under an id that is never reused. Both
sides may dial at the same time, so there may be two channels; one carries payloads, and the other is on standby. If each
side chose for itself, payloads would be reordered, and one side could lose what the other counts as delivered. So the
side with the lower key *picks*: it picks one of the complete channels, announces that on both lanes ahead of any payload,
and keeps it until it is lost. The other side follows. Hence both see the same sessions, one for each time that a channel
is picked.

Each process that runs a transport draws a session id. A greeting with a new id means that the peer's process was
replaced: its old channels are dropped at once, and the old id is no longer accepted, so that two processes with one key
do not alternate. The old process is only accepted again once the new one has been gone for a while.

Methods return steps for the caller to carry out, in order.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Any, TypeAlias

from p2pcodistill.core.transport.bandwidth import Lane, LinkEstimate
from p2pcodistill.core.transport.base import Closed, Opened, Rejected
from p2pcodistill.core.transport.streams import Streams
from p2pcodistill.errors import MalformedError, ReplayedError

_MAX_RETIRED_SESSIONS = 64
RETURN_AFTER_S = 300.0
"""How long a process must be gone before the one that it replaced is accepted again."""


@dataclass(eq=False, slots=True)
class Channel:
    """The connections of one dial, by either side.

    `routes` is how the caller reaches each connection, by its number. `greeted` are the lanes on which the peer has
    greeted, and `greeted_s` is when this side did on the control lane. `heard_s` is when anything last arrived from the
    peer on either lane: a large payload may keep one busy for longer than a peer may be silent. `broken` says why nothing
    can be sent any more; what is still on its way in, perhaps a peer's last message, has until the next `expire` but one
    to arrive. `streams` count bulk, out and in, and `queued` tracks the bulk that libzmq may still hold.
    `has_heard_goodbye` means that the peer has sent BYE, and `was_turned_away` that it did so before it greeted.
    """

    peer: str
    id: bytes
    dialled: bool
    heard_s: float
    session: bytes | None = None
    routes: dict[int, Any] = field(default_factory=dict)
    greeted: set[Lane] = field(default_factory=set)
    greeted_s: float = 0.0
    broken: str | None = None
    was_broken: bool = False
    streams: Streams = field(default_factory=lambda: Streams(LinkEstimate()))
    queued: list[Any] = field(default_factory=list)
    has_heard_goodbye: bool = False
    was_turned_away: bool = False

    @property
    def complete(self) -> bool:
        """Whether both lanes have exchanged greetings."""
        return len(self.greeted) == len(Lane)


@dataclass(frozen=True, slots=True)
class Pick:
    """Notify the peer, on both lanes of `channel`, that the session runs there."""

    channel: Channel


@dataclass(frozen=True, slots=True)
class Drop:
    """`channel` is out of use: notify the peer if that is still possible, and release its connections."""

    channel: Channel
    why: str


Step: TypeAlias = Opened | Closed | Rejected | Pick | Drop


class PeerChannels:
    """The channels with one peer. `picks`: this side's key is the lower one. `run` is how the sessions of this run begin."""

    def __init__(self, peer: str, *, picks: bool, run: bytes = b"") -> None:
        self.peer = peer
        self.picks = picks
        self._run = run
        self.channels: list[Channel] = []
        self.in_use: Channel | None = None
        self.session: bytes | None = None
        """The session id of the peer's newest process."""
        self._heard_s = 0.0  # when that process was last heard on a channel that is now lost
        self._retired: deque[bytes] = deque(maxlen=_MAX_RETIRED_SESSIONS)

    def add(self, channel: Channel) -> None:
        """A dial begins, by either side."""
        self.channels.append(channel)

    def greet(self, channel: Channel, lane: Lane, session: bytes) -> list[Step]:
        """The peer greeted on `lane` of `channel`, from the process whose session id is `session`."""
        if channel not in self.channels:
            return []
        stands_in = session in self._retired and self._is_gone(channel.heard_s)
        if stands_in:
            self._retired.remove(session)
        if session in self._retired:
            why = f"{self.peer} was replaced by a newer process: do two processes hold its key?"
            return [Rejected(self.peer, ReplayedError.reason, why), *self.lose(channel, why)]
        is_foreign = not session.startswith(self._run)
        if is_foreign and any(
            c.session is not None and c.session.startswith(self._run) for c in self.channels
        ):
            why = f"a process of {self.peer} that belongs to another run has its key: give that run a key of its own"
            return [Rejected(self.peer, ReplayedError.reason, why), *self.lose(channel, why)]
        steps: list[Step] = []
        if self.session not in (None, session):
            if not stands_in and not is_foreign:  # else the other may come back, and replace this one again
                self._retired.append(self.session)
            old = [c for c in self.channels if c.session is not None]
            steps += self._lose_all(old, f"the process of {self.peer} was replaced")
        self.session = session
        if not channel.dialled:
            others = [c for c in self.channels if c is not channel and not c.dialled]
            steps += self._lose_all(others, f"{self.peer} has connected again")
        if channel in self.channels:  # its other lane may have reached the process that was replaced
            channel.session = session
            channel.greeted.add(lane)
            steps += self._pick()
        return steps

    def follow(self, channel: Channel) -> list[Step]:
        """The peer says that the session runs on `channel`."""
        if channel is self.in_use or channel not in self.channels:
            return []
        if self.picks or len(channel.routes) < len(Lane):
            why = f"{self.peer} picks a connection that is not its to pick"
            return [Rejected(self.peer, MalformedError.reason, why)]
        steps = self.lose(self.in_use, f"{self.peer} has moved to another connection") if self.in_use else []
        self.in_use = channel
        return [*steps, Opened(self.peer)]

    def lose(self, channel: Channel, why: str) -> list[Step]:
        """`channel` is gone or given up."""
        if channel not in self.channels:
            return []
        self.channels.remove(channel)
        if channel.session is not None and channel.session == self.session:
            self._heard_s = max(self._heard_s, channel.heard_s)
        steps: list[Step] = [Drop(channel, why)]
        if channel is self.in_use:
            self.in_use = None
            steps += [Closed(self.peer, why, channel.has_heard_goodbye), *self._pick()]
        return steps

    def expire(self, now_s: float, silence_timeout_s: float) -> list[Step]:
        """Give up the channels that were already broken at the last call, or have been silent for too long."""
        over = [c for c in self.channels if c.was_broken or now_s - c.heard_s > silence_timeout_s]
        for channel in self.channels:
            channel.was_broken = channel.broken is not None
        return self._lose_all(over, f"{self.peer} was silent for {silence_timeout_s:g} s")

    def forgive(self, now_s: float) -> None:
        """Count silence from now on only."""
        for channel in self.channels:
            channel.heard_s = now_s

    def abandon(self) -> None:
        """Forget every channel, because this side is closing."""
        self.channels.clear()
        self.in_use = None

    def _is_gone(self, now_s: float) -> bool:
        """Whether the peer's newest process has had no channel for long."""
        has_channel = any(c.session == self.session for c in self.channels)
        return not has_channel and now_s - self._heard_s >= RETURN_AFTER_S

    def _lose_all(self, channels: list[Channel], why: str) -> list[Step]:
        for channel in channels:  # before the first is lost, so that none of the others is picked
            channel.broken = channel.broken or why
        return [step for channel in channels for step in self.lose(channel, channel.broken or why)]

    def _pick(self) -> list[Step]:
        if not self.picks or self.in_use is not None:
            return []
        self.in_use = next((c for c in self.channels if c.complete and c.broken is None), None)
        return [Opened(self.peer), Pick(self.in_use)] if self.in_use is not None else []
