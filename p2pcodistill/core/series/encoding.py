"""Encodes a site's chain of compressed checkpoints (*frames*). Each owning rank has `FragmentEncoders` for its fragments
of the model, and a `SeriesEncoder` at rank 0 links their frames into the chain."""

from __future__ import annotations

import functools
import io
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import BinaryIO

from torch import Tensor

from p2pcodistill.core.checkpoint.chain import MAX_SERIES_CHAIN_FRAMES
from p2pcodistill.core.checkpoint.codec.encoder import EncodedFrame, FrameEncoder
from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.initial_keyframe import InitialKeyframe
from p2pcodistill.core.checkpoint.manifest import FramePart, codec_words
from p2pcodistill.core.checkpoint.snapshot import Schema, Snapshot
from p2pcodistill.core.config.codistillation import FramesConfig
from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.core.series.decoding import EarlierChain, FragmentDecoders
from p2pcodistill.core.series.owners import ConcurrentCalls, FragmentOwners
from p2pcodistill.core.series.records import record_of
from p2pcodistill.errors import NonFiniteError

type Encoded = tuple[EncodedFrame, bytes]
remote(FramesConfig)


@dataclass(frozen=True, slots=True)
class Series[C]:
    """The version with this `number`, whose `content` and `record` tensors the `encoder` turns into frames. A later
    version supersedes any that was skipped."""

    encoder: ChainEncoder[C]
    number: int
    content: C
    record: Mapping[str, Tensor] = field(default_factory=dict)
    is_last: bool = field(default=False, kw_only=True)
    """Whether a teacher's training ends with it."""

    @property
    def step(self) -> int:
        """The step of its last frame."""
        return self.encoder.last_step(self.number)


@dataclass(frozen=True, slots=True)
class PendingFrame:
    """The frame with this `step`, which `write` encodes into a file. If it `is_spare`, the chain can continue without it."""

    step: int
    write: Callable[[BinaryIO], EncodedFrame]
    is_spare: bool = False

    @property
    def file_name(self) -> str:
        """A spare frame has the step of another."""
        return f"step-{self.step:08d}.{'keyframe' if self.is_spare else 'frame'}"


class ChainEncoder[C](ABC):
    """Encodes the frames of a site's chain, on the sending thread of rank 0. Each is written before the next is
    requested."""

    stride = 1
    """See `Manifest.stride`."""
    start: InitialKeyframe | None = None
    """What a teacher's chain begins with, if the next series is its first."""

    def last_step(self, number: int) -> int:
        """The step of the frame that ends the version with this `number`."""
        return number

    @abstractmethod
    def frames(
        self, series: Series[C], config: FramesConfig, limit_bytes: int | None
    ) -> Iterator[PendingFrame]:
        """Encode `series`. `limit_bytes` is what the links carry between two series. After any error but a NonFiniteError,
        the caller has to `restart`."""

    @abstractmethod
    def restart(self) -> None:
        """Nobody holds the frames so far, so the next series begins a new chain."""

    @abstractmethod
    def keyframes(self) -> Iterator[PendingFrame] | None:
        """The last version, for a site that lacks the chain; None if the frames of a series will do."""

    @abstractmethod
    def repeat(self) -> Iterator[PendingFrame] | None:
        """The last version, if there is one, as a new chain for a node that has lost its frames."""

    def renewal(self, next_step: int) -> Iterator[PendingFrame] | None:
        """The copy that begins a new chain, if one is due while the series with the `next_step` waits."""
        return None

    @abstractmethod
    def continue_chain(self, earlier: EarlierChain, config: FramesConfig) -> None:
        """Before the first series: build on the `earlier` chain, if that has room."""


def stride_of(num_fragments: int) -> int:
    """The frames of the version with number n have steps from n times this on: a series, and then room for its copy."""
    return 1 if num_fragments == 1 else 2 * (num_fragments + 1)


class FragmentEncoders[C](ABC):
    """An encoder for each fragment of one of the `owners`. A subclass extracts these fragments from the content of a
    series."""

    def __init__(self, owners: FragmentOwners) -> None:
        self.owners = owners
        self._encoders: dict[int, FrameEncoder] = {}
        self._largest: Mapping[str, float] = {}  # see `FrameEncoder.encode`

    @abstractmethod
    def _snapshot(self, content: C, index: int, step: int) -> Snapshot:
        """That of one fragment, for its frame with this `step`."""

    @abstractmethod
    def prepare(self, content: C) -> None:
        """Before anything of `content` is encoded. Raises NonFiniteError if it cannot travel."""

    def changed(self, content: C) -> list[int]:
        """The fragments that need a frame."""
        return self.owners.own

    def drop(self, content: C) -> None:  # noqa: B027
        """No frame will be made of `content` any more."""

    def restart(self, config: FramesConfig) -> None:
        """Begin a new chain."""
        self._encoders = {index: FrameEncoder(config, self.owners.copy_stream) for index in self.owners.own}

    def resume(self, decoded: FragmentDecoders, but: Collection[int]) -> None:
        """After `restart`: go on from what this site's frames have `decoded` to, `but` for these fragments."""
        for index in self._encoders.keys() - but:
            self._encoders[index].resume(decoded.references[index])

    def encode(self, content: C, index: int, step: int, limit_bytes: int | None) -> Encoded:
        """The next frame of a fragment. `limit_bytes` is for all fragments together."""
        encoder, snapshot = self._encoders[index], self._snapshot(content, index, step)
        if limit_bytes is not None:
            encoder.limit(self._share_of(index, limit_bytes) if snapshot.fits_links else None)
        return _into_bytes(functools.partial(encoder.encode, snapshot, largest=self._largest))

    def _share_of(self, index: int, num_bytes: int) -> int:
        return math.ceil(num_bytes * self.owners.sizes[index] / self.owners.num_weights)

    def encode_start(self, content: C, index: int, start: InitialKeyframe | bytes) -> Encoded:
        """Before that: the keyframe of a fragment's `start`. Other ranks than 0 get an `InitialKeyframe.part`."""
        start = InitialKeyframe(start) if isinstance(start, bytes) else start
        first = self._snapshot(content, index, index)
        return _into_bytes(functools.partial(self._encoders[index].encode_start, first, index, start))

    def copy(self, index: int, step: int) -> Encoded:
        """A keyframe with this `step` of what a fragment's last frame leads to."""
        return _copy_of(self._encoders[index], step)

    def references(self) -> dict[int, Reference]:
        """What the last frame of each fragment leads to."""
        return {index: each.reference for index, each in self._encoders.items() if each.reference is not None}

    def checksums(self) -> dict[int, int]:
        """Of these."""
        return {index: reference.checksum for index, reference in self.references().items()}


class SeriesEncoder[C](ChainEncoder[C]):
    """Encodes the chain of a model with this `schema` and these `fragments`. `encoders` has counterparts at all owning
    ranks.

    The fragments are divided among the given number of sync slots, and each series sends one slot. A chain begins anew
    once its delta frames are `max_size_ratio` times as large as the model in fp16.
    """

    def __init__(
        self,
        encoders: FragmentEncoders[C],
        schema: Schema,
        fragments: Sequence[Sequence[str]],
        *,
        num_turns: int = 1,
        max_size_ratio: float = 1.0,
    ) -> None:
        self._encoders, self._owners, self._schema_hash = encoders, encoders.owners, schema.hash
        self._fragments, self._num_turns = fragments, num_turns
        self._num_fp16_bytes = 2 * self._owners.num_weights // num_turns  # of a series
        self._max_delta_bytes = max_size_ratio * 2 * self._owners.num_weights
        self.stride = stride_of(len(fragments))
        self._record = FrameEncoder(FramesConfig())
        self._last_step: int | None = None  # of the chain, unless the next frame begins one
        self._num_frames = self._num_delta_bytes = 0
        self._is_resuming = False
        self.sent_number: int | None = None
        """That of the version to which the last frames lead; None while another one is under way, or after it has failed."""
        self.is_copying = False
        """Whether new versions have to wait for a copy of that one."""

    def last_step(self, number: int) -> int:
        """See `ChainEncoder`."""
        return number * self.stride + len(self._fragments)

    def frames(
        self, series: Series[C], config: FramesConfig, limit_bytes: int | None
    ) -> Iterator[PendingFrame]:
        """See `ChainEncoder`."""
        try:
            self._owners.each(self._encoders.prepare, series.content)
        except Exception:
            self._owners.each(self._encoders.drop, series.content)
            raise
        return self._pending(self._encode(series, config, limit_bytes and limit_bytes * self._num_turns))

    def _encode(self, series: Series[C], config: FramesConfig, limit_bytes: int | None) -> Iterator[Encoded]:
        owners, encoders, content = self._owners, self._encoders, series.content
        is_resuming, self._is_resuming, self.sent_number = self._is_resuming, False, None
        is_long = self._num_delta_bytes > self._max_delta_bytes or not self._has_room(self._num_frames)
        if self._last_step is None or (config.delta == "off" and self._num_turns == 1):
            self._begin_chain(config)
            if self.start is not None:
                yield from self._encode_start(self.start, series)
        elif is_long and not is_resuming:  # nobody could make a copy of another launch's version
            yield from self._copy()
        changed = sorted(index for of_rank in owners.each(encoders.changed, content) for index in of_rank)
        first_step = series.number * self.stride
        yield from self._of_fragments(
            {i: functools.partial(encoders.encode, content, i, first_step + i, limit_bytes) for i in changed}
        )
        record = record_of(series.step, series.record, owners.each(encoders.checksums))
        encoded = _into_bytes(functools.partial(self._record.encode, record))
        owners.each(encoders.drop, content)
        self.sent_number = series.number
        yield self._linked(encoded, FramePart.RECORD, self._num_fp16_bytes)

    def _begin_chain(self, config: FramesConfig) -> None:
        self._owners.each(self._encoders.restart, config)
        self._record, self._last_step = FrameEncoder(config), None

    def _encode_start(self, start: InitialKeyframe, first: Series[C]) -> Iterator[Encoded]:
        """The version with the number 0. Rank 0 hands out one fragment at a time."""
        owners, encoders = self._owners, self._encoders
        for i, names in enumerate(self._fragments):
            part = start.part(names) if owners.rank_of[i] else start
            yield from self._of_fragments(
                {i: functools.partial(encoders.encode_start, first.content, i, part)}
            )
        tensors = {name: start.before(name, tensor)[0] for name, tensor in first.record.items()}
        record = record_of(self.last_step(0), tensors, owners.each(encoders.checksums))
        encoded = _into_bytes(functools.partial(self._record.encode_start, record, record.step, start))
        yield self._linked(encoded, FramePart.RECORD, self._num_fp16_bytes)

    def restart(self) -> None:
        """See `ChainEncoder`."""
        self._last_step = None

    def continue_chain(self, earlier: EarlierChain, config: FramesConfig) -> None:
        """See `ChainEncoder`. Others may have applied the loose frames, so those fragments begin with a keyframe."""
        follower = earlier.follower
        num_frames = follower.num_frames + len(earlier.loose_steps)
        if follower.version is None or not self._has_room(num_frames):
            return
        self._begin_chain(config)
        loose = frozenset(step % self.stride for step in earlier.loose_steps)
        self._owners.each(self._encoders.resume, follower.fragments(), loose)
        self._record.resume(follower.record)
        self._last_step, self._is_resuming = max([follower.version.step, *earlier.loose_steps]), True
        self._num_frames, self._num_delta_bytes = num_frames, follower.num_delta_bytes

    def _has_room(self, num_frames: int) -> bool:
        """Whether a chain of so many frames can take another series."""
        return num_frames + len(self._fragments) + 1 <= MAX_SERIES_CHAIN_FRAMES

    def keyframes(self) -> Iterator[PendingFrame] | None:
        """See `ChainEncoder`. They begin a new chain. Their steps are only free after a record that is no copy itself;
        otherwise, the next series begins it."""
        if self._last_step is not None and self._last_step % self.stride == len(self._fragments):
            return self._pending(self._copy())
        self.restart()
        return None

    def repeat(self) -> Iterator[PendingFrame] | None:
        """See `ChainEncoder`."""
        if self.sent_number is None:
            return None
        return self._pending(self._keyframes(self.sent_number * self.stride, self._num_fp16_bytes))

    def _copy(self) -> Iterator[Encoded]:
        """Begin a new chain with a copy of what the last one leads to. Sites that have that make the copy themselves. It
        stands for no single turn."""
        assert self._last_step is not None
        num_fp16_bytes = self._num_fp16_bytes if self._num_turns == 1 else 0
        return self._keyframes(self._last_step + 1, num_fp16_bytes, self._last_step)

    def _keyframes(
        self, first_step: int, num_fp16_bytes: int, copied_step: int | None = None
    ) -> Iterator[Encoded]:
        self._last_step, self.is_copying, indices = None, True, range(len(self._fragments))
        try:
            copies = {i: functools.partial(self._encoders.copy, i, first_step + i) for i in indices}
            yield from self._of_fragments(copies, copied_step)
            encoded = _copy_of(self._record, first_step + len(indices))
            yield self._linked(encoded, FramePart.RECORD, num_fp16_bytes, copied_step)
        finally:
            self.is_copying = False

    def _of_fragments(
        self, calls: Mapping[int, Callable[[], Encoded]], copied_step: int | None = None
    ) -> Iterator[Encoded]:
        """Make each fragment's call at its owner, as many at a time as have different owners."""
        wave = ConcurrentCalls[Encoded](self._owners)
        for index, call in calls.items():
            yield from (
                self._linked(each, FramePart.FRAGMENT, 0, copied_step) for each in wave.add(index, call)
            )
        yield from (self._linked(each, FramePart.FRAGMENT, 0, copied_step) for each in wave.run())

    def _linked(
        self, encoded: Encoded, part: FramePart, num_fp16_bytes: int, copied_step: int | None = None
    ) -> Encoded:
        """A frame follows the frame before it, whichever fragment that had. Views compare what a version has cost with the
        `num_fp16_bytes` that its record adds."""
        frame, data = encoded
        base_step, self._last_step = self._last_step, frame.step
        if base_step is None:
            self._num_frames = self._num_delta_bytes = 0
        self._num_frames += 1
        if frame.base_step is not None:
            self._num_delta_bytes += frame.num_bytes
        codec = codec_words(frame.codec, part, stride=self.stride, copied_step=copied_step)
        num_fp16_bytes += frame.num_fp16_bytes
        return EncodedFrame(
            frame.num_bytes, frame.step, base_step, codec, self._schema_hash, num_fp16_bytes
        ), data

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


def _into_bytes(write: Callable[[BinaryIO], EncodedFrame | None]) -> Encoded:
    frame = write(file := io.BytesIO())
    assert frame is not None, "only a chain that has references is copied"
    return frame, file.getvalue()


def _copy_of(encoder: FrameEncoder, step: int) -> Encoded:
    return _into_bytes(functools.partial(encoder.encode_keyframe_of_reference, step=step))
