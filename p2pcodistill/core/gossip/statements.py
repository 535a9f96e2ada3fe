"""Spreads small signed *statements*, such as the list of members, to all members. Only each signer's newest statement on
a topic is kept.

A *topic* defines who may sign, and the maximum size. When a session begins, each side subscribes to its topics, with the
serial numbers that it has. From then on it is sent whatever is newer, and forwards that to its other peers. So a
statement also reaches members that were offline when it was made, and its signer need not be online.

A statement is trusted for its signature, whichever peer forwards it. The signature covers the run, the topic, the signer
and the serial number.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field

from p2pcodistill.core.checkpoint.manifest import MAX_COUNTER
from p2pcodistill.core.gossip.codec import send, statement_text
from p2pcodistill.core.gossip.events import Action, KeepStatement, Report
from p2pcodistill.core.gossip.messages import MAX_SIGNERS, MAX_STATEMENT_BYTES, Statement, Subscribe
from p2pcodistill.core.identity import PublicIdentity
from p2pcodistill.core.telemetry import node_events
from p2pcodistill.core.transport.rate_limit import TokenBucket
from p2pcodistill.errors import (
    FloodedError,
    MalformedError,
    OversizedError,
    RefusedError,
    ReplayedError,
    SignatureError,
    UnaskedError,
    UnknownPeerError,
)

MAX_STATEMENTS_PER_S = 1.0
MAX_BURST_STATEMENTS = 100.0
"""Limits on the new statements of one signer on one topic: each is written to disk, and sent to all peers."""


@dataclass(frozen=True, slots=True)
class Topic:
    """The rules for one kind of statement.

    `noun` names it in refusals. `signers` may sign it (None: every member). `check` is called once the signature has been
    verified, and raises RefusedError for a statement that this site does not accept. `precedes_agreement`: it is also
    exchanged with peers of the same run that are refused for their members or topology, because it may settle that.
    `verify` takes the place of `signers` and their keys as members: it raises RefusedError unless a statement is genuine.
    `describes_site`: a member that only relays does not get it, although it precedes agreement.
    """

    noun: str
    max_bytes: int = MAX_STATEMENT_BYTES
    signers: Collection[str] | None = None
    check: Callable[[Statement], object] | None = None
    precedes_agreement: bool = False
    verify: Callable[[Statement], object] | None = None
    describes_site: bool = False


def sign_statement(
    sign: Callable[[bytes], bytes], run: str, topic: str, signer: str, serial: int, body: bytes
) -> Statement:
    """The statement that `signer` makes in `run`, where `sign` signs with its identity."""
    return Statement(topic, signer, serial, body, sign(statement_text(run, topic, signer, serial, body)))


def verify_statement(statement: Statement, run: str, public: PublicIdentity) -> None:
    """Raise SignatureError unless `public` has signed this statement in `run`."""
    text = statement_text(run, statement.topic, statement.signer, statement.serial, statement.body)
    public.verify(statement.signature, text)


@dataclass(slots=True)
class _Peer:
    """Serial numbers by topic and signer, within one session."""

    told: dict[str, dict[str, int]]
    """What this site held when it subscribed."""
    holds: dict[str, dict[str, int]] = field(default_factory=dict)
    """What the peer holds, of the topics to which it has subscribed."""


class Statements:
    """The newest statements that one site holds, and which of them its peers still need."""

    def __init__(
        self,
        site: str,
        run: str,
        members: Mapping[str, PublicIdentity],
        topics: Mapping[str, Topic],
        held: Iterable[Statement],
        *,
        sign: Callable[[bytes], bytes],
    ) -> None:
        """`members` may get new keys outside. Statements `held` in the store only count if they are still valid."""
        self._site, self._run, self._members, self._topics, self._sign = site, run, members, topics, sign
        self._held: dict[str, dict[str, Statement]] = {topic: {} for topic in topics}
        self._peers: dict[str, _Peer] = {}
        self._revoked: set[str] = set()
        self._buckets: defaultdict[tuple[str, str], TokenBucket] = defaultdict(
            lambda: TokenBucket(MAX_STATEMENTS_PER_S, MAX_BURST_STATEMENTS)
        )
        for statement in held:
            self.add(statement)

    def has_topic(self, topic: str) -> bool:
        """Whether this site exchanges statements on `topic`."""
        return topic in self._topics

    def newest(self, topic: str) -> Mapping[str, Statement]:
        """The statements that count on this topic, by signer."""
        return self._held[topic]

    def is_held_by(self, peer: str, statement: Statement) -> bool:
        """Whether `peer` is known to hold this statement or a newer one, or has been sent it in its present session."""
        holds = self._peers[peer].holds if peer in self._peers else {}
        return holds.get(statement.topic, {}).get(statement.signer, 0) >= statement.serial

    # --- peers -------------------------------------------------------------------------------------------------------

    def is_open(self, peer: str) -> bool:
        """Whether statements are exchanged with `peer` now."""
        return peer in self._peers

    def open(self, peer: str, *, agrees: bool) -> list[Action]:
        """`peer` has said hello, and knows of statements. `agrees`: it has the same members and topology."""
        told = {
            name: {signer: statement.serial for signer, statement in self._held[name].items()}
            for name, topic in self._topics.items()
            if agrees or topic.precedes_agreement
        }
        self._peers[peer] = _Peer(told)
        return [send(peer, Subscribe(name, tuple(serials.items()))) for name, serials in told.items()]

    def close(self, peer: str) -> None:
        """Nothing more is exchanged with `peer` in this session."""
        self._peers.pop(peer, None)

    def revoke(self, member: str) -> None:
        """What `member` has signed no longer counts, and is not passed on."""
        self.close(member)
        self._revoked.add(member)
        for name, held in self._held.items():
            if self._topics[name].verify is None:  # otherwise the signer's key is not that of the member
                held.pop(member, None)

    def restore(self, member: str) -> None:
        """What `member` signs counts again."""
        self._revoked.discard(member)

    def receive(self, peer: str, message: Statement | Subscribe, now_s: float) -> list[Action]:
        """What follows from a message of `peer`. Raises RefusedError if the peer is at fault."""
        if peer not in self._peers:
            raise MalformedError(
                f"{peer} speaks of statements, which its version of the protocol does not have"
            )
        if isinstance(message, Subscribe):
            return self._subscribe(peer, message)
        return self._hear(peer, message, now_s)

    def _subscribe(self, name: str, request: Subscribe) -> list[Action]:
        peer = self._peers[name]
        if request.topic not in peer.told:
            return []  # this site does not have the topic
        if request.topic in peer.holds:
            raise MalformedError(f"{name} subscribed to {request.topic!r} twice in one session")
        peer.holds[request.topic] = dict(request.serials)
        return [action for held in self._held[request.topic].values() for action in self._tell([name], held)]

    def _hear(self, name: str, statement: Statement, now_s: float) -> list[Action]:
        peer, signer = self._peers[name], statement.signer
        if statement.topic not in peer.told:
            raise UnaskedError(f"{name} sent a statement on {statement.topic!r}, which it was not asked for")
        topic = self._topics[statement.topic]
        what = f"{name} sent {topic.noun} {statement.serial} in the name of {signer!r}"
        if statement.serial <= (told := peer.told[statement.topic].get(signer, 0)):
            raise ReplayedError(f"{what}, although it had been told that this site has number {told}")
        is_void = signer in self._revoked and topic.verify is None
        if statement.serial <= self._serial_of(statement.topic, signer) or is_void:
            return []  # somebody else was faster, or the peer cannot know that it is of no interest here
        try:
            self._verify(statement)
        except RefusedError as error:
            # Two honest sites may list different keys for a third one, unless the topic names who signs.
            is_of_member = topic.signers is None and topic.verify is None
            if isinstance(error, SignatureError) and signer != name and is_of_member:
                return [Report(node_events.Refused(name, error.reason, f"{what}: {error}"))]
            raise type(error)(f"{what}: {error}") from None
        if statement.topic in peer.holds:
            holds = peer.holds[statement.topic]
            holds[signer] = max(statement.serial, holds.get(signer, 0))
        try:
            if not self._buckets[statement.topic, signer].take(now_s):
                raise FloodedError(
                    f"{signer} signs more than {60 * MAX_STATEMENTS_PER_S:.0f} of them a minute"
                )
            return self._accept(statement)
        except RefusedError as error:  # the signer's fault, or this site's own choice
            return [Report(node_events.Refused(name, error.reason, f"{what}: {error}"))]

    # --- statements --------------------------------------------------------------------------------------------------

    def declare(self, topic: str, body: bytes) -> list[Action]:
        """Sign `body` as this site's next statement on `topic`."""
        serial = min(MAX_COUNTER, self._serial_of(topic, self._site) + 1)
        return self.add(sign_statement(self._sign, self._run, topic, self._site, serial, body))

    def add(self, statement: Statement) -> list[Action]:
        """Take a statement that did not come from a peer. It is judged like any other, and ignored unless it is newer."""
        topic = self._topics.get(statement.topic)
        if topic is None or statement.serial <= self._serial_of(statement.topic, statement.signer):
            return []
        try:
            self._verify(statement)
            return self._accept(statement)
        except RefusedError as error:
            why = f"{topic.noun} {statement.serial} of {statement.signer!r}: {error}"
            return [Report(node_events.Refused(None, error.reason, why))]

    def _serial_of(self, topic: str, signer: str) -> int:
        held = self._held[topic].get(signer)
        return 0 if held is None else held.serial

    def _verify(self, statement: Statement) -> None:
        topic, signer = self._topics[statement.topic], statement.signer
        if len(statement.body) > topic.max_bytes:
            raise OversizedError(f"it has {len(statement.body)} bytes, over the cap of {topic.max_bytes}")
        if topic.verify is not None:
            topic.verify(statement)
            return
        if signer not in self._members or (topic.signers is not None and signer not in topic.signers):
            raise UnknownPeerError(f"{signer!r} may not sign that")
        try:
            verify_statement(statement, self._run, self._members[signer])
        except SignatureError:
            raise SignatureError(f"{signer} has not signed that for this run") from None

    def _accept(self, statement: Statement) -> list[Action]:
        held, check = self._held[statement.topic], self._topics[statement.topic].check
        if statement.signer not in held and len(held) >= MAX_SIGNERS:
            raise OversizedError(f"those of {MAX_SIGNERS} members are held already")
        if check is not None:
            check(statement)
        held[statement.signer] = statement
        # Peers first: a site may act on a statement in a way that ends its sessions.
        return [*self._tell(self._peers, statement), KeepStatement(statement)]

    def _tell(self, names: Iterable[str], statement: Statement) -> list[Action]:
        actions: list[Action] = []
        for name in names:
            holds = self._peers[name].holds.get(statement.topic)
            if holds is not None and holds.get(statement.signer, 0) < statement.serial:
                holds[statement.signer] = statement.serial
                actions.append(send(name, statement))
        return actions
