"""The gossip protocol of one site as a pure state machine: events in, actions out.

No I/O, no clock, no randomness: the same events at the same times give the same actions, whether they come from ZeroMQ,
from links in memory or from a simulation in virtual time. Nothing that a peer sends makes it raise: what is not acceptable
is refused, reported and forgotten.

This module keeps who may speak, and hands what is said to whoever keeps the state that it concerns: `announcements` and
`finishing` what others have signed, `fetching` and `serving` which chunks are under way, and `publishing` and `relaying`
who is told of frames.

**Sessions.** A session begins when the transport opens it, and is *ready* once the peer's hello has been accepted. A hello
counts once its second half (`Terms`) is there; releases that only speak version 6 send something else instead, or nothing.
A session that one side has refused stays silent until the transport opens a new one. Only the side that refused can end
this, with another hello, which the other side answers with its own. If both have refused, the hello of the side that
relents first is kept until the other one relents too.

**Trust.** A peer that keeps sending what is refused is ignored for a while, and for twice as long each further time. That
takes many refusals within a short time: two sites that disagree, or a machine that has lost its memory, cause one now and
then. Floods of sessions, or of messages other than chunks, are refused as well. A revoked member stays out until it is
restored.

**Health.** A peer that has been silent for a while is pinged. If it answers none of several pings it is *suspect*: it keeps
its session, which only the transport can end, but other peers are asked before it. A ping is also sent when a session
begins and at long intervals after that, whatever the traffic, to measure the round trip.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto

from p2pcodistill.checkpoint.manifest import (
    MAX_CHUNK_BYTES,
    MAX_CREDIBLE_INCARNATION,
    SignedManifest,
    Version,
    claimed_origin,
    verify_manifest,
)
from p2pcodistill.errors import (
    ChecksumError,
    FloodedError,
    HelloMismatchError,
    MalformedError,
    OversizedError,
    QuarantinedError,
    RefusedError,
    ReplayedError,
    RevokedError,
    SchemaMismatchError,
    SignatureError,
)
from p2pcodistill.gossip import events, messages
from p2pcodistill.gossip.announcements import Accepted, Announcements, Verify
from p2pcodistill.gossip.codec import decode_message, is_about_session, send, terms_in
from p2pcodistill.gossip.events import Action, Report
from p2pcodistill.gossip.fetching import Transfers
from p2pcodistill.gossip.finishing import Finishing
from p2pcodistill.gossip.membership import Membership
from p2pcodistill.gossip.messages import HELLO_VERSION, Announce, Hello
from p2pcodistill.gossip.publishing import Publishing
from p2pcodistill.gossip.relaying import Sharing
from p2pcodistill.gossip.serving import Serving
from p2pcodistill.identity import PublicIdentity
from p2pcodistill.telemetry import node_events
from p2pcodistill.transport.bandwidth import LinkEstimate
from p2pcodistill.transport.rate_limit import TokenBucket

DEFAULT_WINDOW_BYTES = 8 * MAX_CHUNK_BYTES
"""What a link of 1 Gbit/s holds at a round trip of a quarter of a second. Each window is only as large as necessary."""
DEFAULT_STALL_TIMEOUT_S = 10.0
DEFAULT_RELAY_AFTER_S = 10.0
DEFAULT_PING_INTERVAL_S = 5.0

TERMS_TIMEOUT_S = 5.0
"""How long to wait for the second half of a hello. It is sent right behind the first, but TCP may have to
repeat it."""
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
"""Enough for a link that breaks every few seconds, which is nobody's fault."""
FOLLOW_COST = 20.0
"""A `Follow` counts as this many messages: small as it is, it may be answered with a manifest."""
WANT_COST = 1 / 32
"""Each chunk that a `Want` asks for counts as this many messages."""
MAX_BROKEN_CHAINS = 3
"""How many chains of an origin in a row may turn out to be unusable: a disk or a process here may be at fault."""
BROKEN_MEMORY_S = 3600.0
"""Two of them are in a row if no more than this lies between them: sound chains are not reported."""

_BLAMED = frozenset((MalformedError.reason, OversizedError.reason, FloodedError.reason))
"""What the transport refuses that can only be the fault of whoever holds the key. `replayed` is not among it: if two
machines share a key, the older one is told so whenever it dials, and the newer one would be shut out for that. Nor is what
an honest site runs into again and again until somebody corrects a file or installs another release: `unknown-peer`,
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
    """When those under way were sent, by nonce."""
    is_suspect: bool = False
    disputed: set[str] = field(default_factory=set)
    """The origins for which the peer has another key, which may be the fault of neither side."""
    reminder: str | None = None
    """The frame of its own that it was shown, because it has lost its memory."""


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


class Gossip:
    """What one site knows and says.

    `members` maps all sites of the run to their public identities, in the order that all agree on. `teachers` and `students`
    are this site's neighbours in the teacher graph. The rest is what the store remembers: `held` maps each teacher that has
    a chain there to the version it leads to, `own_frames` are all complete frames of this site, and `incarnation` and
    `pinned_schemas` are as last saved.

    Announced frames of more than `max_frame_bytes` are refused. At most `window_bytes` are asked of a peer and not yet
    received, and nobody may ask this site for more in one message. Requests to a peer that is silent for `stall_timeout_s`
    are made again.

    `students_of` names for every member those that may ever learn from it (it is not copied, and never changed). `chains`
    holds the frames of other origins that are in the store and were signed by the origin itself. With these, students of one
    origin help each other. A teacher without a session for `relay_after_s` is asked for through others; `relay` says whether
    this site does the same for them. A peer that is silent for `ping_interval_s` is pinged. `sign` signs with this site's
    identity, `verify` checks every manifest. `model_digest` is what peers are told of this site's model (see `Terms`).
    """

    def __init__(
        self,
        site: str,
        run: str,
        members: Mapping[str, PublicIdentity],
        teachers: Collection[str],
        students: Collection[str],
        topology_digest: bytes,
        incarnation: int,
        held: Mapping[str, Version],
        own_frames: Sequence[SignedManifest],
        pinned_schemas: Mapping[str, bytes],
        *,
        max_frame_bytes: int,
        sign: Callable[[bytes], bytes],
        window_bytes: int = DEFAULT_WINDOW_BYTES,
        stall_timeout_s: float = DEFAULT_STALL_TIMEOUT_S,
        students_of: Mapping[str, Collection[str]] | None = None,
        chains: Mapping[str, Sequence[SignedManifest]] | None = None,
        relay: bool = True,
        relay_after_s: float = DEFAULT_RELAY_AFTER_S,
        ping_interval_s: float = DEFAULT_PING_INTERVAL_S,
        verify: Verify = verify_manifest,
        model_digest: bytes = bytes(messages.MODEL_DIGEST_BYTES),
    ) -> None:
        neighbours = (*teachers, *students)
        if site not in members or site in neighbours or any(peer not in members for peer in neighbours):
            raise ValueError("a site and its neighbours must be different members of the run")
        self._site, self._teachers, self._ping_interval_s = site, tuple(teachers), ping_interval_s
        self._members = members = dict(members)  # shared by all parts, because keys may be replaced
        self._sessions: dict[str, _State] = {}
        self._ready: dict[str, _Ready] = {}
        self._half_hellos: dict[str, tuple[Hello, float]] = {}  # and when they came
        self._unanswered: dict[str, Hello] = {}  # if that was the last thing said in a refused session
        self._records: defaultdict[str, _Record] = defaultdict(_Record)
        self._revoked: dict[str, str] = {}  # and why
        self._nonce = 0
        self._membership = Membership(
            run=run, members=members, topology_digest=topology_digest, model_digest=model_digest
        )
        self._announcements = Announcements(
            run=run,
            teachers={teacher: members[teacher] for teacher in teachers},
            held=held,
            pinned_schemas=pinned_schemas,
            max_chunk_bytes=window_bytes,
            max_frame_bytes=max_frame_bytes,
            verify=verify,
        )
        self._finishing = Finishing(site, run, members, self._announcements.versions)
        self._transfers = Transfers(
            site,
            {teacher: held[teacher] for teacher in teachers if teacher in held},
            window_bytes=window_bytes,
            stall_timeout_s=stall_timeout_s,
        )
        is_student = frozenset(students)
        students = [member for member in members if member in is_student]
        self._publishing = Publishing(site, run, students, own_frames, incarnation=incarnation, sign=sign)
        self._serving = Serving(self._transfers.downloads, chains or {}, window_bytes=window_bytes)
        self._serving.hold(site, self._publishing.kept, now_s=0.0)
        self._sharing = Sharing(
            site,
            members,
            teachers,
            {} if students_of is None else students_of,
            ready=self._ready,
            announcements=self._announcements,
            transfers=self._transfers,
            serving=self._serving,
            finishing=self._finishing,
            relays=relay,
            relay_after_s=relay_after_s,
        )

    @property
    def incarnation(self) -> int:
        """The incarnation that this site publishes under."""
        return self._publishing.incarnation

    @property
    def peers_ready(self) -> tuple[str, ...]:
        """The peers whose hello was accepted in the current session, in the order of their hellos."""
        return tuple(self._ready)

    @property
    def links(self) -> dict[str, LinkEstimate]:
        """What downloads have shown of the links with peers."""
        return self._transfers.links

    @property
    def relayed_origins(self) -> tuple[str, ...]:
        """The origins whose frames this site holds only for others."""
        return tuple(self._sharing.relayed)

    @property
    def students_finished(self) -> bool:
        """Whether every trusted student has signed that its training is over, and has not been launched again since."""
        return all(self._is_done(student) for student in self._publishing.students)

    @property
    def teachers_told(self) -> bool:
        """Whether every trusted teacher has finished itself, or is ready, or its relay is. If this site has finished, they
        have then been told."""
        return all(
            teacher in self._ready or self._sharing.has_relay(teacher) or self._is_done(teacher)
            for teacher in self._teachers
        )

    @property
    def finished_teachers(self) -> tuple[str, ...]:
        """The teachers that have signed that their training is over, and have not been launched again since."""
        return tuple(name for name in self._teachers if self._finishing.statement_of(name) is not None)

    def _is_done(self, member: str) -> bool:
        return self._finishing.statement_of(member) is not None or member in self._revoked

    def frames_in_use(self, now_s: float) -> frozenset[str]:
        """The frames that the store must not prune: this site's own chain, what it relays, and what is being fetched, here
        or by a peer."""
        chains = [
            self._publishing.kept,
            *(self._serving.chains.get(origin, []) for origin in self._sharing.relayed),
        ]
        kept = [signed.frame_id for chain in chains for signed in chain]
        return frozenset((*kept, *self._transfers.downloads, *self._serving.in_use(now_s)))

    # --- events ------------------------------------------------------------------------------------------------------

    def handle(self, event: events.Event, now_s: float) -> list[Action]:
        """What follows from `event`, in order. `now_s` is monotonic; only differences matter."""
        if type(event) is events.PayloadReceived:  # by far the most common
            actions = self._receive(event.peer, event.payload, now_s)
        else:
            actions = self._handle(event, now_s)
        for action in self._transfers.next_actions(now_s):
            actions.append(action)
            if type(action) is events.AbandonFrame:
                actions += self._sharing.abandon(action.frame_id)
        return actions

    def _handle(self, event: events.Event, now_s: float) -> list[Action]:
        match event:
            case events.FetchBegun(frame_id, present):
                self._transfers.begin(frame_id, present)
            case events.FrameStored(frame_id, held):
                return self._sharing.store(frame_id, held, now_s)
            case events.Ticked():
                self._transfers.tick(now_s)
                return [*self._tick_health(now_s), *self._tick_sessions(now_s), *self._sharing.tick(now_s)]
            case events.FrameLost(frame_id):
                if self._serving.origin_of(frame_id) == self._site:
                    self._publishing.lose(frame_id)
                self._serving.lose(frame_id, now_s)
            case events.FramePublished(signed):
                actions = self._publishing.publish(signed)
                self._serving.hold(self._site, self._publishing.kept, now_s)
                return actions
            case events.PeerOpened(peer):
                return self._open(peer, now_s)
            case events.PeerClosed(peer, why):
                return self._close(peer, why, now_s)
            case events.TransportRefused(peer, reason, num_times) if reason in _BLAMED:
                return self._blame(peer, reason, num_times, now_s)
            case events.FetchRefused(frame_id, reason, why):
                if (download := self._transfers.give_up(frame_id)) is not None:
                    refused = Report(node_events.Refused(download.origin, reason, why))
                    return [events.AbandonFrame(frame_id), *self._sharing.abandon(frame_id), refused]
            case events.ChainBroken(origin):
                was_held = self._transfers.break_chain(origin)
                return [events.DropChain(origin), *(self._blame_for_chain(origin, now_s) if was_held else ())]
            case events.KeyframeUnavailable():
                return self._publishing.forgo_keyframe()
            case events.TrainingFinished():
                return self._publishing.finish()
            case events.IncarnationRaised(incarnation):
                self._publishing.incarnation = max(self.incarnation, incarnation)
            case events.MemberRevoked(member, why):
                self._revoked[member] = why
                actions = [Report(node_events.MemberTrustChanged(member, False, why))]
                if self._sessions.get(member) in (_State.AWAITING_HELLO, _State.READY):
                    actions += self._shut_out_if_distrusted(member, now_s)
                return actions + self._sharing.revoke(member)
            case events.MemberRestored(member):
                self._revoked.pop(member, None)
                self._records.pop(member, None)
                report = Report(node_events.MemberTrustChanged(member, True, "restored"))
                return [report, *self._sharing.restore(member, now_s), *self._greet_again(member, now_s)]
            case events.MemberRekeyed(member, public):
                former, self._members[member] = self._members[member], public
                self._announcements.disown(member, former)
                self._finishing.disown(member)
                for session in self._ready.values():
                    session.disputed.discard(member)
                if member in self._teachers:
                    self._transfers.disown(member)
                return [events.DropChain(member)]
        return []

    # --- messages of ready peers -------------------------------------------------------------------------------------

    def _receive(self, peer: str, payload: messages.Payload, now_s: float) -> list[Action]:
        session = self._ready.get(peer)
        actions: list[Action] = []
        try:
            if session is None:
                return self._await_hello(peer, payload, now_s)
            message = decode_message(payload)
            if session.is_suspect:
                session.is_suspect = False
                self._transfers.suspect(peer, is_suspect=False)
                actions.append(Report(node_events.PeerRecovered(peer, now_s - session.heard_s)))
            session.heard_s = now_s
            return actions + self._obey(peer, message, now_s)
        except RefusedError as error:
            return actions + self._refuse(peer, error, now_s)

    def _obey(self, peer: str, message: messages.Message, now_s: float) -> list[Action]:
        """What follows from `message` of a ready peer. Raises RefusedError."""
        if type(message) is messages.Chunk:  # not counted: it is refused unless it was asked for
            actions = self._transfers.receive(peer, message, now_s)
            if not actions:
                return []
            if type(actions[0]) is events.StoreChunk:
                return actions + self._sharing.receive(self._transfers.downloads[message.frame_id])
            return actions + self._count_refusal(peer, ChecksumError.reason, now_s)
        self._count_message(peer, message, now_s)
        match message:
            case messages.Want():
                return self._serving.answer(peer, message, now_s)
            case Announce():
                return self._hear(peer, message, now_s)
            case messages.Have():
                if (whole := self._transfers.have(peer, message)) is not None:
                    self._sharing.hear(peer, whole, has_all=True)
            case messages.Gone(frame_id):
                self._transfers.lose_source(peer, frame_id)
            case messages.Ping(nonce):
                return [send(peer, messages.Pong(nonce))]
            case messages.Pong(nonce):
                if (sent_s := self._ready[peer].pings.pop(nonce, None)) is not None:
                    self.links[peer].observe_rtt(now_s - sent_s)
                elif not 0 < nonce <= self._nonce:  # otherwise it had been given up
                    raise MalformedError(f"{peer} answered a ping that was never sent")
            case messages.CatchUp(origin=origin):
                if origin is None:
                    return self._publishing.answer(peer, message)
                return self._sharing.answer(peer, origin, message, now_s)
            case messages.NoPath(origin):
                return self._sharing.find_no_path(peer, origin)
            case messages.Follow(origin, held, claimed):
                if origin == self._site:
                    return self._publishing.follow(peer, _credible(claimed, self.incarnation), now_s)
                known = _credible(claimed, self._announcements.known_incarnation(origin))
                return self._sharing.follow(peer, messages.Follow(origin, held, known))
            case messages.Unfollow(origin):
                if origin != self._site:
                    return self._sharing.unfollow(peer, origin, now_s)
                self._publishing.unfollow(peer)
            case messages.Finished():
                return self._sharing.finish(peer, message)
            case messages.Refusal(reason, why):
                why = f"{peer} refuses us: {why}"
                self._sessions[peer] = _State.REFUSED_BY_PEER
                # Any other word is the peer's own invention, and there could be any number of those.
                reason = reason if reason in _REASONS else RefusedError.reason
                return [*self._leave(peer, why, now_s), Report(node_events.Refused(peer, reason, why))]
            case Hello():
                raise MalformedError(f"{peer} sent a second hello in one session")
        return []

    def _hear(self, peer: str, announce: Announce, now_s: float) -> list[Action]:
        """Judge an announcement, and say whose fault it is if it is refused. Raises RefusedError."""
        origin = claimed_origin(announce.body)
        if origin == self._site:
            recalled = self._announcements.verify_own(peer, origin, announce, self._members[origin])
            return self._publishing.recall(peer, recalled)
        disputed = self._ready[peer].disputed
        if self._sharing.is_over(origin) or origin in self._revoked or origin in disputed:
            if announce.num_more == 0:
                self._transfers.forgo(peer, origin)  # that was the answer
            return []  # not an offence: others cannot know that it is of no interest here
        try:
            if announce.num_more is not None:
                return self._hear_path(peer, origin, announce, now_s)
            accepted = self._announcements.accept(peer, origin, announce, now_s)
            if accepted is None:
                # If the origin has no session with this site, only others can tell it what it may have forgotten.
                return [] if origin in self._ready else self._sharing.tell_newest(peer, origin)
            self._transfers.announce(peer, accepted.frames[-1], has_all=announce.has_all)
            return self._spread(peer, accepted, has_all=announce.has_all)
        except SignatureError as error:
            if peer == origin:
                raise
            disputed.add(origin)  # it counts once, or honest sites would quarantine each other
            return self._refuse(peer, error, now_s)
        except (FloodedError, OversizedError, ReplayedError, SchemaMismatchError) as error:
            if peer == origin and isinstance(error, FloodedError):
                raise
            if peer == origin and isinstance(error, ReplayedError):
                return [*self._refuse(peer, error, now_s), *self._remind(peer)]
            # Not counted: the fault is the origin's, not the peer's, or it is about this site's own caps and schema.
            return [Report(node_events.Refused(peer, error.reason, str(error)))]

    def _hear_path(self, peer: str, origin: str, announce: Announce, now_s: float) -> list[Action]:
        try:
            asked = self._transfers.asked(peer, origin)
            accepted = self._announcements.collect(peer, origin, announce, asked, now_s)
            if accepted is None:
                return []
            self._transfers.follow(peer, accepted.frames, has_all=announce.has_all)
            actions = self._spread(peer, accepted, has_all=announce.has_all)
            return actions + self._sharing.pass_path(accepted.frames)
        finally:
            if not announce.num_more:
                self._transfers.forgo(peer, origin)

    def _spread(self, peer: str, accepted: Accepted, *, has_all: bool) -> list[Action]:
        """Pass on what `peer` has announced, and report it if it is a new version of a teacher."""
        passed = self._sharing.announce(peer, accepted, has_all=has_all)
        manifest = accepted.frames[-1].manifest
        if accepted.is_new and peer != manifest.origin:
            # Its origin may have lost its memory, and `peer` may have no session in which to remind it.
            passed += self._remind(manifest.origin)
        if not accepted.is_new or manifest.origin in self._sharing.relayed:
            return passed
        version = manifest.version
        announced = node_events.VersionAnnounced(
            manifest.origin, version.incarnation, version.step, manifest.num_bytes
        )
        pin = [events.PinSchema(manifest.origin, manifest.schema_hash)] if accepted.pins_schema else []
        return [*pin, Report(announced), *passed]

    def _remind(self, origin: str) -> list[Action]:
        """`origin` may have lost its memory: show it the newest frame that it once signed."""
        session, chain = self._ready.get(origin), self._serving.chains.get(origin)
        newest = self._announcements.newest.get(origin) or (chain[-1] if chain else None)
        if newest is None or session is None or session.reminder == newest.frame_id:
            return []
        session.reminder = newest.frame_id
        return [send(origin, Announce(newest.body, newest.signature))]

    # --- sessions ----------------------------------------------------------------------------------------------------

    def _open(self, peer: str, now_s: float) -> list[Action]:
        actions = [*self._close(peer, "a new session took its place", now_s), *self._say_hello(peer)]
        self._transfers.reconnect(peer)
        if not self._records[peer].sessions.take(now_s):
            error = FloodedError(f"{peer} begins more than {60 * MAX_SESSIONS_PER_S:.0f} sessions a minute")
            actions += self._refuse(peer, error, now_s)
        return actions

    def _close(self, peer: str, why: str, now_s: float) -> list[Action]:
        for known in (self._sessions, self._half_hellos, self._unanswered):
            known.pop(peer, None)
        return self._leave(peer, why, now_s)

    def _say_hello(self, peer: str) -> list[Action]:
        self._sessions[peer] = _State.AWAITING_HELLO
        hello = self._membership.hello(self.incarnation, self._announcements.known_incarnation(peer))
        return [send(peer, hello), send(peer, self._membership.terms)]

    def _await_hello(self, peer: str, payload: messages.Payload, now_s: float) -> list[Action]:
        """`peer`, which is not ready, says something. Raises RefusedError."""
        if (half := self._half_hellos.pop(peer, None)) is not None:
            terms = terms_in(payload)
            actions = self._take_hello(peer, replace(half[0], terms=terms), now_s)
            # Anything else is the first message of a session that has just begun.
            return actions if terms is not None else actions + self._receive(peer, payload, now_s)
        state = self._sessions.get(peer)
        is_refused = state is not _State.AWAITING_HELLO
        if state is None or (is_refused and not is_about_session(payload)):
            return []
        message = decode_message(payload)
        self._unanswered.pop(peer, None)  # it says hello anew, or has refused the session itself
        if isinstance(message, Hello):
            if message.protocol_version != HELLO_VERSION:  # nothing follows that could be understood
                return self._take_hello(peer, message, now_s)
            self._half_hellos[peer] = message, now_s
        elif is_refused:
            return []
        elif isinstance(message, messages.Ballast):  # somebody checks the link, and wants no more than that
            self._count_message(peer, message, now_s)
        else:
            raise MalformedError(f"{peer} sent {type(message).__name__} before its hello")
        return []

    def _take_hello(self, peer: str, hello: Hello, now_s: float) -> list[Action]:
        if self._sessions[peer] is _State.AWAITING_HELLO:
            return self._greet(peer, hello, now_s)
        self._unanswered[peer] = hello
        if self._sessions[peer] is _State.REFUSED:
            return []  # it is answered once this site no longer refuses it
        # It may change its mind, but only now and then: each time it is told as much as in a new session.
        return [*self._greet_again(peer, now_s), *self._count_refusal(peer, FloodedError.reason, now_s)]

    def _greet(self, peer: str, hello: Hello, now_s: float) -> list[Action]:
        """`peer` said hello: it becomes ready, or is refused."""
        if refusal := self._shut_out_if_distrusted(peer, now_s):
            return refusal
        try:
            self._membership.check(peer, hello)
        except HelloMismatchError as error:
            return self._shut_out(peer, error, now_s)
        self._sessions[peer], self._ready[peer] = _State.READY, _Ready(heard_s=now_s)
        self._finishing.greet(peer, hello.incarnation)
        self._transfers.open(peer)
        return [
            Report(node_events.PeerConnected(peer)),
            *([] if self._ping_interval_s == math.inf else [self._ping(peer, now_s)]),
            *self._publishing.open(peer, _credible(hello.known_incarnation_of_you, self.incarnation), now_s),
            *self._sharing.open(peer),
        ]

    def _greet_again(self, peer: str, now_s: float) -> list[Action]:
        """The side that refused the session no longer does: begin it again."""
        if self._sessions.get(peer) not in (_State.REFUSED, _State.REFUSED_BY_PEER):
            return []
        hello = self._unanswered.pop(peer, None)
        greeting = self._say_hello(peer)
        return greeting if hello is None else greeting + self._greet(peer, hello, now_s)

    def _leave(self, peer: str, why: str, now_s: float) -> list[Action]:
        """If `peer` was ready, it no longer is."""
        if self._ready.pop(peer, None) is None:
            return []
        self._announcements.close(peer)
        self._transfers.close(peer)
        self._publishing.close(peer)
        self._serving.close(peer, now_s)
        gone = node_events.PeerDisconnected(peer, why, self._finishing.statement_of(peer) is not None)
        return [*self._sharing.close(peer, now_s), Report(gone)]

    def _shut_out(self, peer: str, error: RefusedError, now_s: float) -> list[Action]:
        """Refuse the session, and say so."""
        self._sessions[peer] = _State.REFUSED
        return [
            *self._leave(peer, str(error), now_s),
            send(peer, messages.Refusal(error.reason, str(error)[: messages.MAX_WHY_CHARS])),
            Report(node_events.Refused(peer, error.reason, str(error))),
        ]

    def _tick_sessions(self, now_s: float) -> list[Action]:
        """Peers whose quarantine is over may come back, and half a hello will have to do."""
        actions: list[Action] = []
        for peer, record in self._records.items():
            if record.until_s is not None and now_s >= record.until_s:
                record.until_s = None
                actions += self._greet_again(peer, now_s)
        for peer, (hello, heard_s) in list(self._half_hellos.items()):
            if now_s - heard_s >= TERMS_TIMEOUT_S:
                del self._half_hellos[peer]
                actions += self._take_hello(peer, hello, now_s)
        return actions

    # --- trust -------------------------------------------------------------------------------------------------------

    def _count_message(self, peer: str, message: messages.Message, now_s: float) -> None:
        """`peer` has sent `message` unasked. Raises FloodedError if it sends too many."""
        if type(message) is messages.Want:
            cost = max(1.0, WANT_COST * len(message.indices))
        else:
            cost = FOLLOW_COST if type(message) is messages.Follow else 1.0
        if not self._records[peer].messages.take(now_s, cost=cost):
            raise FloodedError(f"{peer} sends more than {MAX_MESSAGES_PER_S:.0f} messages a second")

    def _refuse(self, peer: str, error: RefusedError, now_s: float) -> list[Action]:
        """Report that something from `peer` is refused, and quarantine the peer if that happens too often."""
        refused = Report(node_events.Refused(peer, error.reason, str(error)))
        return [refused, *self._count_refusal(peer, error.reason, now_s)]

    def _count_refusal(self, peer: str, reason: str, now_s: float) -> list[Action]:
        """The same for a refusal that has already been reported."""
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
        if peer not in self._sessions:
            return [quarantined]  # its next hello will be refused
        return [quarantined, *self._shut_out_if_distrusted(peer, now_s)]

    def _blame(self, peer: str, reason: str, num_times: int, now_s: float) -> list[Action]:
        """The same for several of them."""
        if peer in self._revoked:
            return []  # it is shut out already
        times = range(min(num_times, MAX_REFUSALS))
        return [action for _ in times for action in self._count_refusal(peer, reason, now_s)]

    def _blame_for_chain(self, origin: str, now_s: float) -> list[Action]:
        """A chain that `origin` signed could not be applied. If its replacements cannot be applied either, that is no
        accident. Each one cost a whole download, so they are too rare to be counted one by one like other refusals."""
        record = self._records[origin]
        record.num_broken = record.num_broken + 1 if now_s - record.broken_s <= BROKEN_MEMORY_S else 1
        record.broken_s = now_s
        if record.num_broken <= MAX_BROKEN_CHAINS:
            return []
        why = f"{record.num_broken} chains of {origin} in a row could not be applied"
        refused = Report(node_events.Refused(origin, MalformedError.reason, why))
        return [refused, *self._blame(origin, MalformedError.reason, MAX_REFUSALS, now_s)]

    def _shut_out_if_distrusted(self, peer: str, now_s: float) -> list[Action]:
        """Refuse the session if `peer` is revoked or in quarantine."""
        if peer in self._revoked:
            why = f"the key of {peer} is revoked here: {self._revoked[peer]}"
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
        for peer, session in self._ready.items():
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
        session = self._ready[peer]
        self._nonce += 1
        session.pings[self._nonce] = session.pinged_s = now_s
        session.due_s = now_s + self._ping_interval_s / 2
        if len(session.pings) > NUM_PINGS_UNTIL_SUSPECT:
            del session.pings[next(iter(session.pings))]
        return send(peer, messages.Ping(self._nonce))


def _credible(claimed_incarnation: int, known_incarnation: int) -> int:
    """The incarnation that somebody claims to have seen of a site, or 0 if it is too far beyond the known one."""
    is_credible = claimed_incarnation <= max(MAX_CREDIBLE_INCARNATION, known_incarnation)
    return claimed_incarnation if is_credible else 0
