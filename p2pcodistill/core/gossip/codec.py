"""Serialises and parses the messages of the protocol between nodes.

A message is sent as a payload of one or two parts. The first is a msgpack array `[type code, fields…]` of at most 16 KiB;
the second, which only some have, is their bulk data, so that it is never copied into or out of a packed array. `messages`
explains each message and its fields.

    code  message   first part                                                              second part
    1     Hello     version, run, members digest, topology digest, incarnation, your incarnation
    2     Announce  signature, frames of the path that follow (nil: no path), has_all        manifest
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
    15    Ballast   -                                                                        filler for a link test
    16    Statement topic, signer, serial number, signature                                 its body
    17    Subscribe topic                                                                   [[signer, serial], ...]
    18    Route     origin, is it slow?, does the sender pass on?
    19    Pace      -                                                                       the ranks' progress report
    20    AskReceipt      number
    21    Receipt   number
    22    Attempt   origin, its signature, hops (nil: not known to run)                     its body
    32    ServiceMessage  -                                                                 the service's own bytes
    33    ServicePiece    id of a body, index                                               the piece

Hello and Terms keep their form in every version of the protocol, so that nodes of different versions can determine which
of them has to update. Terms have the form of a Gone for a frame that nobody has. Decoding checks caps first, then parses,
then checks every field; `gossip.protocol` decides whether a message is valid in the current state.
"""

from __future__ import annotations

import itertools
import re
import struct
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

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
from p2pcodistill.core.gossip import messages
from p2pcodistill.core.gossip.events import SendPayload
from p2pcodistill.core.gossip.messages import Message, Payload
from p2pcodistill.core.identity import SIGNATURE_BYTES
from p2pcodistill.core.transport.bandwidth import Lane
from p2pcodistill.errors import MalformedError, OversizedError

MAX_HEADER_BYTES = 16 << 10
_MAX_SERVICE_BYTES = 1 << 20
_FINISHED_DOMAIN = b"p2pcodistill finished 1\0"
_STATEMENT_DOMAIN = b"p2pcodistill statement 1\0"
_ATTEMPT_DOMAIN = b"p2pcodistill attempt 1\0"
_PACKER = msgpack.Packer()
_TERMS_MARK = b"p2pcodistill"
_TERMS = struct.Struct(f">{len(_TERMS_MARK)}sHH{messages.MODEL_DIGEST_BYTES}s")
_REASON = re.compile(rf"[a-z-]{{1,{messages.MAX_REASON_CHARS}}}")


def lane_of(message: Message) -> Lane:
    """The lane that `message` travels on: chunks, pieces and ballast are bulk, everything else is control."""
    is_bulk = isinstance(message, messages.Chunk | messages.ServicePiece | messages.Ballast)
    return Lane.BULK if is_bulk else Lane.CONTROL


def send(peer: str, message: Message) -> SendPayload:
    """The action that sends `message` on its lane."""
    return SendPayload(peer, lane_of(message), encode_message(message))


def encode_message(message: Message) -> Payload:
    """The payload of `message`. Its fields are this site's own, and not checked."""
    if isinstance(message, messages.Terms):
        terms = _TERMS.pack(_TERMS_MARK, message.oldest_version, message.newest_version, message.model_digest)
        message = messages.Gone(terms.hex())
    form = _FORMS[type(message)]
    values: list[Any] = [form.code]
    for name, field in form.fields.items():
        values += field.write(getattr(message, name))
    bulk = () if form.max_bulk_bytes is None else (values.pop(),)
    return _PACKER.pack(values), *bulk


def decode_message(payload: Sequence[bytes]) -> Message:
    """The message in a payload, which anyone may have written.

    Raises MalformedError or OversizedError, nothing else.
    """
    if not payload:
        raise MalformedError("a message has at least one part")
    code, *values = _unpack(payload[0])
    form = _FORMS_BY_CODE.get(code)
    if form is None:
        raise MalformedError(f"no message has the type code {code}")
    if form.kind is messages.Hello and values and values[0] != messages.HELLO_VERSION:
        # Another version may lay out the rest as it likes; the receiver only needs to say which one it is.
        version = _number("protocol version", values[0])
        return messages.Hello(version, "", bytes(DIGEST_BYTES), bytes(DIGEST_BYTES), 0, 0)
    if len(values) != form.num_fields:
        raise MalformedError(f"{form.name} has {form.num_fields} fields, not {len(values)}")
    max_bytes = form.max_bulk_bytes
    if len(payload) != (1 if max_bytes is None else 2):
        raise MalformedError(f"{form.name} does not come in {len(payload)} part(s)")
    if max_bytes is not None and len(payload[1]) > max_bytes:
        raise OversizedError(f"{form.name} carries {len(payload[1])} bytes, over the cap of {max_bytes}")
    values += payload[1:]
    message = form.kind(**{name: read(*values[place]) for name, read, place in form.readers})
    return _gone_or_terms(message) if isinstance(message, messages.Gone) else message


def is_about_session(payload: Payload) -> bool:
    """Whether this may be a `Hello` or `Refusal`, by its second byte. In a refused session, only those are decoded."""
    return len(payload) == 1 and payload[0][1:2] in _SESSION_CODES


def is_about_statements(payload: Payload) -> bool:
    """Whether this may be a `Statement` or `Subscribe`, which a session that is refused for its members still carries."""
    return len(payload) == 2 and payload[0][1:2] in _STATEMENT_CODES


def is_announcement(payload: Payload) -> bool:
    """Whether this payload, which this site has encoded, is an `Announce`. Its second part is then the manifest."""
    return len(payload) == 2 and payload[0][1] == _FORMS[messages.Announce].code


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


def _unpack(header: bytes) -> list[Any]:
    """The type code of a message, which is an int, and its fields."""
    if len(header) > MAX_HEADER_BYTES:
        raise OversizedError(
            f"a message's first part has {len(header)} bytes, over the cap of {MAX_HEADER_BYTES}"
        )
    try:
        values = msgpack.unpackb(
            header,
            max_array_len=messages.MAX_WANT_INDICES,
            max_bin_len=MAX_HEADER_BYTES,
            max_str_len=4 * messages.MAX_WHY_CHARS,
            max_map_len=0,
            max_ext_len=0,
        )
    except (ValueError, msgpack.UnpackException) as error:
        raise MalformedError(f"a message does not parse: {str(error) or type(error).__name__}") from None
    if type(values) is not list or not values or type(values[0]) is not int:
        raise MalformedError("a message must be an array that starts with its type code")
    return values


# --- fields: each function checks one and returns its value, or raises MalformedError or OversizedError ---------------


def _exactly[T](kind: type[T], what: str, value: object) -> T:
    """A value of exactly this type: a bool is not an int here."""
    if type(value) is not kind:
        raise MalformedError(f"a {what} must be of type {kind.__name__}")
    return value


def _number(what: str, value: object) -> int:
    checked = _exactly(int, what, value)
    if not 0 <= checked <= MAX_COUNTER:
        raise MalformedError(f"a {what} must be between 0 and {MAX_COUNTER}")
    return checked


def _raw(num_bytes: int, what: str, value: object) -> bytes:
    checked = _exactly(bytes, what, value)
    if len(checked) != num_bytes:
        raise MalformedError(f"a {what} has {num_bytes} bytes, not {len(checked)}")
    return checked


def _text(max_chars: int, what: str, value: object) -> str:
    """Text that is safe to print on a terminal."""
    checked = _exactly(str, what, value)
    if len(checked) > max_chars:
        raise OversizedError(f"a {what} of {len(checked)} characters is over the cap of {max_chars}")
    if not checked.isprintable():
        raise MalformedError(f"a {what} must be printable")
    return checked


def _held(incarnation: object, step: object) -> Version | None:
    """The version that a peer holds; None, for two fields that are None, if it holds nothing."""
    if incarnation is None and step is None:
        return None
    return Version(_number("held incarnation", incarnation), _number("held step", step))


def _num_more(value: object) -> int:
    """How many announcements of a path follow."""
    checked = _number("number of frames that follow", value)
    if checked >= MAX_SERIES_CHAIN_FRAMES:
        raise MalformedError(f"a path has at most {MAX_SERIES_CHAIN_FRAMES} frames")
    return checked


def _indices(value: object) -> tuple[int, ...]:
    checked = tuple(_number("chunk index", index) for index in _exactly(list, "list of chunk indices", value))
    if not checked or any(a >= b for a, b in itertools.pairwise(checked)):
        raise MalformedError("a list of chunk indices must be ascending and not empty")
    return checked


def _bitmap(value: object) -> int:
    checked = _exactly(bytes, "bitmap of chunks", value)
    if len(checked) > messages.MAX_HAVE_BYTES:
        raise OversizedError(f"a bitmap of {len(checked)} bytes is over the cap of {messages.MAX_HAVE_BYTES}")
    return int.from_bytes(checked, "little")


def _reason(value: object) -> str:
    reason = _text(messages.MAX_REASON_CHARS, "reason", value)
    if not _REASON.fullmatch(reason):
        raise MalformedError("a refusal's reason is not a word")
    return reason


def _serials(packed: bytes) -> tuple[tuple[str, int], ...]:
    try:
        pairs = msgpack.unpackb(
            packed,
            max_array_len=messages.MAX_SIGNERS,
            max_str_len=4 * MAX_NAME_CHARS,
            max_map_len=0,
            max_ext_len=0,
        )
    except (ValueError, msgpack.UnpackException) as error:
        raise MalformedError(f"a subscription does not parse: {str(error) or type(error).__name__}") from None
    if type(pairs) is not list or any(type(pair) is not list or len(pair) != 2 for pair in pairs):
        raise MalformedError("a subscription must list pairs of a signer and a serial number")
    return tuple((_MEMBER.read(signer), _SERIAL.read(serial)) for signer, serial in pairs)


def _gone_or_terms(gone: messages.Gone) -> messages.Gone | messages.Terms:
    mark, oldest, newest, model = _TERMS.unpack(bytes.fromhex(gone.frame_id))
    if mark != _TERMS_MARK:
        return gone
    if oldest > newest:
        raise MalformedError(f"no protocol has the versions {oldest} to {newest}")
    return messages.Terms(oldest, newest, model)


# --- forms: one for each message, which serves both directions -------------------------------------------------------


class _Field(NamedTuple):
    """An attribute of a message. `write` turns it into the `width` values that travel, and `read` checks these and turns
    them back."""

    read: Callable[..., Any]
    write: Callable[[Any], Sequence[object]] = lambda value: (value,)
    width: int = 1


class _Form:
    """The layout of a `kind` of message: its type `code`, and then its `fields` in order. With `max_bulk_bytes`, the last
    of them is the second part, and has that cap."""

    def __init__(
        self, code: int, kind: type[Message], max_bulk_bytes: int | None = None, **fields: _Field
    ) -> None:
        self.code, self.kind, self.max_bulk_bytes, self.fields = code, kind, max_bulk_bytes, fields
        self.name = re.sub(r"\B(?=[A-Z])", "_", kind.__name__).upper()
        self.readers, num_values = [], 0
        for name, field in fields.items():
            self.readers.append((name, field.read, slice(num_values, num_values + field.width)))
            num_values += field.width
        self.num_fields = num_values - (max_bulk_bytes is not None)


def _checked(check: Callable[..., object], *arguments: object) -> _Field:
    """An attribute that travels as it is. `check` is given these `arguments` ahead of it."""
    return _Field(partial(check, *arguments))


def _or_nil(field: _Field) -> _Field:
    return _Field(lambda value: None if value is None else field.read(value))


_BYTES = _Field(lambda data: data)
_SIGNATURE = _checked(_raw, SIGNATURE_BYTES, "signature")
_MEMBER, _TOPIC = _checked(_text, MAX_NAME_CHARS, "origin's name"), _checked(_text, MAX_NAME_CHARS, "topic")
_INCARNATION, _KNOWN_INCARNATION = _checked(_number, "incarnation"), _checked(_number, "known incarnation")
_SERIAL, _CLAIM = _checked(_number, "serial number"), _checked(_exactly, bool, "claim")
_FRAME_ID = _Field(lambda raw: _raw(DIGEST_BYTES, "frame id", raw).hex(), lambda text: [bytes.fromhex(text)])
_BITMAP = _Field(_bitmap, lambda chunks: [chunks.to_bytes((chunks.bit_length() + 7) // 8, "little")])
_HELD = _Field(_held, lambda held: held or (None, None), width=2)
_SERIALS = _Field(_serials, lambda pairs: [_PACKER.pack(pairs)])

_ALL_FORMS = (
    _Form(
        1,
        messages.Hello,
        protocol_version=_checked(_number, "protocol version"),
        run=_checked(_text, MAX_NAME_CHARS, "run name"),
        members_digest=_checked(_raw, DIGEST_BYTES, "members digest"),
        topology_digest=_checked(_raw, DIGEST_BYTES, "topology digest"),
        incarnation=_INCARNATION,
        known_incarnation_of_you=_KNOWN_INCARNATION,
    ),
    _Form(
        2,
        messages.Announce,
        MAX_MANIFEST_BYTES,
        signature=_SIGNATURE,
        num_more=_or_nil(_checked(_num_more)),
        has_all=_checked(_exactly, bool, "claim to hold a frame"),
        body=_BYTES,
    ),
    _Form(3, messages.Want, frame_id=_FRAME_ID, indices=_checked(_indices)),
    _Form(
        4,
        messages.Chunk,
        MAX_CHUNK_BYTES,
        frame_id=_FRAME_ID,
        index=_checked(_number, "chunk index"),
        data=_BYTES,
    ),
    _Form(5, messages.Gone, frame_id=_FRAME_ID),
    _Form(6, messages.Finished, member=_MEMBER, incarnation=_INCARNATION, signature=_SIGNATURE),
    _Form(
        7,
        messages.Refusal,
        reason=_checked(_reason),
        why=_checked(_text, messages.MAX_WHY_CHARS, "refusal's sentence"),
    ),
    _Form(
        8,
        messages.CatchUp,
        held=_HELD,
        afresh=_checked(_exactly, bool, "wish for a new keyframe"),
        origin=_or_nil(_MEMBER),
    ),
    _Form(9, messages.NoPath, origin=_MEMBER),
    _Form(10, messages.Have, frame_id=_FRAME_ID, chunks=_BITMAP),
    _Form(11, messages.Follow, origin=_MEMBER, held=_HELD, known_incarnation=_KNOWN_INCARNATION),
    _Form(12, messages.Unfollow, origin=_MEMBER),
    _Form(13, messages.Ping, nonce=_checked(_number, "nonce")),
    _Form(14, messages.Pong, nonce=_checked(_number, "nonce")),
    _Form(15, messages.Ballast, MAX_CHUNK_BYTES, data=_BYTES),
    _Form(
        16,
        messages.Statement,
        messages.MAX_STATEMENT_BYTES,
        topic=_TOPIC,
        signer=_MEMBER,
        serial=_SERIAL,
        signature=_SIGNATURE,
        body=_BYTES,
    ),
    _Form(17, messages.Subscribe, messages.MAX_STATEMENT_BYTES, topic=_TOPIC, serials=_SERIALS),
    _Form(18, messages.Route, origin=_MEMBER, is_slow=_CLAIM, passes_on=_CLAIM),
    _Form(19, messages.Pace, messages.MAX_PACE_BYTES, data=_BYTES),
    _Form(20, messages.AskReceipt, number=_checked(_number, "receipt's number")),
    _Form(21, messages.Receipt, number=_checked(_number, "receipt's number")),
    _Form(
        22,
        messages.Attempt,
        messages.MAX_STATEMENT_BYTES,
        origin=_MEMBER,
        signature=_SIGNATURE,
        num_hops=_or_nil(_checked(_number, "number of hops")),
        body=_BYTES,
    ),
    _Form(32, messages.ServiceMessage, _MAX_SERVICE_BYTES, data=_BYTES),
    _Form(
        33,
        messages.ServicePiece,
        _MAX_SERVICE_BYTES,
        body_id=_FRAME_ID,
        index=_checked(_number, "piece's index"),
        data=_BYTES,
    ),
)
_FORMS = {form.kind: form for form in _ALL_FORMS}
_FORMS_BY_CODE = {form.code: form for form in _ALL_FORMS}
_SESSION_CODES = [bytes([_FORMS[kind].code]) for kind in (messages.Hello, messages.Refusal)]
_STATEMENT_CODES = [bytes([_FORMS[kind].code]) for kind in (messages.Statement, messages.Subscribe)]
