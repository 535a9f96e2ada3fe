"""Messages as bytes, and back.

A message travels as a payload of one or two parts. The first is a msgpack array `[type code, fields…]` of at
most 16 KiB; the second, which only some have, is their bulk, so that it is never copied into or out of a
packed array.

    code  message   first part                                                              second part
    1     Hello     version, run, members digest, topology digest, incarnation, your incarnation
    2     Announce  signature, how many more of a path follow (nil: not part of one), all?   manifest
    3     Want      frame id, ascending chunk indices
    4     Chunk     frame id, chunk index                                                   the chunk
    5     Gone      frame id
    5     Terms     "p2pcodistill", oldest and newest version (2 bytes each, big-endian), model digest
    6     Finished  member, its incarnation, its signature
    7     Refusal   reason, why
    8     CatchUp   incarnation and step held (both nil: nothing), afresh, origin (nil: you)
    9     NoPath    origin
    10    Have      frame id, bitmap of chunks (the first is the lowest bit of the first byte)
    11    Follow    origin, incarnation and step held (both nil: nothing), known incarnation
    12    Unfollow  origin
    13    Ping      nonce
    14    Pong      nonce
    15    Ballast   -                                                                        the bytes
    16    Statement topic, signer, serial number, signature                                 its body
    17    Subscribe topic                                                                   [[signer, serial], ...]
    18    Route     origin, is it slow?, does the sender pass on?
    19    Pace      -                                                                       what the ranks have told
    20    AskReceipt      number
    21    Receipt   number
    22    Attempt   origin, its signature, hops (nil: not known to run)                     its body
    32    ServiceMessage  -                                                                 the service's own bytes
    33    ServicePiece    id of a body, index                                               the piece

Hello and Terms keep their form in every version of the protocol, so that nodes of different versions can tell each other
which of them has to update. Terms have the form of a Gone for a frame that nobody has. Decoding checks caps first, then
parses, then checks every field; whether a message makes sense at this moment is for `gossip.protocol` to say.
"""

from __future__ import annotations

import itertools
import re
import struct
from collections.abc import Callable, Sequence
from enum import IntEnum
from typing import Any, NamedTuple, TypeVar

import msgpack

from p2pcodistill.core.checkpoint.chain import MAX_SERIES_CHAIN_FRAMES
from p2pcodistill.core.checkpoint.manifest import (
    DIGEST_BYTES,
    MAX_CHUNK_BYTES,
    MAX_COUNTER,
    MAX_MANIFEST_BYTES,
    MAX_NAME_CHARS,
    Version,
)
from p2pcodistill.core.gossip.events import SendPayload
from p2pcodistill.core.gossip.messages import (
    HELLO_VERSION,
    MAX_HAVE_BYTES,
    MAX_PACE_BYTES,
    MAX_REASON_CHARS,
    MAX_SIGNERS,
    MAX_STATEMENT_BYTES,
    MAX_WANT_INDICES,
    MAX_WHY_CHARS,
    MODEL_DIGEST_BYTES,
    Announce,
    AskReceipt,
    Attempt,
    Ballast,
    CatchUp,
    Chunk,
    Finished,
    Follow,
    Gone,
    Have,
    Hello,
    Message,
    NoPath,
    Pace,
    Payload,
    Ping,
    Pong,
    Receipt,
    Refusal,
    Route,
    ServiceMessage,
    ServicePiece,
    Statement,
    Subscribe,
    Terms,
    Unfollow,
    Want,
)
from p2pcodistill.core.identity import SIGNATURE_BYTES
from p2pcodistill.core.transport.bandwidth import Lane
from p2pcodistill.errors import MalformedError, OversizedError

MAX_HEADER_BYTES = 16 << 10
_MAX_SERVICE_BYTES = 1 << 20
_T = TypeVar("_T")
_FINISHED_DOMAIN = b"p2pcodistill finished 1\0"
_STATEMENT_DOMAIN = b"p2pcodistill statement 1\0"
_ATTEMPT_DOMAIN = b"p2pcodistill attempt 1\0"
_PACKER = msgpack.Packer()
_TERMS_MARK = b"p2pcodistill"
_TERMS = struct.Struct(f">{len(_TERMS_MARK)}sHH{MODEL_DIGEST_BYTES}s")
_REASON = re.compile(rf"[a-z-]{{1,{MAX_REASON_CHARS}}}")


class _Code(IntEnum):
    HELLO = 1
    ANNOUNCE = 2
    WANT = 3
    CHUNK = 4
    GONE = 5
    FINISHED = 6
    REFUSAL = 7
    CATCH_UP = 8
    NO_PATH = 9
    HAVE = 10
    FOLLOW = 11
    UNFOLLOW = 12
    PING = 13
    PONG = 14
    BALLAST = 15
    STATEMENT = 16
    SUBSCRIBE = 17
    ROUTE = 18
    PACE = 19
    ASK_RECEIPT = 20
    RECEIPT = 21
    ATTEMPT = 22
    SERVICE_MESSAGE = 32
    SERVICE_PIECE = 33


def lane_of(message: Message) -> Lane:
    """The lane that `message` travels on: chunks, pieces and ballast are bulk, everything else is control."""
    return Lane.BULK if isinstance(message, Chunk | ServicePiece | Ballast) else Lane.CONTROL


def send(peer: str, message: Message) -> SendPayload:
    """The action that sends `message` on its lane."""
    return SendPayload(peer, lane_of(message), encode_message(message))


def encode_message(message: Message) -> Payload:
    """The payload of `message`. Its fields are this site's own, and not checked."""
    match message:
        case Announce(body, signature, num_more, has_all):
            return *_pack(_Code.ANNOUNCE, signature, num_more, has_all), body
        case Want(frame_id, indices):
            return _pack(_Code.WANT, bytes.fromhex(frame_id), indices)
        case Chunk(frame_id, index, data):
            return *_pack(_Code.CHUNK, bytes.fromhex(frame_id), index), data
        case Ping(nonce):
            return _pack(_Code.PING, nonce)
        case Pong(nonce):
            return _pack(_Code.PONG, nonce)
        case Hello(version, run, members, topology, incarnation, yours):
            return _pack(_Code.HELLO, version, run, members, topology, incarnation, yours)
        case Terms(oldest, newest, model):
            return _pack(_Code.GONE, _TERMS.pack(_TERMS_MARK, oldest, newest, model))
        case Ballast(data):
            return *_pack(_Code.BALLAST), data
        case Gone(frame_id):
            return _pack(_Code.GONE, bytes.fromhex(frame_id))
        case Finished(member, incarnation, signature):
            return _pack(_Code.FINISHED, member, incarnation, signature)
        case Refusal(reason, why):
            return _pack(_Code.REFUSAL, reason, why)
        case CatchUp(held, afresh, origin):
            return _pack(_Code.CATCH_UP, *_split(held), afresh, origin)
        case NoPath(origin):
            return _pack(_Code.NO_PATH, origin)
        case Have(frame_id, chunks):
            bitmap = chunks.to_bytes((chunks.bit_length() + 7) // 8, "little")
            return _pack(_Code.HAVE, bytes.fromhex(frame_id), bitmap)
        case Follow(origin, held, known_incarnation):
            return _pack(_Code.FOLLOW, origin, *_split(held), known_incarnation)
        case Unfollow(origin):
            return _pack(_Code.UNFOLLOW, origin)
        case Statement(topic, signer, serial, body, signature):
            return *_pack(_Code.STATEMENT, topic, signer, serial, signature), body
        case Subscribe(topic, serials):
            return *_pack(_Code.SUBSCRIBE, topic), _PACKER.pack(serials)
        case ServiceMessage(data):
            return *_pack(_Code.SERVICE_MESSAGE), data
        case ServicePiece(body_id, index, data):
            return *_pack(_Code.SERVICE_PIECE, bytes.fromhex(body_id), index), data
        case Route(origin, is_slow, passes_on):
            return _pack(_Code.ROUTE, origin, is_slow, passes_on)
        case Pace(data):
            return *_pack(_Code.PACE), data
        case AskReceipt(number):
            return _pack(_Code.ASK_RECEIPT, number)
        case Receipt(number):
            return _pack(_Code.RECEIPT, number)
        case Attempt(origin, body, signature, num_hops):
            return *_pack(_Code.ATTEMPT, origin, signature, num_hops), body


def decode_message(payload: Sequence[bytes]) -> Message:
    """The message in a payload, which anyone may have written.

    Raises MalformedError or OversizedError, nothing else.
    """
    if not payload:
        raise MalformedError("a message has at least one part")
    values = _unpack(payload[0])
    code = values.pop(0)
    form = _FORMS.get(code)
    if form is None:
        raise MalformedError(f"no message has the type code {code}")
    if code == _HELLO and values and values[0] != HELLO_VERSION:
        # Another version may lay out the rest as it likes; the receiver only needs to say which one it is.
        version = _number(values[0], "protocol version")
        return Hello(version, "", bytes(DIGEST_BYTES), bytes(DIGEST_BYTES), 0, 0)
    if len(values) != form.num_fields:
        raise MalformedError(f"{_Code(code).name} has {form.num_fields} fields, not {len(values)}")
    max_bytes = form.max_bulk_bytes
    if len(payload) != (1 if max_bytes is None else 2):
        raise MalformedError(f"{_Code(code).name} does not come in {len(payload)} part(s)")
    if max_bytes is None:
        return form.decode(*values)
    if len(payload[1]) > max_bytes:
        raise OversizedError(
            f"{_Code(code).name} carries {len(payload[1])} bytes, over the cap of {max_bytes}"
        )
    return form.decode(*values, payload[1])


def is_about_session(payload: Payload) -> bool:
    """Whether this may be a `Hello` or `Refusal`, by its second byte. In a refused session, only those are decoded."""
    return len(payload) == 1 and payload[0][1:2] in _SESSION_CODES


def is_about_statements(payload: Payload) -> bool:
    """Whether this may be a `Statement` or `Subscribe`, which a session that is refused for its members still carries."""
    return len(payload) == 2 and payload[0][1:2] in _STATEMENT_CODES


def is_announcement(payload: Payload) -> bool:
    """Whether this payload, which this site has encoded, is an `Announce`. Its second part is then the manifest."""
    return len(payload) == 2 and payload[0][1] == _Code.ANNOUNCE


def statement_text(run: str, topic: str, signer: str, serial: int, body: bytes) -> bytes:
    """What the signature of a `Statement` covers."""
    packed: bytes = msgpack.packb((run, topic, signer, serial, body))
    return _STATEMENT_DOMAIN + packed


def finished_text(run: str, member: str, incarnation: int) -> bytes:
    """What `member` signs when its training in `run` is over. It is not sent: both ends derive it."""
    packed: bytes = msgpack.packb((run, member, incarnation))
    return _FINISHED_DOMAIN + packed


def attempt_text(run: str, origin: str, body: bytes) -> bytes:
    """What the signature of an `Attempt` covers."""
    packed: bytes = msgpack.packb((run, origin, body))
    return _ATTEMPT_DOMAIN + packed


def _split(held: Version | None) -> tuple[int | None, int | None]:
    return (held.incarnation, held.step) if held else (None, None)


def _pack(code: _Code, *values: object) -> tuple[bytes]:
    packed: bytes = _PACKER.pack((int(code), *values))
    return (packed,)


def _unpack(header: bytes) -> list[Any]:
    """The type code of a message, which is an int, and its fields."""
    if len(header) > MAX_HEADER_BYTES:
        raise OversizedError(
            f"a message's first part has {len(header)} bytes, over the cap of {MAX_HEADER_BYTES}"
        )
    try:
        values = msgpack.unpackb(
            header,
            max_array_len=MAX_WANT_INDICES,
            max_bin_len=MAX_HEADER_BYTES,
            max_str_len=4 * MAX_WHY_CHARS,
            max_map_len=0,
            max_ext_len=0,
        )
    except (ValueError, msgpack.UnpackException) as error:
        raise MalformedError(f"a message does not parse: {str(error) or type(error).__name__}") from None
    if type(values) is not list or not values or type(values[0]) is not int:
        raise MalformedError("a message must be an array that starts with its type code")
    return values


# --- fields: each function checks one and returns its value, or raises MalformedError or OversizedError ---------------


def _exactly(value: object, kind: type[_T], what: str) -> _T:
    """A value of exactly this type: a bool is not an int here."""
    if type(value) is not kind:
        raise MalformedError(f"a {what} must be of type {kind.__name__}")
    return value


def _number(value: object, what: str) -> int:
    checked = _exactly(value, int, what)
    if not 0 <= checked <= MAX_COUNTER:
        raise MalformedError(f"a {what} must be between 0 and {MAX_COUNTER}")
    return checked


def _raw(value: object, num_bytes: int, what: str) -> bytes:
    checked = _exactly(value, bytes, what)
    if len(checked) != num_bytes:
        raise MalformedError(f"a {what} has {num_bytes} bytes, not {len(checked)}")
    return checked


def _text(value: object, max_chars: int, what: str) -> str:
    """Text that is safe to print on a terminal."""
    checked = _exactly(value, str, what)
    if len(checked) > max_chars:
        raise OversizedError(f"a {what} of {len(checked)} characters is over the cap of {max_chars}")
    if not checked.isprintable():
        raise MalformedError(f"a {what} must be printable")
    return checked


def _frame_id(value: object) -> str:
    return _raw(value, DIGEST_BYTES, "frame id").hex()


def _origin(value: object) -> str:
    return _text(value, MAX_NAME_CHARS, "origin's name")


def _held(incarnation: object, step: object) -> Version | None:
    """The version that a peer holds; None, for two fields that are None, if it holds nothing."""
    if incarnation is None and step is None:
        return None
    return Version(_number(incarnation, "held incarnation"), _number(step, "held step"))


def _num_more(value: object) -> int | None:
    """How many announcements of a path follow; None if this is not part of a path."""
    if value is None:
        return None
    checked = _number(value, "number of frames that follow")
    if checked >= MAX_SERIES_CHAIN_FRAMES:
        raise MalformedError(f"a path has at most {MAX_SERIES_CHAIN_FRAMES} frames")
    return checked


def _indices(value: object) -> tuple[int, ...]:
    checked = tuple(_number(index, "chunk index") for index in _exactly(value, list, "list of chunk indices"))
    if not checked or any(a >= b for a, b in itertools.pairwise(checked)):
        raise MalformedError("a list of chunk indices must be ascending and not empty")
    return checked


def _bitmap(value: object) -> int:
    checked = _exactly(value, bytes, "bitmap of chunks")
    if len(checked) > MAX_HAVE_BYTES:
        raise OversizedError(f"a bitmap of {len(checked)} bytes is over the cap of {MAX_HAVE_BYTES}")
    return int.from_bytes(checked, "little")


def _reason(value: object) -> str:
    reason = _text(value, MAX_REASON_CHARS, "reason")
    if not _REASON.fullmatch(reason):
        raise MalformedError("a refusal's reason is not a word")
    return reason


def _topic(value: object) -> str:
    return _text(value, MAX_NAME_CHARS, "topic")


def _serials(packed: bytes) -> tuple[tuple[str, int], ...]:
    try:
        pairs = msgpack.unpackb(
            packed, max_array_len=MAX_SIGNERS, max_str_len=4 * MAX_NAME_CHARS, max_map_len=0, max_ext_len=0
        )
    except (ValueError, msgpack.UnpackException) as error:
        raise MalformedError(f"a subscription does not parse: {str(error) or type(error).__name__}") from None
    if type(pairs) is not list or any(type(pair) is not list or len(pair) != 2 for pair in pairs):
        raise MalformedError("a subscription must list pairs of a signer and a serial number")
    return tuple((_origin(signer), _number(serial, "serial number")) for signer, serial in pairs)


def _gone_or_terms(value: object) -> Gone | Terms:
    frame_id = _raw(value, DIGEST_BYTES, "frame id")
    mark, oldest, newest, model = _TERMS.unpack(frame_id)
    if mark != _TERMS_MARK:
        return Gone(frame_id.hex())
    if oldest > newest:
        raise MalformedError(f"no protocol has the versions {oldest} to {newest}")
    return Terms(oldest, newest, model)


class _Form(NamedTuple):
    """The layout of a message: how many fields follow its code, the function that builds it from these and its bulk part, in
    order, and the cap on the bulk part (None: it has none)."""

    num_fields: int
    decode: Callable[..., Message]
    max_bulk_bytes: int | None = None


_HELLO = int(_Code.HELLO)
_SESSION_CODES = bytes((_Code.HELLO,)), bytes((_Code.REFUSAL,))
_STATEMENT_CODES = bytes((_Code.STATEMENT,)), bytes((_Code.SUBSCRIBE,))
_FORMS: dict[int, _Form] = {
    _Code.HELLO: _Form(
        6,
        lambda version, run, members, topology, incarnation, yours: Hello(
            _number(version, "protocol version"),
            _text(run, MAX_NAME_CHARS, "run name"),
            _raw(members, DIGEST_BYTES, "members digest"),
            _raw(topology, DIGEST_BYTES, "topology digest"),
            _number(incarnation, "incarnation"),
            _number(yours, "known incarnation"),
        ),
    ),
    _Code.ANNOUNCE: _Form(
        3,
        lambda signature, num_more, has_all, body: Announce(
            body,
            _raw(signature, SIGNATURE_BYTES, "signature"),
            _num_more(num_more),
            _exactly(has_all, bool, "claim to hold a frame"),
        ),
        MAX_MANIFEST_BYTES,
    ),
    _Code.WANT: _Form(2, lambda frame, indices: Want(_frame_id(frame), _indices(indices))),
    _Code.CHUNK: _Form(
        2,
        lambda frame, index, data: Chunk(_frame_id(frame), _number(index, "chunk index"), data),
        MAX_CHUNK_BYTES,
    ),
    _Code.GONE: _Form(1, _gone_or_terms),
    _Code.FINISHED: _Form(
        3,
        lambda member, incarnation, signature: Finished(
            _origin(member),
            _number(incarnation, "incarnation"),
            _raw(signature, SIGNATURE_BYTES, "signature"),
        ),
    ),
    _Code.REFUSAL: _Form(
        2, lambda reason, why: Refusal(_reason(reason), _text(why, MAX_WHY_CHARS, "refusal's sentence"))
    ),
    _Code.CATCH_UP: _Form(
        4,
        lambda incarnation, step, afresh, origin: CatchUp(
            _held(incarnation, step),
            _exactly(afresh, bool, "wish for a new keyframe"),
            None if origin is None else _origin(origin),
        ),
    ),
    _Code.NO_PATH: _Form(1, lambda origin: NoPath(_origin(origin))),
    _Code.HAVE: _Form(2, lambda frame, chunks: Have(_frame_id(frame), _bitmap(chunks))),
    _Code.FOLLOW: _Form(
        4,
        lambda origin, incarnation, step, known: Follow(
            _origin(origin), _held(incarnation, step), _number(known, "known incarnation")
        ),
    ),
    _Code.UNFOLLOW: _Form(1, lambda origin: Unfollow(_origin(origin))),
    _Code.ROUTE: _Form(
        3,
        lambda origin, is_slow, passes_on: Route(
            _origin(origin), _exactly(is_slow, bool, "claim"), _exactly(passes_on, bool, "claim")
        ),
    ),
    _Code.PACE: _Form(0, Pace, MAX_PACE_BYTES),
    _Code.ASK_RECEIPT: _Form(1, lambda number: AskReceipt(_number(number, "receipt's number"))),
    _Code.RECEIPT: _Form(1, lambda number: Receipt(_number(number, "receipt's number"))),
    _Code.ATTEMPT: _Form(
        3,
        lambda origin, signature, num_hops, body: Attempt(
            _origin(origin),
            body,
            _raw(signature, SIGNATURE_BYTES, "signature"),
            None if num_hops is None else _number(num_hops, "number of hops"),
        ),
        MAX_STATEMENT_BYTES,
    ),
    _Code.PING: _Form(1, lambda nonce: Ping(_number(nonce, "nonce"))),
    _Code.PONG: _Form(1, lambda nonce: Pong(_number(nonce, "nonce"))),
    _Code.SERVICE_MESSAGE: _Form(0, ServiceMessage, _MAX_SERVICE_BYTES),
    _Code.SERVICE_PIECE: _Form(
        2,
        lambda body, index, data: ServicePiece(_frame_id(body), _number(index, "piece's index"), data),
        _MAX_SERVICE_BYTES,
    ),
    _Code.BALLAST: _Form(0, Ballast, MAX_CHUNK_BYTES),
    _Code.STATEMENT: _Form(
        4,
        lambda topic, signer, serial, signature, body: Statement(
            _topic(topic),
            _origin(signer),
            _number(serial, "serial number"),
            body,
            _raw(signature, SIGNATURE_BYTES, "signature"),
        ),
        MAX_STATEMENT_BYTES,
    ),
    _Code.SUBSCRIBE: _Form(
        1, lambda topic, serials: Subscribe(_topic(topic), _serials(serials)), MAX_STATEMENT_BYTES
    ),
}
