"""Following an origin's chain of frames: each frame is applied once, and a long chain is replaced by a new keyframe."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import BinaryIO

from p2pcodistill.core.checkpoint.chain import MAX_CHAIN_FRAMES
from p2pcodistill.core.checkpoint.codec.decoder import decode_frame, decode_shards
from p2pcodistill.core.checkpoint.codec.encoder import EncodedFrame, encode_reference_keyframe
from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.checkpoint.offer import ChainFile
from p2pcodistill.core.checkpoint.snapshot import Schema
from p2pcodistill.core.checkpoint.staging import Lane
from p2pcodistill.core.distributed.shards import Cut
from p2pcodistill.errors import MalformedError

MAX_DELTAS = MAX_CHAIN_FRAMES // 2
"""A chain with more delta frames than this is long, however small they are."""


class Follower(ABC):
    """The reference of one origin, moved along the chains that are offered. Does no I/O."""

    def __init__(self) -> None:
        self.version: Version | None = None
        """The version of the reference; None while there is none."""
        self.num_frames = self.num_delta_bytes = 0
        """How many frames have been applied since a chain was last begun anew, and the size of their delta frames."""

    @property
    @abstractmethod
    def reference(self) -> Reference:
        """The origin's checkpoint at `version`."""

    def remaining(self, chain: Sequence[ChainFile]) -> Sequence[ChainFile]:
        """The frames of `chain` that still have to be applied, in this order.

        A chain that does not pass through the version held has to be applied from its keyframe; the reference is dropped.
        """
        versions = [frame.version for frame in chain]
        if (reached := self._reached()) is not None and reached in versions:
            return chain[versions.index(reached) + 1 :]
        self._drop()
        self.num_frames = self.num_delta_bytes = 0
        return chain

    @abstractmethod
    def apply(self, version: Version, frame: bytes | memoryview) -> None:
        """Move the reference to `version`.

        Raises RefusedError if the frame is not acceptable. The reference may be corrupt after any error, so it is dropped.
        """

    @abstractmethod
    def write_copy(self, step: int, sink: BinaryIO) -> EncodedFrame:
        """Write the keyframe with which the origin repeats the reference as this `step`. Raises OSError of the sink."""

    @abstractmethod
    def _drop(self) -> None:
        """Forget the reference and its version."""

    def _reached(self) -> Version | None:
        """The version of the last frame that has been applied, if later ones may follow it."""
        return self.version

    def _count(self, frame: bytes | memoryview, *, is_delta: bool) -> None:
        self.num_frames += 1
        if is_delta:
            self.num_delta_bytes += len(frame)


@dataclass(frozen=True, slots=True)
class EarlierChain:
    """A site's own chain from earlier launches, which the `follower` has decoded. If the last launch died between two
    fragments, the frames with the `loose_steps` come after the chain's last record."""

    follower: Follower
    loose_steps: Sequence[int] = ()


class ChainFollower(Follower):
    """The `Follower` of whole frames.

    `max_bytes` caps the decoded tensors of a frame. With a `schema`, keyframes of any other model are refused before they
    are decoded. With `cuts` as well, only these shards are kept: see `decode_shards`. For the `lane`, see `decode_frame`.
    """

    def __init__(
        self,
        *,
        max_bytes: int,
        schema: Schema | None = None,
        cuts: Mapping[str, Cut] | None = None,
        lane: Lane | None = None,
    ) -> None:
        super().__init__()
        self._max_bytes = max_bytes
        self._schema, self._cuts, self._lane = schema, cuts, lane
        self._reference: Reference | None = None
        self._written: Version | None = None

    @property
    def reference(self) -> Reference:
        """The teacher's checkpoint at `version`. The next frame moves it in place."""
        assert self._reference is not None, "no frame has been applied"
        return self._reference

    def apply(self, version: Version, frame: bytes | memoryview) -> None:
        """See `Follower`."""
        base = self._reference
        self._drop()
        if self._cuts and self._schema is not None:
            reference = decode_shards(
                frame, base, self._cuts, max_bytes=self._max_bytes, schema=self._schema, lane=self._lane
            )
        else:
            reference = decode_frame(
                frame, base, max_bytes=self._max_bytes, schema=self._schema, lane=self._lane
            )
        if reference.step != version.step:
            raise MalformedError(
                f"a frame that was signed as step {version.step} is of step {reference.step}"
            )
        self.version, self._reference = version, reference
        self._count(frame, is_delta=reference is base)

    def is_long(self, chain: Sequence[ChainFile], sizes_bytes: Sequence[int]) -> bool:
        """Whether a new keyframe should replace `chain`, whose frames have these sizes.

        It should if the delta frames since the last call of `write_keyframe` (or else since the chain's own keyframe) number
        more than MAX_DELTAS, or are larger together than the chain's keyframe.
        """
        versions = [frame.version for frame in chain]
        start = versions.index(self._written) if self._written in versions else 0
        deltas_bytes = sizes_bytes[start + 1 :]
        return len(deltas_bytes) > MAX_DELTAS or sum(deltas_bytes) > sizes_bytes[0]

    def write_keyframe(self, sink: BinaryIO) -> EncodedFrame:
        """Write the reference as a keyframe. Raises OSError of the sink; `is_long` counts from here even then."""
        self._written = self.version
        return encode_reference_keyframe(self.reference, sink)

    def write_copy(self, step: int, sink: BinaryIO) -> EncodedFrame:
        """See `Follower`."""
        return encode_reference_keyframe(replace(self.reference, step=step), sink)

    def _drop(self) -> None:
        self.version = self._reference = None
