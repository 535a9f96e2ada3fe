"""A checkpoint that is too large for one frame travels as a series of frames: see FORMAT.md. These are the seams by which
the ranks' sender and receiver get at whoever knows its fragments."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import BinaryIO, Protocol

from p2pcodistill.core.checkpoint.codec.encoder import EncodedFrame
from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.checkpoint.offer import ChainFile
from p2pcodistill.core.config.codistillation import FramesConfig


class Series(Protocol):
    """What is published in place of a snapshot. A later one makes up for any that was skipped."""

    @property
    def step(self) -> int:
        """The step of its last frame."""

    def frames(
        self, config: FramesConfig, *, limit_bytes: int | None, begins_chain: bool
    ) -> Iterator[tuple[EncodedFrame, bytes]]:
        """Encode it, as the frames are asked for. `limit_bytes` is what the links carry between two series. With
        `begins_chain`, nobody holds the frames before it."""


class Follower(Protocol):
    """Decodes the chains of one origin. `ChainFollower` does so for whole frames, and says what the methods do."""

    version: Version | None

    @property
    def reference(self) -> Reference: ...

    def remaining(self, chain: Sequence[ChainFile]) -> Sequence[ChainFile]: ...

    def apply(self, version: Version, frame: bytes | memoryview) -> None: ...

    def write_copy(self, step: int, sink: BinaryIO) -> EncodedFrame: ...
