"""Encodes a model that is small enough to be a single fragment. Each checkpoint is one frame without a record, written
straight into its file."""

from __future__ import annotations

import functools
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, BinaryIO

from p2pcodistill.core.checkpoint.codec.encoder import EncodedFrame, FrameEncoder
from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.fragments import max_unfragmented_bytes
from p2pcodistill.core.checkpoint.manifest import codec_words
from p2pcodistill.core.checkpoint.snapshot import Snapshot
from p2pcodistill.core.config.codistillation import FramesConfig
from p2pcodistill.core.series.decoding import EarlierChain
from p2pcodistill.core.series.encoding import ChainEncoder, PendingFrame, Series
from p2pcodistill.core.series.teachers import SnapshotFragmenter

MAX_PASSED_ON_DELTAS = 60
"""A chain that other members pass on begins anew after this many delta frames. They can only hand out what its origin has
signed, so a newcomer needs all of it, and the protocol allows 64 frames. The new chain begins with a copy of what the old
one leads to, which need not travel (see `node.local_keyframes`)."""
_MIN_PASSED_ON_DELTAS, _MAX_CHAIN_SIZE_RATIO = 24, 6.0
"""From this many delta frames on, it also begins anew once they are this many times as large as the model in fp16."""
_SPARE_DELTAS = 2


class SnapshotEncoder(ChainEncoder[Snapshot]):
    """Encodes a chain of unfragmented frames. The content of a series is a snapshot, whose step is the series' number."""

    def __init__(self, config: FramesConfig) -> None:
        self.is_passed_on = False
        """Whether other sites keep the whole chain, and hand it to each other."""
        self.cuts_oversized = False
        """Whether snapshots travel in fragments from the first one on whose keyframe would exceed
        `max_unfragmented_bytes`."""
        self._encoder = FrameEncoder(config)
        self._cutter: SnapshotFragmenter | None = None

    @property
    def reference(self) -> Reference | None:
        """What the receivers of the newest frame hold. The sending thread moves it while it encodes a snapshot."""
        return self._encoder.reference

    @property
    def wants_final_keyframe(self) -> bool:
        """See `FrameEncoder`."""
        return self._encoder.wants_final_keyframe and not self.is_passed_on

    def cut_if_oversized(self, series: Series[Any]) -> Series[Any]:
        """Once cut, a launch's snapshots stay so, because the frames of fragments have higher steps."""
        if not (self.cuts_oversized and series.encoder is self):
            return series
        snapshot = series.content
        if self._cutter is None and self._encoder.keyframe_bytes(snapshot) > max_unfragmented_bytes():
            self.restart()
            self._cutter = SnapshotFragmenter(snapshot)
        return series if self._cutter is None else self._cutter.series_of(snapshot)

    def frames(
        self, series: Series[Snapshot], config: FramesConfig, limit_bytes: int | None
    ) -> Iterator[PendingFrame]:
        """See `ChainEncoder`."""
        if limit_bytes is not None:
            self._encoder.limit(limit_bytes if series.content.fits_links else None)
        if self.start is not None:
            yield PendingFrame(
                0, functools.partial(self._encoder.encode_start, series.content, 0, self.start)
            )
        yield PendingFrame(series.step, functools.partial(self._encoder.encode, series.content))

    def restart(self) -> None:
        """See `ChainEncoder`."""
        self._encoder.restart()

    def continue_chain(self, earlier: EarlierChain, config: FramesConfig) -> None:
        """See `ChainEncoder`."""
        follower = earlier.follower
        if (num_deltas := follower.num_frames - 1) < MAX_PASSED_ON_DELTAS + _SPARE_DELTAS:
            self._encoder.resume(
                follower.record,
                num_deltas=num_deltas,
                num_delta_bytes=follower.num_delta_bytes,
                gpu=follower.gpu,
            )

    def keyframes(self) -> Iterator[PendingFrame] | None:
        """See `ChainEncoder`. Without delta frames, the last or the next frame is a keyframe anyway."""
        return self.repeat() if self._encoder.num_deltas else None

    def repeat(self) -> Iterator[PendingFrame] | None:
        """See `ChainEncoder`."""
        if self.reference is None:
            return None
        return iter([PendingFrame(self.reference.step, self._write_keyframe, is_spare=True)])

    def renewal(self, next_step: int) -> Iterator[PendingFrame] | None:
        """See `ChainEncoder`. The copy needs a free step. If none comes for too long, the next snapshot begins the chain."""
        is_large = self._encoder.chain_size_ratio > _MAX_CHAIN_SIZE_RATIO
        is_long = self._encoder.num_deltas >= (_MIN_PASSED_ON_DELTAS if is_large else MAX_PASSED_ON_DELTAS)
        if self.reference is None or not (self.is_passed_on and is_long):
            return None
        if (step := self.reference.step + 1) < next_step:
            return iter([PendingFrame(step, functools.partial(self._write_copy, step))])
        if self._encoder.num_deltas >= MAX_PASSED_ON_DELTAS + _SPARE_DELTAS:
            self.restart()
        return None

    def _write_keyframe(self, sink: BinaryIO, step: int | None = None) -> EncodedFrame:
        frame = self._encoder.encode_keyframe_of_reference(sink, step)
        assert frame is not None
        return frame

    def _write_copy(self, step: int, sink: BinaryIO) -> EncodedFrame:
        frame = self._write_keyframe(sink, step)
        return replace(frame, codec=codec_words(frame.codec, copied_step=step - 1))
