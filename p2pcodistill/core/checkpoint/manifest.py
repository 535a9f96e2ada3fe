"""The manifest: the signed description of a *frame*, which is a compressed checkpoint. It names the site that published
the frame (its *origin*), the version and the encoding, and has the hash of every chunk in which the frame is transferred.

A manifest's *body* is one msgpack array with its fields in a fixed order, the format version first:

    [2, run, origin, incarnation, step, base_incarnation, base_step, codec,
     schema_hash, num_fp16_bytes, num_bytes, chunk_bytes, digests]

A version is an `incarnation`, which numbers the launches of the origin's training ranks, and a `step`. A *keyframe* is a
complete checkpoint, and a *delta frame* a difference from an earlier version, its base. Both fields of the base are nil
for a keyframe. `schema_hash` is 32 bytes, and `digests` is the concatenated BLAKE3 hashes of the chunks, in order. The
origin signs `SIGNATURE_DOMAIN + body` with its Ed25519 key; the SHA-256 of the body names the frame everywhere. What is
verified, kept and passed on is the body as received, never a re-encoding of it.

`codec` is a list of words, separated by spaces. The first names the encoding, for display. A release ignores words
that it does not know. The further words are:

    fragment, record   a `FramePart`
    stride=STEPS       the frames of one training step take up that many step numbers
    copies=STEP        the frame only repeats what the origin's chain holds at that step of the same incarnation
    log=VERSIONS       the frame is part of a `log`; a peer that is too far behind receives that many of its last versions
    start=BYTES        the frame is a keyframe of the origin's initial weights, whose footer and tail have that size

The node uses this module, so it treats frames as opaque bytes, and imports neither torch nor numpy.
"""

from __future__ import annotations

import hashlib
import os
import re
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Literal, NamedTuple

import msgpack
from blake3 import blake3

from p2pcodistill.core.checkpoint.cores import usable_cores
from p2pcodistill.core.files.limits import open_patiently
from p2pcodistill.core.identity import Identity, PublicIdentity
from p2pcodistill.errors import MalformedError, OversizedError

FORMAT_VERSION = 2
SIGNATURE_DOMAIN = b"p2pcodistill manifest 2\0"

DIGEST_BYTES = 32
MAX_NAME_CHARS = 64
MAX_COUNTER = 2**63 - 1
MAX_INCARNATION = 2**62 + 2**61
"""The highest incarnation of a frame. Someone with a stolen key must not be able to use up all incarnations."""
MAX_CREDIBLE_INCARNATION = 2**62
"""Above this, only what a site itself has signed can raise its incarnation. One faulty neighbour must not be able to use up
all incarnations."""

MAX_RECALLED_INCARNATION = 2**62 + 2**60
"""Above this, a site does not even follow its own signature: only a thief would have used it, and there must be room for any
number of launches."""

DEFAULT_CHUNK_BYTES = 256 * 1024
MIN_CHUNK_BYTES = 16 * 1024
MAX_CHUNK_BYTES = 4 * 1024 * 1024
MAX_FRAME_BYTES = 64 * 1024**3
MAX_MANIFEST_BYTES = 2 * 1024**2 + 4096
"""Room for 65,536 digests and the other fields: frames of 16 GiB in chunks of DEFAULT_CHUNK_BYTES, or of 64 GiB in chunks of
1 MiB or more."""

_BYTES_PER_THREAD = 32 << 20
_MAX_THREADS = 4
_NUM_FIELDS = 13
_MAX_NAMES_BYTES = 8 * MAX_NAME_CHARS + 32
_COPIES = re.compile(r" copies=([0-9]{1,19})(?: |$)")
_LOG = re.compile(r" log=([1-9][0-9]{0,3})(?: |$)")
_START = re.compile(r" start=([1-9][0-9]{0,5})(?: |$)")
_STRIDE = re.compile(r" stride=([1-9][0-9]{0,5})(?: |$)")


class FramePart(StrEnum):
    """Which part of a checkpoint a frame holds. A large checkpoint is sent as a *series* of frames: some of its
    fragments, and then a *record* with their checksums."""

    WHOLE = ""
    FRAGMENT = "fragment"
    """A part of a large checkpoint. The ranks cannot load it until the record has followed."""
    RECORD = "record"


def codec_words(
    encoding: str,
    part: FramePart = FramePart.WHOLE,
    *,
    stride: int = 1,
    copied_step: int | None = None,
    log_length: int = 0,
) -> str:
    """The `codec` of a manifest."""
    copies = "" if copied_step is None else f"copies={copied_step}"
    steps = "" if stride == 1 else f"stride={stride}"
    log = f"log={log_length}" if log_length else ""
    return " ".join(word for word in (encoding, part, steps, copies, log) if word)


def log_length_of(codec: str) -> int:
    """How many versions the tail of a log has; 0 if a frame with this `codec` is not part of one."""
    found = _LOG.search(codec)
    return 0 if found is None else int(found[1])


def start_footer_bytes_of(codec: str) -> int:
    """The size of the footer and tail of a frame with initial weights; 0 for any other frame."""
    found = _START.search(codec)
    return 0 if found is None else int(found[1])


class Version(NamedTuple):
    """The version of a checkpoint. Among the checkpoints of one site, the highest version wins; wall clocks are not used.

    `incarnation` numbers the launches of that site's ranks (the first is 1, and each later one is higher). `step` counts
    the updates of the published model.
    """

    incarnation: int
    step: int


def is_overtaken(version: Version, later: Version) -> bool:
    """Whether `later`, which was announced after `version` of the same origin, supersedes it.

    It does if it is newer, or if `version` is beyond what is credible and `later` is not: then somebody had stolen the
    origin's key, which has been replaced since.
    """
    return later > version or version.incarnation > MAX_CREDIBLE_INCARNATION >= later.incarnation


@dataclass(frozen=True, slots=True)
class Manifest:
    """The description of a frame. Every instance is valid: types, ranges and the number of digests are checked.

    Constructing one raises MalformedError, or OversizedError if a number exceeds its cap.
    """

    run: str
    origin: str
    version: Version
    base: Version | None
    """The version a delta frame is applied to: a lower one, perhaps of an earlier incarnation. None for a keyframe."""
    codec: str
    schema_hash: bytes
    num_fp16_bytes: int
    """The size of the same tensors as raw fp16; for reporting."""
    num_bytes: int
    chunk_bytes: int
    chunk_digests: tuple[bytes, ...]

    def __post_init__(self) -> None:
        for name, text in (("run", self.run), ("origin", self.origin), ("codec", self.codec)):
            _check_name(name, text)
        _check_int("incarnation", self.version.incarnation, 0, MAX_INCARNATION)
        _check_int("step", self.version.step, 0, MAX_COUNTER)
        if self.base is not None:
            _check_int("base incarnation", self.base.incarnation, 0, MAX_INCARNATION)
            _check_int("base step", self.base.step, 0, MAX_COUNTER)
            if self.base >= self.version:
                raise MalformedError("a manifest's base must be a lower version than its own")
        _check_digest("schema_hash", self.schema_hash)
        _check_int("num_fp16_bytes", self.num_fp16_bytes, 0, MAX_COUNTER)
        _check_int("num_bytes", self.num_bytes, 1, MAX_FRAME_BYTES)
        _check_int("chunk_bytes", self.chunk_bytes, MIN_CHUNK_BYTES, MAX_CHUNK_BYTES)
        num_expected = -(-self.num_bytes // self.chunk_bytes)
        if len(self.chunk_digests) != num_expected:
            raise MalformedError(
                f"a manifest of {self.num_bytes} bytes in chunks of {self.chunk_bytes} needs {num_expected} "
                f"digests, it has {len(self.chunk_digests)}"
            )
        for digest in self.chunk_digests:
            _check_digest("a chunk's digest", digest)

    @property
    def kind(self) -> Literal["keyframe", "delta"]:
        """The kind of frame."""
        return "keyframe" if self.base is None else "delta"

    @property
    def part(self) -> FramePart:
        """What the frame holds of a checkpoint."""
        words = self.codec.split(" ")[1:]
        return next(
            (part for part in (FramePart.FRAGMENT, FramePart.RECORD) if part in words), FramePart.WHOLE
        )

    @property
    def stride(self) -> int:
        """The divisor that turns the step numbers of the origin's frames into training steps, for display."""
        found = _STRIDE.search(self.codec)
        return 1 if found is None else int(found[1])

    @property
    def log_length(self) -> int:
        """See `log_length_of`."""
        return log_length_of(self.codec)

    @property
    def start_footer_bytes(self) -> int:
        """See `start_footer_bytes_of`."""
        return start_footer_bytes_of(self.codec)

    @property
    def copied(self) -> Version | None:
        """The version from which a site can rebuild this frame instead of downloading it; None for most frames."""
        found = _COPIES.search(self.codec)
        return None if found is None else Version(self.version.incarnation, int(found[1]))

    @property
    def num_chunks(self) -> int:
        """The number of chunks in the frame; at least one."""
        return len(self.chunk_digests)

    def chunk_range(self, index: int) -> tuple[int, int]:
        """(offset, length) in bytes of chunk `index` within the frame. Raises IndexError if there is no such chunk."""
        if not 0 <= index < len(self.chunk_digests):
            raise IndexError(f"chunk {index} of a frame with {len(self.chunk_digests)}")
        offset = index * self.chunk_bytes
        return offset, min(self.chunk_bytes, self.num_bytes - offset)

    def to_bytes(self) -> bytes:
        """The canonical body. Raises OversizedError if its digests do not fit into MAX_MANIFEST_BYTES."""
        fields = (
            FORMAT_VERSION,
            self.run,
            self.origin,
            self.version.incarnation,
            self.version.step,
            None if self.base is None else self.base.incarnation,
            None if self.base is None else self.base.step,
            self.codec,
            self.schema_hash,
            self.num_fp16_bytes,
            self.num_bytes,
            self.chunk_bytes,
            b"".join(self.chunk_digests),
        )
        body: bytes = msgpack.packb(fields, use_bin_type=True)
        _check_body_size(body)
        return body

    @classmethod
    def from_bytes(cls, body: bytes) -> Manifest:
        """Parse a body written by someone else. Raises MalformedError or OversizedError, and nothing else.

        This does not verify who wrote it: see `verify_manifest`.
        """
        _check_body_size(body)
        try:
            fields = msgpack.unpackb(
                body,
                raw=False,
                use_list=False,
                max_array_len=_NUM_FIELDS,
                max_map_len=0,
                max_ext_len=0,
                max_str_len=4 * MAX_NAME_CHARS,
            )
        except (ValueError, msgpack.UnpackException) as error:
            raise MalformedError(f"a manifest does not parse: {str(error) or type(error).__name__}") from None
        if type(fields) is not tuple or not fields or type(fields[0]) is not int:
            raise MalformedError("a manifest must be an array that starts with its format version")
        if fields[0] != FORMAT_VERSION:
            raise MalformedError(
                f"a manifest has format version {fields[0]}; this version reads {FORMAT_VERSION}"
            )
        if len(fields) != _NUM_FIELDS:
            raise MalformedError(f"a manifest has {len(fields)} fields instead of {_NUM_FIELDS}")
        _, run, origin, incarnation, step, base_incarnation, base_step, codec, *sizes_and_hashes = fields
        schema, num_fp16, num_bytes, chunk_bytes, digests = sizes_and_hashes
        is_keyframe = base_incarnation is None and base_step is None
        if type(digests) is not bytes or len(digests) % DIGEST_BYTES:
            raise MalformedError(f"a manifest's digests must be bytes, {DIGEST_BYTES} for each chunk")
        return cls(
            run=run,
            origin=origin,
            version=Version(incarnation, step),
            base=None if is_keyframe else Version(base_incarnation, base_step),
            codec=codec,
            schema_hash=schema,
            num_fp16_bytes=num_fp16,
            num_bytes=num_bytes,
            chunk_bytes=chunk_bytes,
            chunk_digests=tuple(
                digests[start : start + DIGEST_BYTES] for start in range(0, len(digests), DIGEST_BYTES)
            ),
        )


@dataclass(frozen=True, slots=True)
class SignedManifest:
    """A manifest with the exact bytes that were signed. Only `sign_manifest` and `verify_manifest` create one.

    `frame_id` is the SHA-256 of the body in hex: the frame's name in files, requests and chunks.
    """

    manifest: Manifest
    body: bytes
    signature: bytes
    frame_id: str = field(init=False, repr=False, compare=False)
    version: Version = field(init=False, repr=False, compare=False)
    """The manifest's version."""
    base: Version | None = field(init=False, repr=False, compare=False)
    """The manifest's base."""
    num_bytes: int = field(init=False, repr=False, compare=False)
    """The frame's size."""
    part: FramePart = field(init=False, repr=False, compare=False)
    """What the frame holds of a checkpoint."""
    log_length: int = field(init=False, repr=False, compare=False)
    """See `log_length_of`."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "frame_id", hashlib.sha256(self.body).hexdigest())
        for name in ("version", "base", "num_bytes", "part", "log_length"):
            object.__setattr__(self, name, getattr(self.manifest, name))


def sign_manifest(manifest: Manifest, identity: Identity) -> SignedManifest:
    """Sign `manifest` as its origin. Raises OversizedError if its body exceeds MAX_MANIFEST_BYTES."""
    body = manifest.to_bytes()
    return SignedManifest(manifest, body, identity.sign(SIGNATURE_DOMAIN + body))


def claimed_origin(body: bytes) -> str:
    """The member that `body` claims as its origin, whose key it has to be verified with. Nothing has been verified yet.

    Raises MalformedError.
    """
    unpacker = msgpack.Unpacker(max_array_len=_NUM_FIELDS, max_str_len=4 * MAX_NAME_CHARS)
    unpacker.feed(body[:_MAX_NAMES_BYTES])
    try:
        if unpacker.read_array_header() == _NUM_FIELDS and unpacker.unpack() == FORMAT_VERSION:
            unpacker.skip()
            origin = unpacker.unpack()
            _check_name("origin", origin)
            return str(origin)
    except (ValueError, TypeError, msgpack.UnpackException, msgpack.OutOfData) as error:
        raise MalformedError(f"a manifest does not parse: {str(error) or type(error).__name__}") from None
    raise MalformedError(f"a manifest must have {_NUM_FIELDS} fields and format version {FORMAT_VERSION}")


def verify_manifest(body: bytes, signature: bytes, public: PublicIdentity) -> SignedManifest:
    """Check the body's size, then its signature under `public`, and only then parse it.

    The caller has to take `public` from the member list, and check that the manifest's `origin` is the member with that key.
    Raises OversizedError, SignatureError or MalformedError.
    """
    _check_body_size(body)
    public.verify(signature, SIGNATURE_DOMAIN + body)
    return SignedManifest(Manifest.from_bytes(body), body, signature)


def digest_chunks(source: Path | bytes | memoryview, chunk_bytes: int) -> tuple[bytes, ...]:
    """The `digest_chunk` of each chunk of a file or of bytes, in order. A file is read chunk by chunk, a large one by
    several threads. Raises OSError."""
    if not isinstance(source, Path):
        view = memoryview(source)
        return tuple(
            digest_chunk(view[start : start + chunk_bytes]) for start in range(0, len(view), chunk_bytes)
        )
    with os.fdopen(open_patiently(source, os.O_RDONLY), "rb") as file:
        num_bytes = os.fstat(file.fileno()).st_size
        num_threads = min(num_bytes // _BYTES_PER_THREAD, _MAX_THREADS)
        if num_threads < 2 or (num_threads := min(num_threads, usable_cores())) < 2:
            return tuple(digest_chunk(chunk) for chunk in iter(lambda: file.read(chunk_bytes), b""))

        def digest(offsets: range) -> list[bytes]:  # reading and hashing both release the GIL
            return [digest_chunk(os.pread(file.fileno(), chunk_bytes, offset)) for offset in offsets]

        offsets = range(0, num_bytes, chunk_bytes)
        size = -(-len(offsets) // num_threads)
        with ThreadPoolExecutor(num_threads) as threads:
            shares = threads.map(
                digest, [offsets[start : start + size] for start in range(0, len(offsets), size)]
            )
            return tuple(one for share in shares for one in share)


def digest_chunk(data: bytes | memoryview) -> bytes:
    """The BLAKE3 hash of a chunk. Every checkpoint is hashed at both ends, and BLAKE3 is several times as fast as
    SHA-256."""
    return blake3(data).digest()


def _check_body_size(body: bytes) -> None:
    if len(body) > MAX_MANIFEST_BYTES:
        raise OversizedError(f"a manifest of {len(body)} bytes is over the cap of {MAX_MANIFEST_BYTES}")


def _check_name(field: str, text: object) -> None:
    if type(text) is not str or not text or len(text) > MAX_NAME_CHARS or not text.isprintable():
        raise MalformedError(f"a manifest's {field} must be 1 to {MAX_NAME_CHARS} printable characters")


def _check_int(field: str, value: object, low: int, high: int) -> None:
    if type(value) is not int or value < low:
        raise MalformedError(f"a manifest's {field} must be a whole number of at least {low}")
    if value > high:
        raise OversizedError(f"a manifest's {field} is {value}, over the cap of {high}")


def _check_digest(field: str, digest: object) -> None:
    if type(digest) is not bytes or len(digest) != DIGEST_BYTES:
        raise MalformedError(f"a manifest's {field} must be {DIGEST_BYTES} bytes")
