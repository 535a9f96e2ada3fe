"""The TCP messages between rank 0 of a user-launched job and its node, besides those of `link_messages`.

Each connection begins with `Attach`, which is answered by `Attached` and `Welcome`, or by `TurnedAway`. The two share no
folder, so files are sent in parts: the job's before the message that names them, the node's on request.

A message is one byte that distinguishes these from link messages, and a msgpack array: the index of its type, then its
fields. The two ends may be of different releases: new types go to the end of the list, and the first two never change.
"""

from __future__ import annotations

import dataclasses
import re
from dataclasses import dataclass
from pathlib import PurePath
from typing import Any, TypeAlias, get_args

import msgpack

from p2pcodistill.core.group.link_messages import (
    MAX_LINK_MESSAGE_BYTES,
    EventHappened,
    FrameReady,
    NodeMessage,
    RankMessage,
    ReferenceReady,
    decode_link_message,
    encode_link_message,
)
from p2pcodistill.core.telemetry.records import CORE_EVENTS, EventTypes
from p2pcodistill.errors import MalformedError

JOB_LINK_VERSION = 14
"""A node turns away a job of another version. Raise it for anything that the other end of an earlier release could not read:
a message or field here or in `link_messages`, an event of training, a key of the spec. What only travels with a new setting
needs no new version, since a job refuses a spec with a key that it does not know."""
PART_BYTES = 1 << 20
MAX_JOB_MESSAGE_BYTES = MAX_LINK_MESSAGE_BYTES + PART_BYTES
ALIVE_INTERVAL_S = 0.5
SILENCE_S = 20.0
"""Either end takes the other for gone if it has received nothing for this long."""
UNDELIVERED = "has finished without handing over its last checkpoint: launch it again"
"""The one reason for `Leaving` after `finish` on which the node waits for another job."""
FILE_NAME = re.compile(r"\w[\w.-]{0,199}", re.ASCII)
"""Of any file that a message may name."""


@dataclass(frozen=True, slots=True)
class Attach:
    """job -> node, first message. `token` is the same on all connections of one launch; `host` and `pid` are rank 0's."""

    version: int
    token: str
    host: str
    pid: int
    num_ranks: int


@dataclass(frozen=True, slots=True)
class TurnedAway:
    """node -> job, last message: nothing that comes on this connection counts."""

    why: str


@dataclass(frozen=True, slots=True)
class Attached:
    """node -> job: it is this site's job now. `spec` is a `CoreSpec` in JSON."""

    spec: str


@dataclass(frozen=True, slots=True)
class Alive:
    """Both ways, every ALIVE_INTERVAL_S, also during long steps."""


@dataclass(frozen=True, slots=True)
class OutboxPart:
    """job -> node: the next part of a file for the node's outbox."""

    file_name: str
    offset_bytes: int
    data: bytes


@dataclass(frozen=True, slots=True)
class PartWanted:
    """job -> node: send at most `max_bytes` of a frame of `teacher` that was offered."""

    request: int
    teacher: str
    file_name: str
    offset_bytes: int
    max_bytes: int


@dataclass(frozen=True, slots=True)
class PartSent:
    """node -> job, answer to `PartWanted`: a part of a frame of `num_frame_bytes`, unless `errno` says why not."""

    request: int
    errno: int
    num_frame_bytes: int
    data: bytes


@dataclass(frozen=True, slots=True)
class Leaving:
    """job -> node, last message: training is over, or else this is `why_unfinished`."""

    why_unfinished: str


@dataclass(frozen=True, slots=True)
class Farewell:
    """node -> job, answer to `Leaving`: everything before it has arrived."""


@dataclass(frozen=True, slots=True)
class NoRoom:
    """node -> job, in place of a `FrameTaken`: the node's disk has not taken this frame, so send it again after a pause."""

    file_name: str


JobMessage: TypeAlias = (
    Attach | TurnedAway | Attached | Alive | OutboxPart | PartWanted | PartSent | Leaving | Farewell | NoRoom
)
AnyMessage: TypeAlias = JobMessage | RankMessage | NodeMessage
_TYPES: tuple[type[Any], ...] = get_args(JobMessage)
_OF_JOBS, _OF_LINKS = b"j", b"l"


def encode_job_message(message: AnyMessage) -> bytes:
    """The bytes of a message of either kind."""
    if not isinstance(message, JobMessage):
        return _OF_LINKS + encode_link_message(message)
    fields = [getattr(message, field.name) for field in dataclasses.fields(message)]
    return _OF_JOBS + bytes(msgpack.packb([_TYPES.index(type(message)), *fields]))


def decode_job_message(data: bytes, event_types: EventTypes = CORE_EVENTS) -> AnyMessage:
    """The inverse of `encode_job_message`. Raises MalformedError, also for what must not get into a node's outbox or log."""
    message = decode_link_message(data[1:], event_types) if data[:1] == _OF_LINKS else _decode_own(data)
    match message:
        case OutboxPart(file_name):
            _require_plain(file_name)
        case FrameReady(path) | ReferenceReady(path):
            _require_plain(PurePath(path).name)
        case EventHappened(record) if not event_types.is_training_record(record):
            raise MalformedError("an event is not one of training, or has a field of the wrong type")
    return message


def _require_plain(file_name: str) -> None:
    if not FILE_NAME.fullmatch(file_name):
        raise MalformedError(f"{file_name[:80]!r} is not the name of a file")


def _decode_own(data: bytes) -> JobMessage:
    try:
        if data[:1] != _OF_JOBS or len(data) > MAX_JOB_MESSAGE_BYTES:
            raise ValueError("unknown kind, or too long")
        index, *values = msgpack.unpackb(memoryview(data)[1:])
        message: JobMessage = _TYPES[index](*values)
        for field, value in zip(dataclasses.fields(message), values, strict=True):
            if type(value).__name__ != field.type or (isinstance(value, int) and not 0 <= value < 1 << 62):
                raise TypeError(f"{field.name} is not a valid {field.type}")
        return message
    except (ValueError, TypeError, IndexError, msgpack.UnpackException) as error:
        raise MalformedError(f"not a message of a job's link: {error}") from None
