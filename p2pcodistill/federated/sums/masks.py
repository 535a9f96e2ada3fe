"""Pairwise masks, and the addition in which they cancel.

Each piece counts as one little-endian integer, modulo 2 to the power of its bits. So a node adds without NumPy, and need not
know how wide the numbers in a piece are: `numbers` leaves them so much room that no total carries into the next one.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgpack
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher, CipherContext, algorithms
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from p2pcodistill.errors import MalformedError
from p2pcodistill.federated.sums.records import Proposal, SumId


def public_key(secret: bytes) -> bytes:
    """The key that goes into a member's entry, given 32 random bytes."""
    return X25519PrivateKey.from_private_bytes(secret).public_key().public_bytes_raw()


def check_key(key: bytes) -> None:
    """Raise MalformedError for one of the few keys with which every secret agrees on zero."""
    try:
        X25519PrivateKey.from_private_bytes(bytes(32)).exchange(X25519PublicKey.from_public_bytes(key))
    except ValueError:
        raise MalformedError("no secret can be agreed on with its key") from None


def mask(
    pieces: Sequence[bytes], secret: bytes, member: str, run: str, sum_id: SumId, proposal: Proposal
) -> list[bytes]:
    """The `pieces` of `member`, plus the stream that it shares with each later member of `proposal`, less those that it
    shares with the earlier ones."""
    own = X25519PrivateKey.from_private_bytes(secret)
    purpose = msgpack.packb(("p2pcodistill mask 1", run, *sum_id, proposal.rank))
    streams = [
        (member < other, _stream(own.exchange(X25519PublicKey.from_public_bytes(key)), purpose))
        for other, _, key in proposal.mask_keys
        if other != member
    ]
    masked = []
    for piece in pieces:
        value, zeros = int.from_bytes(piece, "little"), bytes(len(piece))
        for is_added, stream in streams:
            noise = int.from_bytes(stream.update(zeros), "little")
            value = value + noise if is_added else value - noise
        masked.append(_wrapped(value, len(piece)))
    return masked


def add(parts: Sequence[Sequence[bytes]]) -> list[bytes]:
    """The pieces of the sum of `parts`, which are of one size."""
    return [
        _wrapped(sum(int.from_bytes(piece, "little") for piece in pieces), len(pieces[0]))
        for pieces in zip(*parts, strict=True)
    ]


def _stream(shared: bytes, purpose: bytes) -> CipherContext:
    key = HKDF(hashes.SHA256(), length=32, salt=None, info=purpose).derive(shared)
    return Cipher(algorithms.ChaCha20(key, bytes(16)), mode=None).encryptor()  # the key serves only once


def _wrapped(value: int, num_bytes: int) -> bytes:
    return (value & ((1 << 8 * num_bytes) - 1)).to_bytes(num_bytes, "little")
