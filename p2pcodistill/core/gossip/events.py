"""The inputs (events, named in the past tense) and outputs (actions, named in the imperative) of the gossip state
machine.

The node feeds events to `gossip.protocol.Gossip.handle` one by one, and carries out the actions that it returns, in order,
before it feeds the next. `peer` is always the member name of the key that the transport authenticated.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, TypeAlias

from p2pcodistill.core.checkpoint.manifest import SignedManifest, Version
from p2pcodistill.core.gossip.messages import Payload, ServiceMessage, ServicePiece, Statement
from p2pcodistill.core.identity import PublicIdentity
from p2pcodistill.core.telemetry.event import Event as TelemetryEvent
from p2pcodistill.core.telemetry.training_events import AttemptBegun, OnlyTeaches, TeacherSwapped
from p2pcodistill.core.transport.bandwidth import Lane
from p2pcodistill.core.transport.base import RefusalCause

# --- events ------------------------------------------------------------------------------------------------


class ProtocolEvent:
    """Base of all that goes in."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class PeerOpened(ProtocolEvent):
    """The transport has opened a session with `peer`: both lanes are there."""

    peer: str


@dataclass(frozen=True, slots=True)
class PeerClosed(ProtocolEvent):
    """The session with `peer` is over; whatever was under way in it is lost."""

    peer: str
    why: str


@dataclass(frozen=True, slots=True)
class PayloadReceived(ProtocolEvent):
    """`peer` sent this within the current session."""

    peer: str
    payload: Payload
    digest: bytes | None = None
    """The `digest_chunk` of its last part, if the node has computed that on another thread."""


@dataclass(frozen=True, slots=True)
class TransportRefused(ProtocolEvent):
    """The transport has refused something from `peer` `num_times`, and reported that. `reason` is as in `Refusal`."""

    peer: str
    reason: str
    num_times: int = 1


@dataclass(frozen=True, slots=True)
class OwnFrameStored(ProtocolEvent):
    """This site's checkpoint is signed and in the store.

    It is newer than all before it, or a keyframe of the newest version, which somebody needed.
    """

    signed: SignedManifest


@dataclass(frozen=True, slots=True)
class FetchBegun(ProtocolEvent):
    """The store is ready for the frame of a `BeginFetch`. `present` are the verified chunks that it already holds.

    If `only` some chunks are wanted, the download pauses once it has these, until this event comes again."""

    frame_id: str
    present: frozenset[int]
    only: frozenset[int] = frozenset()


@dataclass(frozen=True, slots=True)
class FrameStored(ProtocolEvent):
    """The frame of a `CompleteFrame` is durably in the store.

    `held` is the version that the store's chain of the frame's origin now leads to, None if there is no chain.
    """

    frame_id: str
    held: Version | None


@dataclass(frozen=True, slots=True)
class FrameLost(ProtocolEvent):
    """A frame of this site, or of another origin, is no longer in the store: it was pruned, or found damaged.

    Obligation: feed this for every frame of another origin that is pruned, and for every `ServeChunk` that finds no frame.
    """

    frame_id: str


@dataclass(frozen=True, slots=True)
class FetchRefused(ProtocolEvent):
    """The store refused the frame of a `BeginFetch`, or could not complete it. `reason` and `why` are as in `Refusal`."""

    frame_id: str
    reason: str
    why: str


@dataclass(frozen=True, slots=True)
class ChainDecodeFailed(ProtocolEvent):
    """The ranks could not apply the chain of this origin's frames that the store holds."""

    origin: str


@dataclass(frozen=True, slots=True)
class TrainingFinished(ProtocolEvent):
    """This site's training is over. It keeps serving, but learns from nobody and can make no keyframe on request."""


@dataclass(frozen=True, slots=True)
class KeyframeUnavailable(ProtocolEvent):
    """The ranks cannot make the keyframe of a `RequestKeyframe` now: the peers that are waiting for it get the existing
    frames."""


@dataclass(frozen=True, slots=True)
class IncarnationRaised(ProtocolEvent):
    """The node began a new incarnation by itself, as it does for each launch of its workers."""

    incarnation: int


@dataclass(frozen=True, slots=True)
class MemberRevoked(ProtocolEvent):
    """The key of this member is no longer trusted here. What the store holds of it stays, but nothing more is accepted.

    If it `is_retired`, only its connections are refused: its frames are still taken from others, and passed on."""

    member: str
    why: str
    is_retired: bool = False


@dataclass(frozen=True, slots=True)
class MemberRestored(ProtocolEvent):
    """The key of this member is trusted again."""

    member: str


@dataclass(frozen=True, slots=True)
class MemberRekeyed(ProtocolEvent):
    """This member, which is revoked at present, has a new public identity: whatever the old one signed is void."""

    member: str
    public: PublicIdentity


@dataclass(frozen=True, slots=True)
class StatementDeclared(ProtocolEvent):
    """This site has a new statement on one of its topics. It is signed, stored, and forwarded to all members."""

    topic: str
    body: bytes


@dataclass(frozen=True, slots=True)
class StatementFound(ProtocolEvent):
    """A statement, which is not verified yet, has reached this site in another way than through a peer."""

    statement: Statement


@dataclass(frozen=True, slots=True)
class PaceChanged(ProtocolEvent):
    """The ranks want receipts for their checkpoints, and the progress report `data` sent to their students, unless that
    is empty."""

    data: bytes


@dataclass(frozen=True, slots=True)
class RanksReported(ProtocolEvent):
    """The ranks have begun to train, or have loaded a teacher's checkpoint."""

    event: AttemptBegun | OnlyTeaches | TeacherSwapped


@dataclass(frozen=True, slots=True)
class RanksStopped(ProtocolEvent):
    """The ranks have ended before their training was over, `on_purpose` if the node has got a signal."""

    on_purpose: bool = False
    is_interrupt: bool = False
    """Whether the user has pressed Ctrl-C."""


@dataclass(frozen=True, slots=True)
class Ticked(ProtocolEvent):
    """Time has passed; fed about once a second, so that stalled requests are noticed."""


# --- actions -----------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class SendPayload:
    """Send this to `peer`.

    Obligation: within a session all control payloads are delivered, in order, or the session ends (so if one cannot be
    queued, close the session). Bulk may be dropped: it is asked for again.
    """

    peer: str
    lane: Lane
    payload: Payload


@dataclass(frozen=True, slots=True)
class BeginFetch:
    """Open or continue the partial frame of this manifest in the store, then feed `FetchBegun` (or `FetchRefused`)."""

    signed: SignedManifest


@dataclass(frozen=True, slots=True)
class StoreChunk:
    """Write a chunk whose hash was verified."""

    frame_id: str
    index: int
    data: bytes


@dataclass(frozen=True, slots=True)
class CompleteFrame:
    """All chunks have been handed over: make the frame durable, then feed `FrameStored`."""

    frame_id: str


@dataclass(frozen=True, slots=True)
class AbandonFrame:
    """Drop a partial frame. No further action refers to it."""

    frame_id: str


@dataclass(frozen=True, slots=True)
class ServeChunk:
    """Read a chunk and send it to `peer` as `Chunk`; if the frame is no longer there, send `Gone` instead.

    The frame may be one that is still being fetched, of which this chunk has been stored.
    """

    peer: str
    frame_id: str
    index: int


@dataclass(frozen=True, slots=True)
class PinSchema:
    """Remember across restarts that checkpoints of `origin` have this schema from now on, in place of any other."""

    origin: str
    schema_hash: bytes


@dataclass(frozen=True, slots=True)
class RaiseIncarnation:
    """Neighbours know of an earlier incarnation of this site: save this incarnation, and publish under it from now on.

    Obligation: sign the frames of this site that are kept again under it, and feed them as `OwnFrameStored`, oldest first.
    """

    incarnation: int


@dataclass(frozen=True, slots=True)
class RequestKeyframe:
    """Ask the ranks for a keyframe of what they last published: a student needs one.

    There is no obligation: if it cannot be made, whatever they publish next will do.
    """


@dataclass(frozen=True, slots=True)
class DropChain:
    """Forget all complete frames of `origin` that the store holds, whether it is a teacher or was relayed."""

    origin: str


@dataclass(frozen=True, slots=True)
class DropOwnChain:
    """The others hold a contribution of this site that its store lacks, and which is fetched now. Forget the site's own
    frames, and publish no more of its ranks until `OfferOwnChain`."""


@dataclass(frozen=True, slots=True)
class OfferOwnChain:
    """The site's own frames have been fetched. Ranks that have begun without them have to be launched again."""


@dataclass(frozen=True, slots=True)
class OfferFrame:
    """Offer the chain of this frame's origin to the group as a teacher: with this frame, which is complete and verified, it
    leads further than before."""

    signed: SignedManifest


@dataclass(frozen=True, slots=True)
class KeepStatement:
    """This statement is verified, and the newest of its signer on its topic: keep it in place of the one before."""

    statement: Statement


@dataclass(frozen=True, slots=True)
class KeepFinish:
    """Remember across restarts that this site has finished its run. If it was `told_by` a peer, notify the ranks at once."""

    told_by: str


@dataclass(frozen=True, slots=True)
class KeepAttempts:
    """Remember this across restarts, for `StoredState.attempts`."""

    record: dict[str, Any]


@dataclass(frozen=True, slots=True)
class PassToService:
    """Give this message of a ready peer to the service that takes it, or refuse it if the site has no such service."""

    peer: str
    message: ServiceMessage | ServicePiece


@dataclass(frozen=True, slots=True)
class Report:
    """Write an event to the site's log. A refusal may have a `cause`, which services can act on."""

    event: TelemetryEvent
    cause: RefusalCause | None = None


Action: TypeAlias = (
    SendPayload
    | BeginFetch
    | StoreChunk
    | CompleteFrame
    | AbandonFrame
    | ServeChunk
    | PinSchema
    | RaiseIncarnation
    | RequestKeyframe
    | DropChain
    | DropOwnChain
    | OfferOwnChain
    | OfferFrame
    | KeepStatement
    | KeepFinish
    | KeepAttempts
    | PassToService
    | Report
)
