"""Manages the sessions with peers: the handshake, the quarantine of misbehaving peers, and liveness checks.

**Sessions.** A session begins when the transport opens it, and is *ready* once the peer's hello has been accepted. A
hello counts once its second half (`Terms`) is there. A session that one side has refused carries no messages until the
transport opens a new one. Only the side that refused can end this, with another hello, which the other side answers with
its own. If both have refused, the hello of the side that relents first is kept until the other one relents too. A session
that is refused only for its members or topology still carries `statements`, one of which may be a newer list of members.

**Trust.** A peer that keeps sending what is refused is ignored (quarantined) for a while, and for twice as long each
further time. That takes many refusals within a short time: two sites that disagree, or a machine that has lost its stored
state, cause one now and then. Floods of sessions, or of messages other than chunks, are refused as well. A revoked member
stays out until it is restored.

**Health.** A peer that has been silent for a while is pinged. If it answers none of several pings it is *suspect*: it
keeps its session, which only the transport can end, but downloads prefer other peers. A ping is also sent when a session
begins and at long intervals after that, whatever the traffic, to measure the round trip.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import NamedTuple

from p2pcodistill.core.gossip import messages
from p2pcodistill.core.gossip.codec import (
    decode_message,
    is_about_session,
    is_about_statements,
    send,
)
from p2pcodistill.core.gossip.events import Action, PassToService, Report
from p2pcodistill.core.gossip.fetching.transfers import ChunkScheduler
from p2pcodistill.core.gossip.handshake import DigestMismatchError, Handshake, other_protocol
from p2pcodistill.core.gossip.messages import HELLO_VERSION, Hello
from p2pcodistill.core.gossip.statements import Statements
from p2pcodistill.core.telemetry import node_events
from p2pcodistill.core.transport.base import RefusalCause
from p2pcodistill.core.transport.rate_limit import TokenBucket
from p2pcodistill.core.words import named
from p2pcodistill.errors import (
    FloodedError,
    HelloMismatchError,
    MalformedError,
    OversizedError,
    QuarantinedError,
    RefusedError,
    RevokedError,
)

NUM_PINGS_UNTIL_SUSPECT = 3
MEASURE_INTERVALS = 12
"""A round trip is measured at least once in this many ping intervals."""

MAX_REFUSALS = 20
REFUSAL_MEMORY_S = 60.0
FIRST_QUARANTINE_S = 60.0
MAX_QUARANTINE_S = 3600.0
MAX_MESSAGES_PER_S = 500.0
MAX_BURST_MESSAGES = 10_000.0
MAX_SESSIONS_PER_S = 1.0
MAX_BURST_SESSIONS = 100.0
"""The limit on new sessions leaves room for a link that breaks every few seconds, which is nobody's fault."""
FOLLOW_COST = 20.0
"""A `Follow` counts as this many messages: small as it is, it may be answered with a manifest."""
WANT_COST = 1 / 32
"""Each chunk that a `Want` asks for counts as this many messages."""
SERVICE_COST = 1 / 16
"""A service's message counts as this many messages: one step of training may take several for each member."""
MAX_BROKEN_CHAINS = 3
"""How many chains of an origin in a row may turn out to be unusable: a disk or a process here may be at fault."""
BROKEN_MEMORY_S = 3600.0
"""Two broken chains are in a row if at most this time lies between them: sound chains are not reported."""

BLAMED = frozenset((MalformedError.reason, OversizedError.reason, FloodedError.reason))
"""What the transport refuses that can only be the fault of whoever holds the key. `replayed` is not among it: if two
machines share a key, the older one gets that refusal whenever it dials, and the newer one would be shut out for that. Nor
is what an honest site runs into again and again until somebody corrects a file or installs another release: `unknown-peer`,
`unresolved`, `revoked`, `hello-mismatch`."""
_REASONS = frozenset(error.reason for error in RefusedError.__subclasses__())


class _State(Enum):
    AWAITING_HELLO = auto()
    READY = auto()
    REFUSED = auto()
    REFUSED_BY_PEER = auto()


@dataclass(slots=True)
class _Ready:
    """A ready session."""

    heard_s: float
    pinged_s: float = -math.inf
    due_s: float = math.inf
    """When to look again whether the peer is silent."""
    pings: dict[int, float] = field(default_factory=dict)
    """When the pings under way were sent, by nonce."""
    is_suspect: bool = False
    disputed: set[str] = field(default_factory=set)
    """The origins for which the peer has another key, which may be the fault of neither side."""
    reminder: str | None = None
    """The peer's own frame that the peer was shown, because it has lost its memory."""


@dataclass(slots=True)
class _Record:
    """What is held against a peer, from one session to the next. It is in quarantine `until_s`."""

    messages: TokenBucket = field(default_factory=lambda: TokenBucket(MAX_MESSAGES_PER_S, MAX_BURST_MESSAGES))
    sessions: TokenBucket = field(default_factory=lambda: TokenBucket(MAX_SESSIONS_PER_S, MAX_BURST_SESSIONS))
    refused_s: deque[float] = field(default_factory=lambda: deque(maxlen=MAX_REFUSALS))
    num_quarantines: int = 0
    until_s: float | None = None
    reason: str = ""
    num_broken: int = 0
    broken_s: float = 0.0


class SessionHooks(NamedTuple):
    """The callbacks from the sessions into the rest of the protocol. The last argument, where it is a number, is the
    time."""

    hello_to: Callable[[str], Hello]
    """What to say first to this peer."""
    enter: Callable[[str, Hello, float], list[Action]]
    """A peer has become ready with this hello."""
    obey: Callable[[str, messages.Message, float], list[Action]]
    """A ready peer says something that is not about the session itself. May raise RefusedError."""
    leave: Callable[[str, str, float], list[Action]]
    """A peer is no longer ready, and why."""


class Sessions:
    """All sessions of one site. A peer that is silent for `ping_interval_s` is pinged, and the results are passed to
    `transfers`."""

    def __init__(
        self,
        handshake: Handshake,
        transfers: ChunkScheduler,
        statements: Statements,
        hooks: SessionHooks,
        *,
        ping_interval_s: float,
    ) -> None:
        self._handshake, self._transfers, self._hooks = handshake, transfers, hooks
        self._statements, self._ping_interval_s = statements, ping_interval_s
        self.ready: dict[str, _Ready] = {}
        """The peers whose hello was accepted in the current session, in the order of their hellos."""
        self.revoked: dict[str, str] = {}
        """The members that are not trusted, and why."""
        self._states: dict[str, _State] = {}
        self._half_hellos: dict[str, Hello] = {}
        self._unanswered: dict[str, Hello] = {}  # if that was the last thing said in a refused session
        self._records: defaultdict[str, _Record] = defaultdict(_Record)
        self._nonce = 0

    def tick(self, now_s: float) -> list[Action]:
        """Time has passed."""
        return [*self._tick_health(now_s), *self._tick_sessions(now_s)]

    def receive(
        self, peer: str, payload: messages.Payload, now_s: float, digest: bytes | None = None
    ) -> list[Action]:
        """What follows from a payload of `peer`. What is not acceptable is refused, and counted. For `digest`, see
        `PayloadReceived`."""
        session = self.ready.get(peer)
        actions: list[Action] = []
        try:
            if session is None:
                if self._statements.is_open(peer) and is_about_statements(payload):
                    return self._obey(peer, decode_message(payload), now_s)
                return self._await_hello(peer, payload, now_s)
            message = decode_message(payload)
            if digest is not None and type(message) is messages.Chunk:
                message = messages.Chunk(message.frame_id, message.index, message.data, digest)
            if session.is_suspect:
                session.is_suspect = False
                self._transfers.suspect(peer, is_suspect=False)
                actions.append(Report(node_events.PeerRecovered(peer, now_s - session.heard_s)))
            session.heard_s = now_s
            return actions + self._obey(peer, message, now_s)
        except RefusedError as error:
            return actions + self.refuse(peer, error, now_s)

    def _obey(self, peer: str, message: messages.Message, now_s: float) -> list[Action]:
        if type(message) is messages.Chunk:  # not counted: it is refused unless it was asked for
            return self._hooks.obey(peer, message, now_s)
        self._count_message(peer, message, now_s)
        match message:
            case messages.Ping(nonce):
                return [send(peer, messages.Pong(nonce))]
            case messages.Pong(nonce):
                if (sent_s := self.ready[peer].pings.pop(nonce, None)) is not None:
                    self._transfers.links[peer].observe_rtt(now_s - sent_s)
                elif not 0 < nonce <= self._nonce:  # otherwise it had been given up
                    raise MalformedError(f"{peer} answered a ping that was never sent")
                return []
            case messages.Statement() | messages.Subscribe():
                return self._statements.receive(peer, message, now_s)
            case messages.ServiceMessage() | messages.ServicePiece():
                return [PassToService(peer, message)]
            case messages.Refusal(reason, why):
                why = f"{peer} refuses us: {why}"
                self._states[peer] = _State.REFUSED_BY_PEER
                # Any other word is the peer's own invention, and there could be any number of those.
                reason = reason if reason in _REASONS else RefusedError.reason
                return [*self._leave(peer, why, now_s), Report(node_events.Refused(peer, reason, why))]
            case Hello():
                raise MalformedError(f"{peer} sent a second hello in one session")
        return self._hooks.obey(peer, message, now_s)

    # --- sessions ----------------------------------------------------------------------------------------------------

    def open(self, peer: str, now_s: float) -> list[Action]:
        """The transport has opened a session with `peer`."""
        actions = [*self.close(peer, "a new session took its place", now_s), *self._say_hello(peer)]
        self._transfers.reconnect(peer)
        if not self._records[peer].sessions.take(now_s):
            error = FloodedError(f"{peer} begins more than {60 * MAX_SESSIONS_PER_S:.0f} sessions a minute")
            actions += self.refuse(peer, error, now_s)
        return actions

    def close(self, peer: str, why: str, now_s: float) -> list[Action]:
        """The transport's session with `peer` is over."""
        for known in (self._states, self._half_hellos, self._unanswered):
            known.pop(peer, None)
        return self._leave(peer, why, now_s)

    def _say_hello(self, peer: str) -> list[Action]:
        self._states[peer] = _State.AWAITING_HELLO
        return [send(peer, self._hooks.hello_to(peer)), send(peer, self._handshake.terms)]

    def _await_hello(self, peer: str, payload: messages.Payload, now_s: float) -> list[Action]:
        """`peer`, which is not ready, says something. Raises RefusedError."""
        if (half := self._half_hellos.pop(peer, None)) is not None:
            second = decode_message(payload)
            terms = second if isinstance(second, messages.Terms) else None
            return self._take_hello(peer, replace(half, terms=terms), now_s)
        state = self._states.get(peer)
        is_refused = state is not _State.AWAITING_HELLO
        if state is None or (is_refused and not is_about_session(payload)):
            return []
        message = decode_message(payload)
        self._unanswered.pop(peer, None)  # it says hello anew, or has refused the session itself
        if isinstance(message, Hello):
            if message.protocol_version != HELLO_VERSION:  # nothing follows that could be understood
                return self._take_hello(peer, message, now_s)
            self._half_hellos[peer] = message
        elif is_refused:
            return []
        elif isinstance(message, messages.Ballast):  # somebody checks the link, and wants no more than that
            self._count_message(peer, message, now_s)
        else:
            raise MalformedError(f"{peer} sent {type(message).__name__} before its hello")
        return []

    def _take_hello(self, peer: str, hello: Hello, now_s: float) -> list[Action]:
        if self._states[peer] is _State.AWAITING_HELLO:
            return self._greet(peer, hello, now_s)
        self._unanswered[peer] = hello
        if self._states[peer] is _State.REFUSED:
            return []  # it is answered once this site no longer refuses it
        # It may change its mind, but only now and then: each time it is told as much as in a new session.
        return [*self._greet_again(peer, now_s), *self.count_refusal(peer, FloodedError.reason, now_s)]

    def _greet(self, peer: str, hello: Hello, now_s: float) -> list[Action]:
        """`peer` said hello: it becomes ready, or is refused."""
        if refusal := self._shut_out_if_distrusted(peer, now_s):
            return refusal
        try:
            self._handshake.check(peer, hello)
        except HelloMismatchError as error:
            return self._shut_out(peer, error, now_s) + self._open_statements(peer, hello, agrees=False)
        self._states[peer], self.ready[peer] = _State.READY, _Ready(heard_s=now_s)
        return [
            Report(node_events.PeerConnected(peer)),
            *([] if self._ping_interval_s == math.inf else [self._ping(peer, now_s)]),
            *self._hooks.enter(peer, hello, now_s),
            *self._open_statements(peer, hello, agrees=True),
        ]

    def _open_statements(self, peer: str, hello: Hello, *, agrees: bool) -> list[Action]:
        if other_protocol(peer, hello) or hello.run != self._handshake.run:
            return []
        return self._statements.open(peer, agrees=agrees)

    def _greet_again(self, peer: str, now_s: float) -> list[Action]:
        """The side that refused the session no longer does: begin it again."""
        if self._states.get(peer) not in (_State.REFUSED, _State.REFUSED_BY_PEER):
            return []
        hello = self._unanswered.pop(peer, None)
        greeting = self._say_hello(peer)
        return greeting if hello is None else greeting + self._greet(peer, hello, now_s)

    def _leave(self, peer: str, why: str, now_s: float) -> list[Action]:
        """If `peer` was ready, it no longer is."""
        self._statements.close(peer)
        return [] if self.ready.pop(peer, None) is None else self._hooks.leave(peer, why, now_s)

    def _shut_out(self, peer: str, error: RefusedError, now_s: float) -> list[Action]:
        """Refuse the session, and say so."""
        self._states[peer] = _State.REFUSED
        cause = RefusalCause.DIGESTS_DIFFER if isinstance(error, DigestMismatchError) else None
        return [
            *self._leave(peer, str(error), now_s),
            send(peer, messages.Refusal(error.reason, str(error)[: messages.MAX_WHY_CHARS])),
            Report(node_events.Refused(peer, error.reason, str(error)), cause),
        ]

    def _tick_sessions(self, now_s: float) -> list[Action]:
        """Peers whose quarantine is over may come back."""
        actions: list[Action] = []
        for peer, record in self._records.items():
            if record.until_s is not None and now_s >= record.until_s:
                record.until_s = None
                actions += self._greet_again(peer, now_s)
        return actions

    # --- trust -------------------------------------------------------------------------------------------------------

    def revoke(self, member: str, why: str, now_s: float) -> list[Action]:
        """`member` stays out until it is restored."""
        self.revoked[member] = why
        self._statements.revoke(member)
        actions: list[Action] = [Report(node_events.MemberTrustChanged(member, False, why))]
        if self._states.get(member) in (_State.AWAITING_HELLO, _State.READY):
            actions += self._shut_out_if_distrusted(member, now_s)
        return actions

    def restore(self, member: str, now_s: float) -> list[Action]:
        """`member` may come back, and nothing is held against it."""
        self.revoked.pop(member, None)
        self._statements.restore(member)
        self._records.pop(member, None)
        return self._greet_again(member, now_s)

    def _count_message(self, peer: str, message: messages.Message, now_s: float) -> None:
        """`peer` has sent `message` unasked. Raises FloodedError if it sends too many."""
        if type(message) is messages.Want:
            cost = max(1.0, WANT_COST * len(message.indices))
        elif isinstance(message, messages.ServiceMessage | messages.ServicePiece):
            cost = SERVICE_COST
        else:
            cost = FOLLOW_COST if type(message) is messages.Follow else 1.0
        if not self._records[peer].messages.take(now_s, cost=cost):
            raise FloodedError(f"{peer} sends more than {MAX_MESSAGES_PER_S:.0f} messages a second")

    def refuse(self, peer: str, error: RefusedError, now_s: float) -> list[Action]:
        """Report that something from `peer` is refused, and quarantine the peer if that happens too often."""
        refused = Report(node_events.Refused(peer, error.reason, str(error)))
        return [refused, *self.count_refusal(peer, error.reason, now_s)]

    def count_refusal(self, peer: str, reason: str, now_s: float) -> list[Action]:
        """Count a refusal that has already been reported, and quarantine `peer` if it is refused too often."""
        record = self._records[peer]
        record.refused_s.append(now_s)
        is_often = len(record.refused_s) == MAX_REFUSALS and now_s - record.refused_s[0] <= REFUSAL_MEMORY_S
        if not is_often or record.until_s is not None:
            return []
        duration_s = min(MAX_QUARANTINE_S, FIRST_QUARANTINE_S * 2.0**record.num_quarantines)
        record.num_quarantines = min(record.num_quarantines + 1, 30)
        record.refused_s.clear()
        record.until_s, record.reason = now_s + duration_s, reason
        quarantined = Report(node_events.PeerQuarantined(peer, reason, MAX_REFUSALS, duration_s))
        if peer not in self._states:
            return [quarantined]  # its next hello will be refused
        return [quarantined, *self._shut_out_if_distrusted(peer, now_s)]

    def blame(self, peer: str, reason: str, num_times: int, now_s: float) -> list[Action]:
        """Count `num_times` refusals that have already been reported."""
        if peer in self.revoked:
            return []  # it is shut out already
        times = range(min(num_times, MAX_REFUSALS))
        return [action for _ in times for action in self.count_refusal(peer, reason, now_s)]

    def blame_for_chain(self, origin: str, now_s: float) -> list[Action]:
        """Count a chain of frames, signed by `origin`, that could not be applied, and quarantine `origin` after several
        in a row. Each one costs a whole download, so they are too rare to reach the limit for other refusals."""
        record = self._records[origin]
        record.num_broken = record.num_broken + 1 if now_s - record.broken_s <= BROKEN_MEMORY_S else 1
        record.broken_s = now_s
        if record.num_broken <= MAX_BROKEN_CHAINS:
            return []
        why = f"{record.num_broken} chains of {named(origin)} in a row could not be applied"
        refused = Report(node_events.Refused(origin, MalformedError.reason, why))
        return [refused, *self.blame(origin, MalformedError.reason, MAX_REFUSALS, now_s)]

    def _shut_out_if_distrusted(self, peer: str, now_s: float) -> list[Action]:
        """Refuse the session if `peer` is revoked or in quarantine."""
        if peer in self.revoked:
            why = f"the key of {peer} is revoked here: {self.revoked[peer]}"
            return self._shut_out(peer, RevokedError(why), now_s)
        record = self._records.get(peer)
        if record is None or record.until_s is None:
            return []
        why = (
            f"{peer} had to be refused {MAX_REFUSALS} times (last reason: {record.reason}): it is ignored for "
            f"{max(0.0, record.until_s - now_s):.0f} s"
        )
        return self._shut_out(peer, QuarantinedError(why), now_s)

    # --- health ------------------------------------------------------------------------------------------------------

    def _tick_health(self, now_s: float) -> list[Action]:
        pings: list[Action] = []
        suspected: list[Action] = []
        interval_s = self._ping_interval_s
        for peer, session in self.ready.items():
            if now_s < session.due_s:
                continue
            session.due_s = now_s + interval_s / 2
            silent_s, unpinged_s = now_s - session.heard_s, now_s - session.pinged_s
            if min(silent_s, unpinged_s) >= interval_s or unpinged_s >= MEASURE_INTERVALS * interval_s:
                pings.append(self._ping(peer, now_s))
            if silent_s > NUM_PINGS_UNTIL_SUSPECT * interval_s and not session.is_suspect:
                session.is_suspect = True
                self._transfers.suspect(peer, is_suspect=True)
                suspected.append(Report(node_events.PeerSuspected(peer, silent_s)))
        return pings + suspected

    def _ping(self, peer: str, now_s: float) -> Action:
        session = self.ready[peer]
        self._nonce += 1
        session.pings[self._nonce] = session.pinged_s = now_s
        session.due_s = now_s + self._ping_interval_s / 2
        if len(session.pings) > NUM_PINGS_UNTIL_SUSPECT:
            del session.pings[next(iter(session.pings))]
        return send(peer, messages.Ping(self._nonce))
