"""A checkpoint that is too large for one frame travels as a series: frames of its fragments, and then a *record*, which
names their checksums. A version counts once its record is there, so an origin that dies between two fragments leaves its
last version whole. FORMAT.md specifies the frames and their steps.

Each fragment's owner encodes and decodes it, and rank 0 passes the bytes on. This module has what the series of teachers and
of a global model have in common. A model that is one fragment travels as in `whole`.
"""

from __future__ import annotations

import functools
import io
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, BinaryIO, ClassVar, TypeAlias

import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.chain import MAX_SERIES_CHAIN_FRAMES
from p2pcodistill.core.checkpoint.codec.encoder import EncodedFrame, FrameEncoder, encode_reference_keyframe
from p2pcodistill.core.checkpoint.codec.frames import FrameHeader, read_header
from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.follower import EarlierChain, Follower
from p2pcodistill.core.checkpoint.manifest import Part, Version, codec_words
from p2pcodistill.core.checkpoint.snapshot import START, Snapshot
from p2pcodistill.core.checkpoint.staging import Lane
from p2pcodistill.core.checkpoint.start_frame import StartFrame
from p2pcodistill.core.config.codistillation import FramesConfig
from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.core.distributed.rpc import RankRpc
from p2pcodistill.errors import (
    ChecksumError,
    MalformedError,
    NonFiniteError,
    OtherArchitectureError,
)

CHECKSUMS = "p2pcodistill.fragments"
"""Name of the tensor by which a record names the versions of its fragments."""
_RECORD_START = "p2pcodistill.fragments.start"
"""The name of `START` in a record, whose few tensors would not allow one of that size."""
RECORD_SLACK_BYTES = 16 << 20
"""More than the metadata, the start and the checksums of a record take."""
_MAX_AT_ONCE = 8
"""So many owners work at the same time at most, since rank 0 holds all their frames."""

Encoded: TypeAlias = tuple[EncodedFrame, bytes]
remote(EncodedFrame)
remote(FramesConfig)


@dataclass(frozen=True, slots=True)
class Series:
    """What is published in place of a snapshot: the version with this `number`, of which the `encoder` makes frames. A later
    one makes up for any that was skipped."""

    encoder: ChainEncoder[Any]
    number: int
    is_last: bool = field(default=False, kw_only=True)
    """Whether a teacher's training ends with it."""
    is_kept: ClassVar[bool] = True
    """Whether the sender keeps it, to publish it again for a node that has lost its frames."""

    @property
    def step(self) -> int:
        """The step of its last frame."""
        return self.encoder.last_step(self.number)


@dataclass(frozen=True, slots=True)
class PendingFrame:
    """The frame with this `step`, which `write` puts into a file. If it `is_spare`, the chain can go on without it."""

    step: int
    write: Callable[[BinaryIO], EncodedFrame]
    is_spare: bool = False

    @property
    def file_name(self) -> str:
        """A spare frame has the step of another."""
        return f"step-{self.step:08d}.{'keyframe' if self.is_spare else 'frame'}"


class ChainEncoder[S: Series](ABC):
    """At rank 0, on the sending thread: makes the frames of a site's chain. Each is written before the next is asked for."""

    stride = 1
    """See `Manifest.stride`."""
    start: StartFrame | None = None
    """What a teacher's chain begins with, if the next series is its first."""

    def last_step(self, number: int) -> int:
        """The step of the frame that ends the version with this `number`."""
        return number

    @abstractmethod
    def frames(self, series: S, config: FramesConfig, limit_bytes: int | None) -> Iterator[PendingFrame]:
        """Encode `series`. `limit_bytes` is what the links carry between two series. After any error but a NonFiniteError,
        the caller has to `restart`."""

    @abstractmethod
    def restart(self) -> None:
        """Nobody holds the frames so far, so the next series begins a new chain."""

    @abstractmethod
    def keyframes(self) -> Iterator[PendingFrame] | None:
        """The last version, for a site that lacks the chain; None if the frames of a series will do."""

    def renewal(self, next_step: int) -> Iterator[PendingFrame] | None:
        """The copy that begins a new chain, if one is due while the series with the `next_step` waits."""
        return None

    def continue_chain(self, earlier: EarlierChain, config: FramesConfig) -> None:  # noqa: B027
        """Before the first series: build on the `earlier` chain if possible. By default, a new chain begins."""


class FragmentEncoder[S: Series](ChainEncoder[S]):
    """The encoder of a `chain` with many fragments, whose frames come from their owners as bytes."""

    def __init__(self, chain: SeriesChain) -> None:
        self.chain = chain
        self.stride = chain.stride

    @abstractmethod
    def copy(self) -> Iterator[Encoded]:
        """See `SeriesChain.copy`."""

    def last_step(self, number: int) -> int:
        """See `ChainEncoder`."""
        return self.chain.record_step(number)

    def restart(self) -> None:
        """See `ChainEncoder`."""
        self.chain.restart()

    def keyframes(self) -> Iterator[PendingFrame] | None:
        """See `ChainEncoder`. They begin a new chain. If no steps are free for them, the next series begins it."""
        if self.chain.can_copy:
            return self._pending(self.copy())
        self.restart()
        return None

    def _pending(self, frames: Iterator[Encoded]) -> Iterator[PendingFrame]:
        def write(frame: EncodedFrame, data: bytes, sink: BinaryIO) -> EncodedFrame:
            sink.write(data)
            return frame

        try:
            for frame, data in frames:
                yield PendingFrame(frame.step, functools.partial(write, frame, data))
                del data  # before the owners make more
        except NonFiniteError:  # other fragments may have moved
            self.restart()
            raise


def stride_of(num_fragments: int) -> int:
    """The frames of the version with number n have steps from n times this on: a series, and then room for its copy."""
    return 1 if num_fragments == 1 else 2 * (num_fragments + 1)


def into_bytes(write: Callable[[BinaryIO], EncodedFrame | None]) -> Encoded:
    """The frame that `write` makes."""
    file = io.BytesIO()
    frame = write(file)
    assert frame is not None, "only a chain that has references is copied"
    return frame, file.getvalue()


def copy_of(encoder: FrameEncoder, step: int) -> Encoded:
    """A keyframe with this `step` of what the last frame of `encoder` leads to."""
    return into_bytes(functools.partial(encoder.encode_keyframe_of_reference, step=step))


def record_of(step: int, tensors: Mapping[str, Tensor], checksums: Sequence[Mapping[int, int]]) -> Snapshot:
    """The record with these `tensors`, which travel exactly. Each rank has the `checksums` of its own fragments."""
    named = {name: tensor for name, tensor in tensors.items() if name != START}
    if START in tensors:
        named[_RECORD_START] = tensors[START]
    named[CHECKSUMS] = _as_tensor(checksums)
    return Snapshot(step, named, {}, frozenset(named))


def as_whole(record: Reference) -> Reference:
    """The tensors of a record under the names that they have in a whole frame."""
    names = {START if name == _RECORD_START else name: name for name in record.tensors if name != CHECKSUMS}
    tensors = {new: record.tensors[old] for new, old in names.items()}
    return replace(record, tensors=tensors, dtypes={new: record.dtypes[old] for new, old in names.items()})


def require_named(record: Reference, checksums: Sequence[Mapping[int, int]]) -> None:
    """Raise ChecksumError unless the fragments with these `checksums` are those that the `record` names."""
    named = record.tensors[CHECKSUMS]
    if named.dtype != torch.uint8 or not torch.equal(named, _as_tensor(checksums)):
        raise ChecksumError("its fragments are not those that its record names")


def _as_tensor(checksums: Sequence[Mapping[int, int]]) -> Tensor:
    of_fragment = {index: checksum for of_rank in checksums for index, checksum in of_rank.items()}
    data = b"".join(of_fragment[index].to_bytes(8, "little") for index in sorted(of_fragment))
    return torch.tensor([*data], dtype=torch.uint8, device="cpu")


class _Wave[T]:
    """Calls for different owners, which are made at the same time."""

    def __init__(self, rpc: RankRpc) -> None:
        self._rpc = rpc
        self._calls: dict[int, Callable[[], T]] = {}

    def add(self, owner: int, call: Callable[[], T]) -> list[T]:
        """Returns the results of the earlier calls, if they had to be made first."""
        results = self.run() if owner in self._calls or len(self._calls) == _MAX_AT_ONCE else []
        self._calls[owner] = call
        return results

    def run(self) -> list[T]:
        calls, self._calls = self._calls, {}
        results = self._rpc.at(calls)
        return [results[owner] for owner in calls]


class SeriesChain:
    """At rank 0: links the frames of an origin's fragments and records, as their manifests have to describe them.

    `rank_of` has the owner of each fragment. The chain `is_long` once its delta frames exceed `max_delta_bytes`.
    """

    def __init__(
        self, rpc: RankRpc, rank_of: Sequence[int], schema_hash: bytes, *, max_delta_bytes: float
    ) -> None:
        self._rpc, self._rank_of = rpc, rank_of
        self._schema_hash, self._max_delta_bytes = schema_hash, max_delta_bytes
        self.stride = stride_of(len(rank_of))
        self._last_step: int | None = None
        self._num_frames = self._num_delta_bytes = 0

    def record_step(self, number: int) -> int:
        """The step of the record of the version with this `number`."""
        return number * self.stride + len(self._rank_of)

    @property
    def is_empty(self) -> bool:
        """Whether the next frame begins a new chain."""
        return self._last_step is None

    @property
    def is_long(self) -> bool:
        """Whether a `copy` should come before the next series."""
        return self._num_delta_bytes > self._max_delta_bytes or not self._has_room(self._num_frames)

    @property
    def can_copy(self) -> bool:
        """Whether the steps for a `copy` are free: the last frame is a record, but not that of a copy."""
        return self._last_step is not None and self._last_step % self.stride == len(self._rank_of)

    def _has_room(self, num_frames: int) -> bool:
        """Whether a chain of so many frames can take another series."""
        return num_frames + len(self._rank_of) + 1 <= MAX_SERIES_CHAIN_FRAMES

    def resume(self, earlier: EarlierChain) -> bool:
        """Let the next frame follow the last one of an `earlier` chain, if that has room. Returns whether it will."""
        follower = earlier.follower
        num_frames = follower.num_frames + len(earlier.loose_steps)
        if follower.version is None or not self._has_room(num_frames):
            return False
        self._last_step = max([follower.version.step, *earlier.loose_steps])
        self._num_frames, self._num_delta_bytes = num_frames, follower.num_delta_bytes
        return True

    def restart(self) -> None:
        """The next frame begins a new chain."""
        self._last_step = None

    def fragments(
        self, calls: Mapping[int, Callable[[], Encoded]], copied_step: int | None = None
    ) -> Iterator[Encoded]:
        """Make each fragment's call at its owner, as many at a time as have different owners."""
        wave = _Wave[Encoded](self._rpc)
        for index, call in calls.items():
            yield from (
                self._linked(each, Part.FRAGMENT, copied_step)
                for each in wave.add(self._rank_of[index], call)
            )
        yield from (self._linked(each, Part.FRAGMENT, copied_step) for each in wave.run())

    def record(self, encoded: Encoded, num_fp16_bytes: int = 0, copied_step: int | None = None) -> Encoded:
        """The frame that ends a series. Views compare what the version has cost with `num_fp16_bytes` of fragments."""
        frame, data = self._linked(encoded, Part.RECORD, copied_step)
        return replace(frame, num_fp16_bytes=frame.num_fp16_bytes + num_fp16_bytes), data

    def copy(
        self, copy_fragment: Callable[[int, int], Encoded], record: FrameEncoder, num_fp16_bytes: int = 0
    ) -> Iterator[Encoded]:
        """Begin a new chain with a copy of what the last one leads to. Sites that have that make the copy themselves.
        `copy_fragment` takes the fragment and its step."""
        copied_step, self._last_step = self._last_step, None
        assert copied_step is not None
        indices = range(len(self._rank_of))
        yield from self.fragments(
            {i: functools.partial(copy_fragment, i, copied_step + 1 + i) for i in indices}, copied_step
        )
        yield self.record(copy_of(record, copied_step + 1 + len(indices)), num_fp16_bytes, copied_step)

    def _linked(self, encoded: Encoded, part: Part, copied_step: int | None) -> Encoded:
        """A frame follows the frame before it, whichever fragment that had."""
        frame, data = encoded
        base_step, self._last_step = self._last_step, frame.step
        if base_step is None:
            self._num_frames = self._num_delta_bytes = 0
        self._num_frames += 1
        if frame.base_step is not None:
            self._num_delta_bytes += frame.num_bytes
        codec = codec_words(frame.codec, part, stride=self.stride, copied_step=copied_step)
        return replace(frame, base_step=base_step, codec=codec, schema_hash=self._schema_hash), data


class DecodedFragments:
    """At one rank: what the frames of one origin's fragments have decoded to. A subclass decodes them."""

    def __init__(self, lane: Lane | None = None) -> None:
        self._lane = lane
        self._references: dict[int, Reference] = {}

    def reference(self, index: int) -> Reference:
        """What the frames of one fragment have decoded to."""
        return self._references[index]

    def copy(self, index: int, step: int) -> Encoded:
        """A keyframe of a fragment, with this `step`."""
        copied = replace(self._references[index], step=step)
        return into_bytes(functools.partial(encode_reference_keyframe, copied, lane=self._lane))

    def checksums(self) -> dict[int, int]:
        """By fragment."""
        return {index: reference.checksum for index, reference in self._references.items()}


class FragmentFollower[D: DecodedFragments](Follower):
    """At rank 0: the `Follower` of an origin with these `fragments`, which the ranks in `rank_of` own."""

    def __init__(
        self, fragments: Sequence[Sequence[str]], rpc: RankRpc, rank_of: Sequence[int], *, max_bytes: int
    ) -> None:
        super().__init__()
        self._rpc, self._rank_of, self._max_bytes = rpc, rank_of, max_bytes
        self._fragment_of = {name: index for index, names in enumerate(fragments) for name in names}
        self._drop()

    @abstractmethod
    def _is_record(self, names: Sequence[str]) -> bool:
        """Whether a frame with these tensors ends a version."""

    @abstractmethod
    def _decode_record(self, header: FrameHeader, frame: bytes | memoryview) -> Reference:
        """Raises RefusedError."""

    @abstractmethod
    def _make_fragments(self) -> D:
        """An object with counterparts at all owners."""

    @abstractmethod
    def _decoding(
        self, fragments: D, index: int, header: FrameHeader, frame: bytes | memoryview
    ) -> Callable[[], None]:
        """The call by which the owner of a fragment decodes its frame. Both raise RefusedError."""

    def _drop(self) -> None:
        self.version = None
        self._fragments: D | None = None
        self._record: Reference | None = None
        self._wave = _Wave[None](self._rpc)

    def apply(self, version: Version, frame: bytes | memoryview) -> None:
        """See `Follower`. A fragment may only be decoded, and be refused, when a later frame is applied."""
        self.version = None
        try:
            header = read_header(memoryview(frame).cast("B"), max_bytes=self._max_bytes)
            if header.step != version.step:
                raise MalformedError(
                    f"a frame that was signed as step {version.step} is of step {header.step}"
                )
            self._count(frame, is_delta=header.base is not None)
            names = [entry.name for entry in header.entries]
            if not names or self._is_record(names):
                self._wave.run()
                self._record, self.version = self._decode_record(header, frame), version
                return
            if (index := self._fragment_of.get(names[0])) is None:
                raise OtherArchitectureError(
                    f"the tensor {names[0]!r} is missing here: all sites must train the same architecture"
                )
            if self._fragments is None:
                self._fragments = self._make_fragments()
            owner = self._rank_of[index]
            self._wave.add(
                owner, self._decoding(self._fragments, index, header, bytes(frame) if owner else frame)
            )
        except BaseException:
            self._drop()
            raise

    def _last_record(self) -> Reference:
        """Raises MalformedError if other frames have followed it."""
        if self._record is None or self.version is None:
            raise MalformedError("its frames end without a record")
        return self._record

    def _named_fragments(self) -> D:
        """Raises RefusedError unless the fragments are those that the last record names."""
        record, fragments = self._last_record(), self._fragments
        found = [] if fragments is None else self._rpc.each(fragments.checksums)
        if fragments is None or sum(map(len, found)) < len(self._rank_of):
            raise OtherArchitectureError(
                "some tensors are missing there: all sites must train the same architecture"
            )
        try:
            require_named(record, found)
        except ChecksumError:
            self._drop()
            raise
        return fragments

    def write_copy(self, step: int, sink: BinaryIO) -> EncodedFrame:
        """See `Follower`. Raises KeyError if no frame of a copy has this `step`."""
        assert self.version is not None and self._record is not None
        index = step - self.version.step - 1
        if index == len(self._rank_of) or self._fragments is None:
            return encode_reference_keyframe(replace(self._record, step=step), sink)
        owner = dict(enumerate(self._rank_of))[index]
        frame, data = self._rpc.at({owner: functools.partial(self._fragments.copy, index, step)})[owner]
        sink.write(data)
        return frame
