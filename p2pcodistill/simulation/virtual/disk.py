"""The disk of a site in virtual time: the `StorageBackend` of its store, in memory. It takes no time and never fails.

Chunks are kept as they arrive, so many sites that hold the same frame share its bytes.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from p2pcodistill.core.checkpoint.manifest import SignedManifest
from p2pcodistill.core.checkpoint.offer import ChainFile, CheckpointOffer
from p2pcodistill.core.checkpoint.store.backend import FrameRecord
from p2pcodistill.core.checkpoint.store.site_record import SiteRecord
from p2pcodistill.core.checkpoint.store.store import Store


@dataclass(frozen=True, slots=True)
class MemoryFrame(FrameRecord):
    """A complete frame, and its bytes."""

    chunks: tuple[bytes, ...] = field(repr=False)


def empty_store(site: str) -> Store[MemoryFrame, bytes]:
    """The store of a new machine. It is used again after `close`, with the partial frames that it holds."""
    return Store(site, _Memory(), SiteRecord(None), max_bytes=sys.maxsize)


@dataclass(slots=True)
class _Partial:
    """See `medium.Partial`."""

    signed: SignedManifest
    chunks: dict[int, bytes]

    @property
    def present(self) -> Collection[int]:
        return self.chunks

    def put_chunk(self, index: int, data: bytes) -> None:
        self.chunks[index] = data

    def read_chunk(self, index: int) -> bytes | None:
        return self.chunks.get(index)

    def sync(self) -> None:
        pass

    def close(self) -> None:
        pass


class _Memory:
    """See `medium.Medium`."""

    def __init__(self) -> None:
        self._begun: dict[str, dict[int, bytes]] = {}  # the chunks of staged and partial frames

    def size_of(self, source: bytes) -> int:
        return len(source)

    def duplicate(self, stored: MemoryFrame) -> bytes:
        return b"".join(stored.chunks)

    def stage(self, signed: SignedManifest, source: bytes) -> None:
        size = signed.manifest.chunk_bytes
        self._begun[signed.frame_id] = {
            index: source[index * size : (index + 1) * size] for index in range(signed.manifest.num_chunks)
        }

    def open_partial(self, signed: SignedManifest, *, is_new: bool) -> _Partial:
        return _Partial(signed, self._begun.setdefault(signed.frame_id, {}))

    def admit(self, signed: SignedManifest, *, is_staged: bool, is_local: bool) -> MemoryFrame:
        chunks = self._begun.pop(signed.frame_id)
        return MemoryFrame(signed, is_local, tuple([chunks[index] for index in range(len(chunks))]))

    def read_chunk(self, stored: MemoryFrame, index: int, *, verify: bool) -> bytes:
        return stored.chunks[index]

    def describe(self, chain: Sequence[MemoryFrame]) -> CheckpointOffer:
        files = tuple([ChainFile(*frame.signed.version, frame.signed.frame_id) for frame in chain])
        return CheckpointOffer(chain[-1].signed.manifest.origin, *chain[-1].version, "", files)

    def unlink(self, frame_id: str) -> None:
        self._begun.pop(frame_id, None)

    def _do_nothing(self, *_: object, **__: object) -> None:
        pass

    sync_source = discard = flush = sync_manifest = sync_frames = _do_nothing
