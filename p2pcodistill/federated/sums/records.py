"""What members sign about a sum, and the messages that carry it.

A record travels as a pair of its header and its signer's signature. The header is a msgpack array:

    kind, scope, name, number, signer, and then
    0  Entry   serial, key, form, min_members (0: it adds nothing), is it private?
    1  Part    round, [[member, serial, key], ...], body
    2  Total   round, [member, ...], digest of the proposal, form, [absent member, ...], [private member, ...], body

`body` is the number of bytes, and the BLAKE3 hashes of their pieces, which are fetched on their own. A message is the array
`[0, [[header, signature], ...]]`, or `[1, body id, [piece, ...]]`, which asks for pieces.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple, TypeAlias

import msgpack
from blake3 import blake3

from p2pcodistill.core.gossip.fetching.pieces import PIECE_BYTES
from p2pcodistill.core.identity import KEY_BYTES, SIGNATURE_BYTES, PublicIdentity
from p2pcodistill.errors import MalformedError, OversizedError
from p2pcodistill.federated.global_model.config import MAX_MEMBERS
from p2pcodistill.federated.sums.asking import MAX_PART_BYTES

MAX_TEXT_CHARS = 100
"""Of a sum's name, its scope and its form."""
MAX_NUMBER = 2**62
MAX_HEADER_BYTES = 32 << 10
MAX_RECORDS = 16
"""In one message."""
_HASH_BYTES = 32
_MAX_PIECES = MAX_PART_BYTES // PIECE_BYTES
_DOMAIN = b"p2pcodistill sum 1\0"
_NO_FORM = "a record of a sum has none of the known forms"


class SumId(NamedTuple):
    """The `number`th sum of this `name`. Sums of another `scope` have nothing to do with it."""

    scope: str
    name: str
    number: int

    def __str__(self) -> str:
        return repr(self.name) + (f" (number {self.number})" if self.number else "")


class MaskKey(NamedTuple):
    """A member's public `key` for one sum. Of two keys of a member, the greater one counts."""

    member: str
    serial: int
    key: bytes


Rank: TypeAlias = tuple[int, int, bytes]


@dataclass(frozen=True)
class Proposal:
    """Who is in a sum, in the order of their names."""

    round: int
    mask_keys: tuple[MaskKey, ...]

    @cached_property
    def members(self) -> tuple[str, ...]:
        """Their names."""
        return tuple(mask_key.member for mask_key in self.mask_keys)

    @cached_property
    def rank(self) -> Rank:
        """All follow the proposal of the highest rank. Within a round, that is the smaller set: whoever proposed it will not
        publish a part for the larger one, so there are no two totals whose difference gives a part away."""
        return self.round, -len(self.mask_keys), hashlib.sha256(msgpack.packb(self.mask_keys)).digest()


@dataclass(frozen=True)
class Body:
    """Stands for the numbers of a part or total."""

    num_bytes: int
    hashes: bytes

    @classmethod
    def of(cls, pieces: Sequence[bytes]) -> Body:
        """What stands for these pieces."""
        return cls(sum(map(len, pieces)), b"".join(blake3(piece).digest() for piece in pieces))

    @cached_property
    def id(self) -> bytes:
        """By this, its pieces are asked for."""
        return blake3(self.num_bytes.to_bytes(8) + self.hashes).digest()

    @property
    def num_pieces(self) -> int:
        """All but the last have PIECE_BYTES."""
        return len(self.hashes) // _HASH_BYTES

    def has(self, index: int, piece: bytes) -> bool:
        """Whether this is its piece of that index."""
        expected = self.hashes[index * _HASH_BYTES : (index + 1) * _HASH_BYTES]
        is_whole = len(piece) == min(PIECE_BYTES, self.num_bytes - index * PIECE_BYTES)
        return is_whole and blake3(piece).digest() == expected


def pieces_of(data: bytes) -> list[bytes]:
    """`data`, as it travels."""
    return [data[start : start + PIECE_BYTES] for start in range(0, len(data), PIECE_BYTES)]


@dataclass(frozen=True, slots=True)
class Entry:
    """A member is ready for a sum of a tensor of this `form`, among at least `min_members`; 0: it adds nothing."""

    mask_key: MaskKey
    form: str
    min_members: int
    is_private: bool = False
    """Whether the reason is that it trains with differential privacy."""


@dataclass(frozen=True, slots=True)
class MaskedPart:
    """A member's numbers, masked for a proposal."""

    proposal: Proposal
    body: Body


@dataclass(frozen=True, slots=True)
class Total:
    """The sum of the parts of `members`, for the proposal of this `rank`. The `absent` members were given up,
    and the `private` ones have added nothing because of differential privacy. The `roster` has the members that
    there were at the time; it is empty in totals that were stored without it."""

    rank: Rank
    members: tuple[str, ...]
    form: str
    absent: tuple[str, ...]
    private: tuple[str, ...]
    body: Body
    roster: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Record:
    """What `signer` says of a sum. `header` and `signature` are as they travel."""

    sum: SumId
    signer: str
    says: Entry | MaskedPart | Total
    header: bytes
    signature: bytes

    def verify(self, run: str, public: PublicIdentity) -> None:
        """Raise SignatureError unless `public` has signed this in `run`."""
        public.verify(self.signature, _signed_text(run, self.header))


class Wanted(NamedTuple):
    """A peer asks for these pieces of a body."""

    body_id: bytes
    indices: tuple[int, ...]


def sign_record(
    sign: Callable[[bytes], bytes], run: str, sum_id: SumId, signer: str, says: Entry | MaskedPart | Total
) -> Record:
    """The record that `signer` makes in `run`, where `sign` signs with its identity."""
    fields: tuple[object, ...]
    match says:
        case Entry(mask_key, form, min_members, is_private):
            kind, fields = 0, (mask_key.serial, mask_key.key, form, min_members, is_private)
        case MaskedPart(proposal, body):
            kind, fields = 1, (proposal.round, proposal.mask_keys, body.num_bytes, body.hashes)
        case Total(rank, members, form, absent, private, body, roster):
            kind, fields = 2, (rank[0], members, rank[2], form, absent, private, body.num_bytes, body.hashes)
            fields += (roster,)
    header: bytes = msgpack.packb((kind, *sum_id, signer, *fields))
    return Record(sum_id, signer, says, header, sign(_signed_text(run, header)))


def _signed_text(run: str, header: bytes) -> bytes:
    packed: bytes = msgpack.packb((run, header))
    return _DOMAIN + packed


def encode_records(records: Sequence[Record]) -> Iterator[bytes]:
    """The messages that carry `records`."""
    for start in range(0, len(records), MAX_RECORDS):
        some = records[start : start + MAX_RECORDS]
        yield msgpack.packb((0, [(record.header, record.signature) for record in some]))


def encode_wanted(body_id: bytes, indices: Iterable[int]) -> bytes:
    """The message that asks for pieces."""
    packed: bytes = msgpack.packb((1, body_id, list(indices)))
    return packed


def decode(message: bytes) -> list[Record] | Wanted:
    """What anybody may have written. No signature is verified. Raises MalformedError or OversizedError."""
    match _unpack(message):
        case [0, list(pairs)] if len(pairs) <= MAX_RECORDS:
            if all(type(pair) is list and len(pair) == 2 for pair in pairs):
                return [read_record(*pair) for pair in pairs]
        case [1, body_id, list(indices)]:
            return Wanted(_raw(body_id, _HASH_BYTES), tuple(_number(index, _MAX_PIECES) for index in indices))
    raise MalformedError("a message about sums has none of the known forms")


def read_record(header: object, signature: object) -> Record:
    """A record, whose signature is not verified. Raises MalformedError or OversizedError."""
    header = _exactly(header, bytes)
    match _unpack(header):
        case [kind, scope, name, number, signer, *fields]:
            says = _read_fields(kind, signer, fields)
            sum_id = SumId(_text(scope), _text(name), _number(number))
            return Record(sum_id, _text(signer), says, header, _raw(signature, SIGNATURE_BYTES))
    raise MalformedError(_NO_FORM)


def _read_fields(kind: object, signer: object, fields: list[Any]) -> Entry | MaskedPart | Total:
    match kind, *fields:
        case 0, serial, key, form, least, is_private:
            mask_key = _mask_key([signer, serial, key])
            return Entry(mask_key, _text(form), _number(least, MAX_MEMBERS), _exactly(is_private, bool))
        case 1, round_, list(mask_keys), num_bytes, hashes:
            proposal = Proposal(_number(round_), tuple(map(_mask_key, mask_keys)))
            if signer not in _names(list(proposal.members)):
                raise MalformedError("a part is for a set of members without its signer")
            return MaskedPart(proposal, _body(num_bytes, hashes))
        case 2, round_, members, digest, form, absent, private, size, hashes, *more:
            names = _names(members)
            rank = _number(round_), -len(names), _raw(digest, _HASH_BYTES)
            roster = _names(more[0] if len(more) == 1 else [] if not more else None)
            return Total(
                rank, names, _text(form), _names(absent), _names(private), _body(size, hashes), roster
            )
    raise MalformedError(_NO_FORM)


def _unpack(data: bytes) -> Any:
    try:
        return msgpack.unpackb(
            data,
            max_array_len=_MAX_PIECES,
            max_bin_len=MAX_HEADER_BYTES,
            max_str_len=4 * MAX_TEXT_CHARS,
            max_map_len=0,
            max_ext_len=0,
        )
    except (ValueError, msgpack.UnpackException) as error:
        why = str(error) or type(error).__name__
        raise MalformedError(f"a message about sums does not parse: {why}") from None


def _exactly[T](value: object, kind: type[T]) -> T:
    if type(value) is not kind:
        raise MalformedError(f"a field of a sum must be of type {kind.__name__}")
    return value


def _number(value: object, most: int = MAX_NUMBER) -> int:
    if not 0 <= (number := _exactly(value, int)) <= most:
        raise MalformedError(f"a number in a record of a sum must be between 0 and {most}")
    return number


def _raw(value: object, num_bytes: int) -> bytes:
    if len(raw := _exactly(value, bytes)) != num_bytes:
        raise MalformedError(f"a field of a sum has {len(raw)} bytes instead of {num_bytes}")
    return raw


def is_text(value: object) -> bool:
    """Whether this may name a sum."""
    return type(value) is str and 0 < len(value) <= MAX_TEXT_CHARS and value.isprintable()


def _text(value: object) -> str:
    if not is_text(value):
        raise MalformedError(f"a text in a record of a sum has 1 to {MAX_TEXT_CHARS} printable characters")
    return str(value)


def _names(value: object) -> tuple[str, ...]:
    names = [_text(name) for name in _exactly(value, list)]
    if len(names) > MAX_MEMBERS or names != sorted(set(names)):
        raise MalformedError(f"a sum lists at most {MAX_MEMBERS} members, in order, and each once")
    return tuple(names)


def _mask_key(value: object) -> MaskKey:
    match value:
        case [member, serial, key]:
            return MaskKey(_text(member), _number(serial), _raw(key, KEY_BYTES))
    raise MalformedError("a key for masks is a member, a serial number and a key")


def _body(num_bytes: object, hashes: object) -> Body:
    if (size := _number(num_bytes)) > MAX_PART_BYTES:
        raise OversizedError(f"a part of {size} bytes is over the cap of {MAX_PART_BYTES}")
    return Body(size, _raw(hashes, -(-size // PIECE_BYTES) * _HASH_BYTES))
