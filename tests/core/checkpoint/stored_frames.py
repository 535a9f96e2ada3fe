"""Frames of made-up content, and what tests do with them in a store."""

from __future__ import annotations

import random
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from p2pcodistill.core.checkpoint.manifest import (
    MIN_CHUNK_BYTES,
    Manifest,
    SignedManifest,
    Version,
    digest_chunks,
    sign_manifest,
)
from p2pcodistill.core.checkpoint.store.frame_files import StoredFrame
from p2pcodistill.core.checkpoint.store.store import FrameStore
from p2pcodistill.core.identity import Identity

BERLIN = Identity.from_secrets(b"\1" * 32, b"\1" * 32)
TOKYO = Identity.from_secrets(b"\2" * 32, b"\2" * 32)
STRANGER = Identity.from_secrets(b"\3" * 32, b"\3" * 32)
KEYS = {"berlin": BERLIN.public, "tokyo": TOKYO.public}
FRAME_BYTES = 3 * MIN_CHUNK_BYTES + 100
ALL = frozenset(range(4))


def make_frame(
    step: int,
    *,
    origin: str = "tokyo",
    identity: Identity = TOKYO,
    incarnation: int = 1,
    base: int | None = None,
    num_bytes: int = FRAME_BYTES,
    codec: str = "fp16+blosc2",
) -> tuple[SignedManifest, bytes]:
    """A frame with unique content; by default a keyframe with four chunks, the last one short."""
    content = random.Random(f"{origin} {incarnation} {step} {base}").randbytes(num_bytes)
    manifest = Manifest(
        run="demo",
        origin=origin,
        version=Version(incarnation, step),
        base=None if base is None else Version(incarnation, base),
        codec=codec,
        schema_hash=bytes(32),
        num_fp16_bytes=FRAME_BYTES,
        num_bytes=num_bytes,
        chunk_bytes=MIN_CHUNK_BYTES,
        chunk_digests=digest_chunks(content, MIN_CHUNK_BYTES),
    )
    return sign_manifest(manifest, identity), content


def put_chunks(
    store: FrameStore, signed: SignedManifest, content: bytes, indices: frozenset[int] = ALL
) -> None:
    for index in sorted(indices):
        offset, length = signed.manifest.chunk_range(index)
        store.put_chunk(signed.frame_id, index, content[offset : offset + length])


def fetch(store: FrameStore, step: int, **changes: Any) -> StoredFrame:
    signed, content = make_frame(step, **changes)
    put_chunks(store, signed, content, frozenset(range(signed.manifest.num_chunks)) - store.begin(signed))
    return store.complete(signed.frame_id)


def fetch_delta(store: FrameStore, step: int, *, base: int | None = None, **changes: Any) -> StoredFrame:
    """A delta frame of 1000 bytes, based on the version 50 steps before it."""
    return fetch(store, step, base=step - 50 if base is None else base, num_bytes=1000, **changes)


def adopt(
    store: FrameStore, step: int, outbox: Path, *, may_evict: bool = True, **changes: Any
) -> StoredFrame:
    signed, content = make_frame(step, **({"origin": "berlin", "identity": BERLIN} | changes))
    outbox.write_bytes(content)
    return store.adopt(signed, outbox, may_evict=may_evict)


def adopt_local_keyframe(store: FrameStore, step: int, outbox: Path, **changes: Any) -> StoredFrame:
    """A reference of tokyo's that berlin's ranks have encoded again."""
    return adopt(store, step, outbox, **({"origin": "tokyo", "num_bytes": 3000} | changes))


def newest_of(store: FrameStore, origin: str) -> StoredFrame | None:
    return max(store.frames(origin), key=lambda stored: stored.version, default=None)


def steps_of(frames: Iterable[StoredFrame]) -> list[tuple[str, int]]:
    """The kind and step of each frame."""
    return [(stored.signed.manifest.kind, stored.version.step) for stored in frames]


def read_frame(store: FrameStore, stored: StoredFrame) -> bytes | None:
    chunks = [
        store.read_chunk(stored.signed.frame_id, index) for index in range(stored.signed.manifest.num_chunks)
    ]
    return None if None in chunks else b"".join(chunk for chunk in chunks if chunk is not None)


def files_of(folder: Path) -> set[str]:
    """All but `site.json`, which is always there."""
    return {path.name for path in folder.rglob("*") if path.is_file()} - {"site.json"}


def count_open_files() -> int:
    return sum(1 for _ in Path("/dev/fd").iterdir())


def expected_files(*signed: SignedManifest, suffix: str = "frame") -> set[str]:
    return {f"{one.frame_id}.{end}" for one in signed for end in (suffix, "manifest")}
