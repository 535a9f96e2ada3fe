"""A site's identity: an Ed25519 key that signs its checkpoints and an X25519 key that authenticates its connections.

An *identity*, both secret keys, stays on its machine in a file of mode 0600. The *public identity* is one line to give to
the peers. It includes a checksum, so that a truncated paste is noticed right away. Signatures are verified with the
signing key; on the wire, a peer is identified by the X25519 key that ZeroMQ's CURVE authenticated.
"""

from __future__ import annotations

import base64
import binascii
import functools
import hashlib
import os
import re
import shlex
import stat
from dataclasses import dataclass, field
from pathlib import Path
from typing import ClassVar

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from p2pcodistill.core.files.encoding import decode
from p2pcodistill.errors import SECRET_PREFIX, IdentityError, SignatureError

SIGNATURE_BYTES = 64
KEY_BYTES = 32
MAX_IDENTITY_FILE_BYTES = 4096
_PUBLIC_PREFIX = "p2p1-"
_CHECKSUM_BYTES = 4
_MAX_SHOWN_CHARS = 40
_EXCERPT_CHARS = 12
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}")
# Mail programs wrap and quote lines; word processors change hyphens, and add characters that nobody sees.
_WRAPPING = re.compile("[\\s>\u00ad\u200b-\u200f\u2060\ufeff]+")
_LINE_BREAK = re.compile(r"[ \t]*[\r\n]+[ \t>]*")
_HYPHENS = dict.fromkeys(map(ord, "‐‑‒–—−"), "-")
_AROUND = "<>\"'“”„‟‘’`,;. \t\u00a0\u200b\ufeff"
_SCHEME = re.compile(r"tcp\s*:\s*//\s*", re.IGNORECASE)
_ROOT_DOT = re.compile(r"\.(?=:\d+$)")


def tidy_key(text: str) -> str:
    """A pasted key without what was added around or within it. Its checksum shows whether anything is missing."""
    return _WRAPPING.sub("", text).translate(_HYPHENS).strip(_AROUND)


def tidy_address(text: str) -> str:
    """A pasted address without line breaks, punctuation around it, a final slash or dot, and capitals in its `tcp://`."""
    joined = _LINE_BREAK.sub("", text.strip()).strip(_AROUND).rstrip("/" + _AROUND)
    return _ROOT_DOT.sub("", _SCHEME.sub("tcp://", joined, count=1))


def check_site_name(name: str, *, of: str = "a site") -> str:
    """Return `name` if it is a valid name `of` a site or run: at most 63 ASCII letters, digits, `_`, `.` and `-`. Else raise
    IdentityError."""
    if not is_site_name(name):
        raise IdentityError(
            f"{name!r} cannot name {of}: use at most 63 ASCII letters, digits, '.', '_' or '-', starting with a letter or "
            "digit"
        )
    return name


def is_site_name(name: str) -> bool:
    """Whether `name` can name a site."""
    return _NAME.fullmatch(name) is not None


def _pack(prefix: str, payload: bytes) -> str:
    checksum = hashlib.sha256(prefix.encode() + payload).digest()[:_CHECKSUM_BYTES]
    return prefix + base64.urlsafe_b64encode(payload + checksum).decode().rstrip("=")


def _unpack(prefix: str, text: str, what: str) -> bytes:
    body = tidy_key(text)
    is_secret = body.lower().startswith(SECRET_PREFIX)
    if is_secret and prefix != SECRET_PREFIX:
        raise IdentityError(
            "this is a site's SECRET key, which is exposed now: that site has to move its .key file away, run `p2pcodistill "
            "keygen` again, and give everybody the new public identity, which starts with 'p2p1-' alone"
        )
    if not body.lower().startswith(prefix):
        found = repr(text.strip()[:12])
        if len(body) > _MAX_SHOWN_CHARS:  # it may be a secret key without its beginning
            found = "a public identity" if body.startswith(_PUBLIC_PREFIX) else "something else"
        raise IdentityError(f"{what} must start with {prefix!r}, got {found}")
    encoded = body[len(prefix) :]
    try:
        raw = base64.b64decode(encoded + "=" * (-len(encoded) % 4), altchars=b"-_", validate=True)
    except binascii.Error, ValueError:
        raise IdentityError(
            f"{what} contains characters that do not belong there: copy it again, in full"
        ) from None
    payload, checksum = raw[:-_CHECKSUM_BYTES], raw[-_CHECKSUM_BYTES:]
    expected = hashlib.sha256(prefix.encode() + payload).digest()[:_CHECKSUM_BYTES]
    if len(payload) != 2 * KEY_BYTES or checksum != expected:
        raise IdentityError(
            f"{what} is incomplete or mistyped (its checksum does not match): copy it again, in full"
        )
    return payload


def excerpt_with(curve_key: bytes) -> str:
    """Some characters of every public identity with this connection key, which is all that a connection shows."""
    # Base64 spells three bytes at a time, and the signing key comes first.
    aligned = curve_key[-KEY_BYTES % 3 :]
    return base64.urlsafe_b64encode(aligned).decode()[:_EXCERPT_CHARS]


@dataclass(frozen=True, slots=True)
class PublicIdentity:
    """A site's public keys: `signing_key` (Ed25519) and `curve_key` (X25519), 32 bytes each."""

    signing_key: bytes
    curve_key: bytes

    def __str__(self) -> str:
        return _pack(_PUBLIC_PREFIX, self.signing_key + self.curve_key)

    @property
    def abridged(self) -> str:
        """The beginning of the text, which is enough to notice a mix-up."""
        return f"{str(self)[: len(_PUBLIC_PREFIX) + _EXCERPT_CHARS]}…"

    @classmethod
    @functools.lru_cache(maxsize=4096)  # each look at a roster parses all of its members
    def parse(cls, text: str) -> PublicIdentity:
        """The inverse of `str`. Raises IdentityError."""
        payload = _unpack(_PUBLIC_PREFIX, text, "a public identity")
        return cls(payload[:KEY_BYTES], payload[KEY_BYTES:])

    @classmethod
    def of_nobody(cls) -> PublicIdentity:
        """Keys whose secrets nobody has: a placeholder for a peer whose keys are not known yet."""
        return Identity.generate().public

    def has_key_of(self, other: PublicIdentity) -> bool:
        """Whether both have the same signing key, or the same connection key: the identities of two sites never do."""
        return self.signing_key == other.signing_key or self.curve_key == other.curve_key

    def verify(self, signature: bytes, message: bytes) -> None:
        """Raise SignatureError unless this identity signed `message` with `signature`."""
        try:
            Ed25519PublicKey.from_public_bytes(self.signing_key).verify(signature, message)
        except InvalidSignature, ValueError:
            raise SignatureError("the signature does not verify under the origin's key") from None


@dataclass(frozen=True, slots=True)
class Identity:
    """A site's secret keys, 32 raw bytes each. `repr` hides them."""

    signing_secret: bytes = field(repr=False)
    curve_secret: bytes = field(repr=False)
    public: PublicIdentity
    _signing_key: Ed25519PrivateKey = field(init=False, repr=False, compare=False)

    MODE: ClassVar[int] = 0o600

    def __post_init__(self) -> None:
        object.__setattr__(self, "_signing_key", Ed25519PrivateKey.from_private_bytes(self.signing_secret))

    @classmethod
    def generate(cls) -> Identity:
        """A new identity from the system's random source."""
        return cls.from_secrets(os.urandom(KEY_BYTES), os.urandom(KEY_BYTES))

    @classmethod
    def from_secrets(cls, signing_secret: bytes, curve_secret: bytes) -> Identity:
        """The identity with these two 32-byte secrets (for simulations with a seed)."""
        signing_key = Ed25519PrivateKey.from_private_bytes(signing_secret).public_key().public_bytes_raw()
        curve_key = X25519PrivateKey.from_private_bytes(curve_secret).public_key().public_bytes_raw()
        return cls(signing_secret, curve_secret, PublicIdentity(signing_key, curve_key))

    def sign(self, message: bytes) -> bytes:
        """The 64-byte Ed25519 signature of `message`."""
        return self._signing_key.sign(message)

    def save(self, path: Path) -> None:
        """Write the identity file, mode 0600. Never overwrites: raises IdentityError if `path` exists."""
        text = _pack(SECRET_PREFIX, self.signing_secret + self.curve_secret) + "\n"
        try:
            descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, self.MODE)
        except FileExistsError:
            raise IdentityError(
                f"{path} already exists, and identities are never overwritten: choose another name, or move it away"
            ) from None
        except OSError as error:
            raise IdentityError(f"cannot write the identity file {path}: {error.strerror}") from None
        try:
            with os.fdopen(descriptor, "w") as file:
                file.write(text)
                file.flush()
                os.fsync(file.fileno())
        except OSError as error:  # a part of a key would be in the way of the next one
            path.unlink(missing_ok=True)
            raise IdentityError(f"cannot write the identity file {path}: {error.strerror}") from None

    @classmethod
    def load(cls, path: Path) -> Identity:
        """Read an identity file. Raises IdentityError if it is missing, malformed or readable by anyone else."""
        try:
            mode = stat.S_IMODE(path.stat().st_mode)
            with path.open("rb") as file:
                content = file.read(MAX_IDENTITY_FILE_BYTES)
        except FileNotFoundError:
            raise IdentityError(
                f"no identity file {path}: create it with "
                f"`p2pcodistill keygen {shlex.quote(path.stem)} --out {shlex.quote(str(path))}`"
            ) from None
        except OSError as error:
            raise IdentityError(f"cannot read the identity file {path}: {error.strerror}") from None
        if mode & 0o077:
            raise IdentityError(
                f"others can read the identity file {path} (mode {mode:04o}): run `chmod 600 {shlex.quote(str(path))}`, "
                "and create a new identity if somebody may have copied it"
            )
        text = decode(content, path, error=IdentityError)
        try:
            payload = _unpack(SECRET_PREFIX, text, "an identity file")
        except IdentityError as error:
            raise IdentityError(f"{path}: {error}") from None
        return cls.from_secrets(payload[:KEY_BYTES], payload[KEY_BYTES:])
