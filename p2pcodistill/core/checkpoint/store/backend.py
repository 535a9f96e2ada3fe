"""The interface between the store of compressed checkpoints (*frames*) and its storage: files at a real site
(`frame_files`), or memory in a simulation.

A backend has no policy. The `store` decides which frames exist, and which are kept.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Protocol

from p2pcodistill.core.checkpoint.manifest import FramePart, SignedManifest, Version
from p2pcodistill.core.checkpoint.offer import CheckpointOffer


@dataclass(frozen=True, slots=True)
class FrameRecord:
    """A complete frame. `is_local` marks a local keyframe (see `store`). Each backend adds the location of the bytes."""

    signed: SignedManifest
    is_local: bool

    @property
    def version(self) -> Version:
        """The manifest's version."""
        return self.signed.version

    @property
    def base(self) -> Version | None:
        """The manifest's base."""
        return self.signed.base

    @property
    def num_bytes(self) -> int:
        """The frame's size."""
        return self.signed.num_bytes

    @property
    def part(self) -> FramePart:
        """What the frame holds of a checkpoint."""
        return self.signed.part

    @property
    def log_length(self) -> int:
        """0 unless the frame is part of a log."""
        return self.signed.log_length


class FrameInProgress(Protocol):
    """A frame that is being downloaded."""

    signed: SignedManifest

    @property
    def present(self) -> Collection[int]:
        """The indices of the chunks that have arrived."""

    def put_chunk(self, index: int, data: bytes) -> None:
        """Keep a chunk whose hash has been verified."""

    def read_chunk(self, index: int) -> bytes | None:
        """A chunk; None if it is missing or damaged."""

    def sync(self) -> None:
        """Make the chunks durable."""

    def close(self) -> None:
        """Release what it holds open. The chunks stay, for `StorageBackend.open_partial` to find."""


class StorageBackend[F: FrameRecord, Source](Protocol):
    """Holds the bytes of frames. A frame is written with `stage` or `open_partial`, made durable together with its
    manifest, and then admitted. A `Source` is a whole frame as this site's ranks pass it. Any method may raise OSError."""

    def size_of(self, source: Source) -> int:
        """Its bytes. Raises FileNotFoundError if it is gone."""

    def sync_source(self, source: Source) -> None:
        """Make it durable ahead of `stage`, which then has less to do."""

    def discard(self, source: Source) -> None:
        """Remove it, if it is still there."""

    def duplicate(self, stored: F) -> Source:
        """A complete frame once more, to be stored under another manifest."""

    def stage(self, signed: SignedManifest, source: Source) -> None:
        """Take over `source` as the frame of `signed`, and make both durable."""

    def open_partial(self, signed: SignedManifest, *, is_new: bool) -> FrameInProgress:
        """Begin a frame, or else continue it with those chunks of an earlier process that are sound."""

    def flush(self, frame_id: str) -> None:
        """Make durable what has arrived of a partial frame. Other threads may continue to write to it."""

    def sync_manifest(self, frame_id: str) -> None:
        """Make the manifest of a partial frame durable."""

    def admit(self, signed: SignedManifest, *, is_staged: bool, is_local: bool) -> F:
        """Make a staged frame, or else a partial one with all its chunks, a complete one, at once."""

    def sync_frames(self) -> None:
        """Make durable which frames are complete."""

    def read_chunk(self, stored: F, index: int, *, verify: bool) -> bytes | None:
        """A chunk that the frame has; None if it turns out to be damaged. With `verify`, it is hashed in any case."""

    def describe(self, chain: Sequence[F]) -> CheckpointOffer:
        """How the ranks find a chain."""

    def unlink(self, frame_id: str) -> None:
        """Remove all that there is of a frame."""
