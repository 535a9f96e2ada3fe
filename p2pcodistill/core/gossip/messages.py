"""The messages of the peer-to-peer protocol between two sites' nodes. `codec` defines their bytes and their size limits.

A *frame* is a compressed checkpoint, and its *origin* is the site that has published it. Frames are identified by the
SHA-256 of their manifest's body: 32 raw bytes on the wire, 64 hexadecimal digits everywhere else.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias

from p2pcodistill.core.checkpoint.manifest import DIGEST_BYTES, MAX_MANIFEST_BYTES, Version

PROTOCOL_VERSION = 12
"""The only version of the protocol that this release speaks."""
HELLO_VERSION = 6
"""The first field of every release's `Hello`, so that any two releases can exchange their `Terms`."""
MODEL_DIGEST_BYTES = 16
MAX_WANT_INDICES = 1024
MAX_HAVE_BYTES = MAX_MANIFEST_BYTES // DIGEST_BYTES // 8 + 1
"""A bit for every chunk that a manifest can name."""
MAX_PACE_BYTES = 128
MAX_REASON_CHARS = 32
MAX_WHY_CHARS = 1000
MAX_STATEMENT_BYTES = 128 << 10
"""The cap on the body of any statement. Its topic may allow less."""
MAX_SIGNERS = 1024
"""The cap on the signers of one topic."""


class Message:
    """Base of all messages."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class Hello(Message):
    """The first message of a session, from both sides: the settings that must agree, and the launch numbers
    (*incarnations*).

    `incarnation` is the sender's own, `known_incarnation_of_you` the highest under which it has seen the receiver publish
    (0: none). The digests are 32 bytes. If the protocol version is not HELLO_VERSION, the other fields are not decoded.

    `terms` come in a message of their own, right behind this one; None: they have not come.
    """

    protocol_version: int
    run: str
    members_digest: bytes
    topology_digest: bytes
    incarnation: int
    known_incarnation_of_you: int
    terms: Terms | None = None


@dataclass(frozen=True, slots=True)
class Terms(Message):
    """The second half of a hello: which versions of the protocol the sender speaks, and which model it trains.

    A node sends a single version, and accepts any range that includes it. `model_digest` (16 bytes) stands for the
    settings that decide the model; all zero: not known, as with a script of the user's own.
    """

    oldest_version: int = PROTOCOL_VERSION
    newest_version: int = PROTOCOL_VERSION
    model_digest: bytes = bytes(MODEL_DIGEST_BYTES)


@dataclass(frozen=True, slots=True)
class Announce(Message):
    """The sender holds the frame of this signed manifest, whose `body` is neither verified nor parsed yet.

    The answer to a CatchUp is a *path*: one announcement for each of its frames, oldest first. `num_more` says how many
    follow, down to 0. In an announcement that nobody asked for it is None.

    The sender need not be the origin, which is named in the body. Unless it `has_all` of the frame, it uses `Have` to say
    which chunks it can be asked for.
    """

    body: bytes
    signature: bytes
    num_more: int | None = None
    has_all: bool = True


@dataclass(frozen=True, slots=True)
class Want(Message):
    """The sender asks for these chunks of a frame: 1 to 1024 indices, strictly ascending."""

    frame_id: str
    indices: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Chunk(Message):
    """One chunk of a frame, not verified yet."""

    frame_id: str
    index: int
    data: bytes
    digest: bytes | None = None
    """The hash of `data`, if the receiver has computed it already. It is not sent."""


@dataclass(frozen=True, slots=True)
class Gone(Message):
    """The sender does not hold, or no longer holds, the frame that was asked for."""

    frame_id: str


@dataclass(frozen=True, slots=True)
class Finished(Message):
    """The training of `member` is over: it no longer learns from anybody, unless it is launched again.

    The statement is the member's own: `signature` (64 bytes) is not verified yet, and covers the run and the `incarnation`;
    see `codec.finished_text`. A relay passes the statement on between the members that it connects.
    """

    member: str
    incarnation: int
    signature: bytes


@dataclass(frozen=True, slots=True)
class Refusal(Message):
    """The sender refuses this session: `reason` is a word of `errors.RefusedError`, `why` a sentence."""

    reason: str
    why: str


@dataclass(frozen=True, slots=True)
class CatchUp(Message):
    """The sender holds version `held` of the checkpoints of `origin` and asks for a path from there to the newest one.

    `held` is None if it holds nothing that it could build on, `origin` is None if the receiver is the origin. `afresh`: it
    could not apply what led to the version it held, so that only a keyframe of the newest version helps.
    """

    held: Version | None
    afresh: bool = False
    origin: str | None = None


@dataclass(frozen=True, slots=True)
class NoPath(Message):
    """The sender knows no path that answers the receiver's request, so somebody else has to be asked. If the sender is the
    `origin`, there is nothing newer than what the receiver holds."""

    origin: str


@dataclass(frozen=True, slots=True)
class Have(Message):
    """The sender holds these chunks of a frame that it is fetching, or all of them: bit i of `chunks` stands for chunk i."""

    frame_id: str
    chunks: int


@dataclass(frozen=True, slots=True)
class Follow(Message):
    """The sender subscribes to announcements of the frames of `origin`, which is the receiver or a member that it is to
    relay.

    `held` is the version that the sender, or whoever follows the origin through it, would build on (None: nothing).
    `known_incarnation` is the highest one known there (0: none).
    """

    origin: str
    held: Version | None
    known_incarnation: int


@dataclass(frozen=True, slots=True)
class Unfollow(Message):
    """The end of a `Follow`: the sender no longer needs the announcements, or cannot provide them (any more)."""

    origin: str


@dataclass(frozen=True, slots=True)
class Route(Message):
    """How the sender gets the frames of `origin`; see `fetching.detour`. It is valid for the session.

    `is_slow` means that the sender's downloads from the origin are slow. A receiver that also downloads from the origin
    should then announce everything as soon as it arrives. The origin itself only gets this message while other peers are
    helping the sender. `passes_on` means that the sender has a session with the origin and forwards its frames, so
    others may wait for them.
    """

    origin: str
    is_slow: bool
    passes_on: bool


@dataclass(frozen=True, slots=True)
class Pace(Message):
    """The sender's training progress, for the ranks of a student; see `pacing`. It may be empty."""

    data: bytes


@dataclass(frozen=True, slots=True)
class AskReceipt(Message):
    """Asks for a `Receipt` with the same number, once the receiver has nothing more to fetch of the sender's own frames.
    It replaces earlier requests."""

    number: int


@dataclass(frozen=True, slots=True)
class Receipt(Message):
    """The answer to an `AskReceipt`."""

    number: int


@dataclass(frozen=True, slots=True)
class Attempt(Message):
    """Which checkpoints belong to the last attempt of `origin`, and whose training is in them; see `attempts`.

    `body` is neither verified nor parsed yet; see `codec.attempt_text`. If the attempt is running, `num_hops` is the number
    of sessions between the origin and the sender.
    """

    origin: str
    body: bytes
    signature: bytes
    num_hops: int | None


@dataclass(frozen=True, slots=True)
class Ping(Message):
    """A liveness check, which asks for a `Pong` with the same nonce."""

    nonce: int


@dataclass(frozen=True, slots=True)
class Pong(Message):
    """The answer to a `Ping`."""

    nonce: int


@dataclass(frozen=True, slots=True)
class Ballast(Message):
    """Filler bytes, which a link test sends to measure the bandwidth."""

    data: bytes


@dataclass(frozen=True, slots=True)
class Statement(Message):
    """A signed statement of `signer` on a topic; see `statements`. Of two, the higher `serial` (from 1) counts.

    The sender need not be the signer. `signature` (64 bytes) is not verified yet; see `codec.statement_text`.
    """

    topic: str
    signer: str
    serial: int
    body: bytes
    signature: bytes


@dataclass(frozen=True, slots=True)
class Subscribe(Message):
    """The sender asks for all statements on a topic that are newer than those it holds, now and later.

    `serials` are pairs of a signer and the serial number of its statement.
    """

    topic: str
    serials: tuple[tuple[str, int], ...]


@dataclass(frozen=True, slots=True)
class ServiceMessage(Message):
    """Bytes for a service of the node (`node.service`), which gossip does not read."""

    data: bytes


@dataclass(frozen=True, slots=True)
class ServicePiece(Message):
    """One piece of a large body that a service has requested. It is not verified yet, and is empty if the sender no
    longer holds the body. Pieces are sent as bulk data, like chunks."""

    body_id: str
    index: int
    data: bytes


Payload: TypeAlias = tuple[bytes, ...]
