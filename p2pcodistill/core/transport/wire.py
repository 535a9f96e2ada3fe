"""The wire format between two ZeroMQ transports: one header, which is the first part of every message.

GREET   0x01, version, lane, session id (8 bytes), channel id (8 bytes)      first on every lane, answered by a GREET
PICK    0x02                 from the side with the lower key: the session runs on this channel
KEEP    0x03                 a keep-alive from both sides, on every lane, every `keep_alive_s`
BYE     0x04                 this channel is out of use; also the answer to whatever comes on such a channel
DATA    0x05, then 1 to 4 parts: a payload
RECEIPT 0x06, bytes of bulk payloads received on a stream so far (8 bytes), its number unless 1       on the control lane
CELL    0x07, then 1 or 2 parts: see `cells`       between a member and a relay, once each has sent the other OFFER
JOIN    0x08, number of the stream, channel id (8 bytes)      first on each further bulk stream, answered by a JOIN

A *channel* is a control connection and one or more bulk connections to a peer; these two kinds are its *lanes* (see
`channels`). The connections have numbers: 0 is the control lane, and the streams of the bulk lane count from 1.

Two messages are a KEEP with a second part. One is OFFER, with which a session between a member and its relay begins. The
other has `streams`, the most streams that its sender allows, and how many it wants. The dialling side sends that first.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from enum import IntEnum
from typing import TypeAlias

from p2pcodistill.core.transport.bandwidth import Lane
from p2pcodistill.errors import HelloMismatchError, MalformedError

WIRE_VERSION = 2
ID_BYTES = 8
_RECEIPT = struct.Struct(">BQ")
_JOIN = struct.Struct(f">BB{ID_BYTES}s")
_STREAMS = b"streams"
_GREETING = struct.Struct(f">BBB{ID_BYTES}s{ID_BYTES}s")


class HeaderKind(IntEnum):
    """The first byte of a header."""

    GREET = 1
    PICK = 2
    KEEP = 3
    BYE = 4
    DATA = 5
    RECEIPT = 6
    CELL = 7
    JOIN = 8


_BARE_KINDS = (HeaderKind.PICK, HeaderKind.KEEP, HeaderKind.BYE, HeaderKind.DATA, HeaderKind.CELL)
PICK, KEEP, BYE, DATA, CELL = (bytes([kind]) for kind in _BARE_KINDS)
OFFER = (KEEP, b"cells 1")
MAX_HEADER_BYTES = _GREETING.size


@dataclass(frozen=True, slots=True)
class Greeting:
    """This connection is `lane` of the channel `channel_id`, and the sending process is `session`. Ids are 8 bytes."""

    lane: Lane
    session: bytes
    channel_id: bytes


@dataclass(frozen=True, slots=True)
class StreamReceipt:
    """The sender has received this many bytes of bulk payloads on this `stream` of the channel."""

    num_bytes: int
    stream: int = Lane.BULK


@dataclass(frozen=True, slots=True)
class StreamJoin:
    """This connection is a further `stream` of the channel `channel_id`."""

    stream: int
    channel_id: bytes


Header: TypeAlias = HeaderKind | Greeting | StreamReceipt | StreamJoin


def encode_receipt(receipt: StreamReceipt) -> bytes:
    """The header of a receipt. Raises struct.error if the number does not fit into 8 bytes."""
    header = _RECEIPT.pack(HeaderKind.RECEIPT, receipt.num_bytes)
    if receipt.stream == Lane.BULK:
        return header
    return header + bytes([receipt.stream])


def encode_join(join: StreamJoin) -> bytes:
    """The header with which a further stream begins."""
    return _JOIN.pack(HeaderKind.JOIN, join.stream, join.channel_id)


def encode_streams(max_streams: int, num_wanted: int) -> list[bytes]:
    """The message that states how many streams this side allows, and wants."""
    return [KEEP, _STREAMS + bytes([max_streams, num_wanted])]


def decode_streams(part: bytes | memoryview) -> tuple[int, int] | None:
    """These two numbers from the second part of a KEEP; None if it says something else."""
    if part[:-2] != _STREAMS:
        return None
    return part[-2], part[-1]


def encode_greeting(greeting: Greeting) -> bytes:
    """The header of a greeting."""
    return _GREETING.pack(
        HeaderKind.GREET, WIRE_VERSION, greeting.lane, greeting.session, greeting.channel_id
    )


def decode_header(header: bytes) -> Header:
    """Decode a header, which anyone may have written.

    Raises MalformedError, and HelloMismatchError for a greeting of another version.
    """
    if header[:1] == bytes([HeaderKind.RECEIPT]) and len(header) == _RECEIPT.size:
        return StreamReceipt(_RECEIPT.unpack(header)[1])
    if (
        header[:1] == bytes([HeaderKind.RECEIPT])
        and len(header) == _RECEIPT.size + 1
        and header[-1] > Lane.BULK
    ):
        return StreamReceipt(_RECEIPT.unpack_from(header)[1], header[-1])
    if header[:1] == bytes([HeaderKind.JOIN]) and len(header) == _JOIN.size:
        return StreamJoin(*_JOIN.unpack(header)[1:])
    if header[:1] != bytes([HeaderKind.GREET]):
        if len(header) != 1 or header[0] not in _BARE_KINDS:
            raise MalformedError("a message of no known kind")
        return HeaderKind(header[0])
    if header[1:2] != bytes([WIRE_VERSION]) and len(header) > 1:
        raise HelloMismatchError(
            f"a greeting in version {header[1]} of the transport, not {WIRE_VERSION}: "
            "install the same release of p2pcodistill on both sites"
        )
    if len(header) != _GREETING.size or header[2] not in Lane.__members__.values():
        raise MalformedError("a greeting that does not parse")
    _, _, lane, session, channel_id = _GREETING.unpack(header)
    return Greeting(Lane(lane), session, channel_id)
