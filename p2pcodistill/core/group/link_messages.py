"""The messages between a site's training rank 0 and its node, the local process that does the networking.

Messages are small. Compressed checkpoints (*frames*) are passed as files: rank 0 writes an encoded frame into the outbox
folder, renames it to its final name, and sends `FrameReady`. The node takes the file and answers `FrameTaken`. For each
teacher, the node sends `FrameOffered` with the newest checkpoint, as a chain of verified files that the ranks read.
"""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass
from typing import Any, TypeAlias, get_args

import msgpack

from p2pcodistill.core.checkpoint.chain import MAX_SERIES_CHAIN_FRAMES
from p2pcodistill.core.checkpoint.offer import CheckpointOffer, offer_fields, read_offer
from p2pcodistill.core.checkpoint.run_finished import RunFinished
from p2pcodistill.core.run_state import LastAttempt
from p2pcodistill.core.telemetry.records import CORE_EVENTS, EventTypes, Record
from p2pcodistill.core.telemetry.state.totals import RunTotals
from p2pcodistill.errors import MalformedError

Plain: TypeAlias = str | bytes | int | None
GUESS = "guess"
MAX_LINK_MESSAGE_BYTES = 12 << 20
"""Room for a welcome with the longest chains of all members of a global model."""


@dataclass(frozen=True, slots=True)
class Joined:
    """rank -> node, first message: rank 0 of the launch that was given `token` has started."""

    token: str


@dataclass(frozen=True, slots=True)
class FrameReady:
    """rank -> node: an encoded frame of this site is ready for the node to take from `path`, in the outbox.

    A delta frame updates the checkpoint of `base_step` to that of `step`; for a keyframe, `base_step` is None.
    """

    path: str
    step: int
    base_step: int | None
    codec: str
    schema_hash: bytes
    num_fp16_bytes: int


@dataclass(frozen=True, slots=True)
class ReferenceReady:
    """rank -> node: the ranks have written a teacher's checkpoint to the outbox as a keyframe: to replace a long chain, or
    because of a `CopyWanted`. With the `codec` `GUESS`, it is no frame, but the answer to a `StartWanted`."""

    path: str
    origin: str
    incarnation: int
    step: int
    codec: str
    schema_hash: bytes
    num_fp16_bytes: int


@dataclass(frozen=True, slots=True)
class ChainBroken:
    """rank -> node: the chain offered for this checkpoint of `origin` could not be applied."""

    origin: str
    incarnation: int
    step: int


@dataclass(frozen=True, slots=True)
class EventHappened:
    """rank -> node: a telemetry record for the site's event log."""

    record: Record


@dataclass(frozen=True, slots=True)
class Stepping:
    """rank -> node, periodically: training is making progress."""


@dataclass(frozen=True, slots=True)
class Left:
    """rank -> node, last message: this launch will send nothing more."""


@dataclass(frozen=True, slots=True)
class Finishing:
    """rank -> node: the script's `finish` is about to return, and only waits for `FinishRecorded`."""


@dataclass(frozen=True, slots=True)
class FinishRecorded:
    """node -> rank: the answer to `Finishing`."""


@dataclass(frozen=True, slots=True)
class VersionKnown:
    """node -> rank: `origin`, a teacher, announced this version `age_s` seconds ago. It may still be downloading."""

    origin: str
    incarnation: int
    step: int
    age_s: float = 0.0


@dataclass(frozen=True, slots=True)
class AttemptsKnown:
    """node -> rank, at each change: the `incarnation` of this launch, and the state of `gossip.attempts.AttemptTracker`."""

    incarnation: int
    proven: dict[str, tuple[int, ...]]
    last: LastAttempt | None = None
    holders: tuple[str, ...] = ()
    """The proven teachers that have learnt from an earlier launch of this site."""


@dataclass(frozen=True, slots=True)
class Welcome:
    """node -> rank, answer to `Joined`: the checkpoints of teachers that the node holds, the versions that teachers have
    announced, and which teachers have had their key `revoked`. A member of a global model is also offered its own
    checkpoint, and `known` has its own fragments beyond that."""

    offers: tuple[CheckpointOffer, ...]
    known: tuple[VersionKnown, ...] = ()
    revoked: tuple[str, ...] = ()
    finished: RunFinished | None = None
    attempts: AttemptsKnown | None = None
    totals: RunTotals | None = None


@dataclass(frozen=True, slots=True)
class TrustChanged:
    """node -> rank: `teacher` has been revoked, or is trusted again. The latter also follows from an offer of a newer
    frame."""

    teacher: str
    is_trusted: bool


@dataclass(frozen=True, slots=True)
class FrameOffered:
    """node -> rank: a newer checkpoint of a teacher has been downloaded."""

    offer: CheckpointOffer


@dataclass(frozen=True, slots=True)
class FragmentArrived:
    """node -> rank: a teacher's next checkpoint is being downloaded. This `offer` has its chain so far, which ends with a
    fragment, so it can be decoded, but not loaded. Its files may be deleted at any time."""

    offer: CheckpointOffer


@dataclass(frozen=True, slots=True)
class FrameTaken:
    """node -> rank: the frame of a `FrameReady` has been published; or, if not `accepted`, refused: then start a new
    chain."""

    step: int
    base_step: int | None
    accepted: bool


@dataclass(frozen=True, slots=True)
class KeyframeWanted:
    """node -> rank: a student needs a keyframe of this site's last published checkpoint."""


@dataclass(frozen=True, slots=True)
class LinksMeasured:
    """node -> rank: the capacity of the links to the students; see `node.link_meter.LinkMeter.shared_rate_bytes_per_s`."""

    rate_bytes_per_s: float


@dataclass(frozen=True, slots=True)
class StopRequested:
    """node -> rank: agree on a step, write a checkpoint and exit."""


@dataclass(frozen=True, slots=True)
class TeachersFinished:
    """node -> rank: these `teachers`, and no others, have finished; their last versions have been sent before.

    It is repeated while there are any, so `Welcome` need not include them.
    """

    teachers: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class OwnFramesRecovered:
    """node -> rank: the site's lost frames have been fetched from others. Nothing more of this launch is published."""


@dataclass(frozen=True, slots=True)
class ServiceRequest:
    """rank -> node: a message for a service of the node. Only that service interprets the `fields`."""

    fields: tuple[Plain, ...]


@dataclass(frozen=True, slots=True)
class ServiceAnswer:
    """node -> rank: a message of a service. These messages name no service, so only one service of a node can use them."""

    fields: tuple[Plain, ...]


@dataclass(frozen=True, slots=True)
class CopyWanted:
    """node -> rank: the frame with this `step` of `origin` only repeats its checkpoint of `copied_step`, which is on
    offer. If the ranks write the same frame, it need not be downloaded."""

    origin: str
    incarnation: int
    step: int
    copied_step: int


@dataclass(frozen=True, slots=True)
class CheckpointWanted:
    """rank -> node, repeated while the need lasts: logs have gaps, so the ranks need a checkpoint that reaches as far as
    this encoded `log.LogCoverage`."""

    index: bytes


@dataclass(frozen=True, slots=True)
class PaceTold:
    """rank -> node: send `LinksKnown` from now on, and forward the progress report in `data` to the students, unless it
    is empty."""

    data: bytes


@dataclass(frozen=True, slots=True)
class LinksKnown:
    """node -> rank, at each change and each tick: the neighbours' progress reports, and the transfers that are still in
    progress. See `gossip.pacing.Pacing`."""

    paces: dict[str, bytes]
    students: tuple[str, ...]
    lacking: tuple[str, ...]
    fetching: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class StartWanted:
    """node -> rank, repeated until it is answered: the frame with this `step` and `footer` has initial weights of
    `origin`. See `node.local_init`. `asked_s` distinguishes a new request from a repeated one."""

    origin: str
    incarnation: int
    step: int
    footer: bytes
    asked_s: float


_FirstRankMessage: TypeAlias = (
    Joined | FrameReady | ReferenceReady | ChainBroken | EventHappened | Stepping | Left | ServiceRequest
)
RankMessage: TypeAlias = _FirstRankMessage | CheckpointWanted | PaceTold | Finishing
_FirstNodeOrder: TypeAlias = (
    FrameOffered
    | VersionKnown
    | TrustChanged
    | FrameTaken
    | KeyframeWanted
    | LinksMeasured
    | StopRequested
    | TeachersFinished
    | ServiceAnswer
    | OwnFramesRecovered
    | CopyWanted
)
NodeOrder: TypeAlias = (
    _FirstNodeOrder
    | RunFinished
    | LinksKnown
    | StartWanted
    | FragmentArrived
    | AttemptsKnown
    | FinishRecorded
    | RunTotals
)
"""The messages that the node sends after its welcome."""
NodeMessage: TypeAlias = Welcome | NodeOrder
_TYPES: tuple[type[Any], ...] = (
    *get_args(_FirstRankMessage),
    Welcome,
    *get_args(_FirstNodeOrder),
    CheckpointWanted,
    RunFinished,
    PaceTold,
    LinksKnown,
    StartWanted,
    FragmentArrived,
    AttemptsKnown,
    Finishing,
    FinishRecorded,
    RunTotals,
)
"""A message names its type by its place here, so another order needs a new `JOB_LINK_VERSION`."""
_PLAIN_TYPES: dict[str, tuple[type, ...]] = {
    "str": (str,),
    "int": (int,),
    "int | None": (int, type(None)),
    "bytes": (bytes,),
}


def encode_link_message(message: RankMessage | NodeMessage) -> bytes:
    """Encode a message as one msgpack array: the index of its type, then its fields."""
    if isinstance(message, EventHappened):  # a record is already plain data, and may be nested
        fields: tuple[Any, ...] = (message.record,)
    elif isinstance(message, ServiceRequest | ServiceAnswer):
        fields = message.fields
    elif isinstance(message, FrameOffered | FragmentArrived):
        fields = (offer_fields(message.offer),)
    elif isinstance(message, Welcome):
        fields = ([*map(offer_fields, message.offers)], *_values_of(message)[1:])
    else:
        fields = _values_of(message)
    return bytes(msgpack.packb([_TYPES.index(type(message)), *fields], default=_values_of))


def _values_of(message: Any) -> tuple[Any, ...]:
    """The fields of a dataclass. `astuple` would copy all that they hold, which takes longer than packing it."""
    return tuple(getattr(message, field.name) for field in dataclasses.fields(message))


def decode_link_message(data: bytes, event_types: EventTypes = CORE_EVENTS) -> RankMessage | NodeMessage:
    """The inverse of `encode_link_message`. Raises MalformedError, also for an event that is not among `event_types`."""
    try:
        if len(data) > MAX_LINK_MESSAGE_BYTES:
            raise ValueError("too long")
        index, *fields = msgpack.unpackb(data)
        if index < 0:
            raise ValueError("unknown type")
        cls = _TYPES[index]
        if cls is Welcome:
            offers, known, revoked, finished, attempts, totals = fields
            return Welcome(
                tuple(_read_offer(*offer) for offer in offers),
                tuple(VersionKnown(*version) for version in known),
                tuple(map(str, revoked)),
                RunFinished(*finished) if finished else None,
                _read_attempts(*attempts) if attempts else None,
                RunTotals(*totals) if totals else None,
            )
        if cls is AttemptsKnown:
            return _read_attempts(*fields)
        if cls is TeachersFinished:
            return TeachersFinished(tuple(map(str, fields[0])))
        if cls is LinksKnown:
            paces, *groups = fields
            return LinksKnown(dict(paces), *(tuple(map(str, names)) for names in groups))
        if cls in (FrameOffered, FragmentArrived):
            fields = [_read_offer(*fields[0])]
        if cls is EventHappened:
            event_types.from_record(dict(fields[0]))
        if cls in (ServiceRequest, ServiceAnswer):
            if not all(isinstance(value, Plain) for value in fields):
                raise TypeError("a field for a service is no text, bytes or whole number")
            fields = [tuple(fields)]
        message: RankMessage | NodeMessage = cls(*fields)
        _check_types(message)
        return message
    except (ValueError, TypeError, IndexError, msgpack.UnpackException) as error:
        raise MalformedError(f"not a link message: {error}") from None


def _read_offer(*fields: Any) -> CheckpointOffer:
    offer = read_offer(*fields)
    if not 0 < len(offer.frames) <= MAX_SERIES_CHAIN_FRAMES:
        raise ValueError(f"a chain has 1 to {MAX_SERIES_CHAIN_FRAMES} frames")
    return offer


def _read_attempts(incarnation: int, proven: Any, last: Any, holders: Any) -> AttemptsKnown:
    spans = {name: tuple(span) for name, span in dict(proven).items()}
    return AttemptsKnown(incarnation, spans, LastAttempt(*last) if last else None, tuple(holders))


def _check_types(message: RankMessage | NodeMessage) -> None:
    """Check the types of a rank's message, which may come from a user's own script: nothing else may get into the node."""
    if isinstance(message, FrameReady | ReferenceReady | ChainBroken | CheckpointWanted | PaceTold):
        for field in dataclasses.fields(message):
            value = getattr(message, field.name)
            if type(value) not in _PLAIN_TYPES[str(field.type)]:
                raise TypeError(f"{field.name} is {value!r}, not {field.type}")
