"""Sending this site's checkpoints: on its own thread, rank 0 encodes snapshots as frames of one chain, and gives them to the
node one by one.

Each frame builds on the one before, so none may be lost: the next one is encoded only after the node has taken the last.
Meanwhile, one snapshot waits; if a newer one arrives, the older one is skipped. The training thread never waits for any of
this. A `Series` is published like a snapshot, and makes several frames.

A launch begins a new chain, unless it is told to `continue_chain` and the node agrees.
"""

from __future__ import annotations

import functools
import logging
import threading
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

from p2pcodistill.core.checkpoint.codec.encoder import EncodedFrame, FrameEncoder, SideStream
from p2pcodistill.core.checkpoint.codec.rate import LinkBudget
from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.follower import EarlierChain
from p2pcodistill.core.checkpoint.fragments import max_whole_bytes
from p2pcodistill.core.checkpoint.manifest import Part, codec_words
from p2pcodistill.core.checkpoint.snapshot import Snapshot
from p2pcodistill.core.config.codistillation import FramesConfig
from p2pcodistill.core.group.link_messages import EventHappened, FrameReady, FrameTaken
from p2pcodistill.core.group.machine import THIS_MACHINE, Machine, submit
from p2pcodistill.core.runfolder import FULL_DISK, is_full_disk
from p2pcodistill.core.series.base import Series
from p2pcodistill.core.series.teachers import SnapshotCutter
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.training_events import SnapshotSkipped
from p2pcodistill.core.transport.rate_limit import MAX_FRAMES_PER_S, publishing_rate_limit
from p2pcodistill.errors import NonFiniteError

MAX_PASSED_ON_DELTAS = 60
"""A chain that other members pass on begins anew after this many delta frames. They can only hand out what its origin has
signed, so a newcomer needs all of it, and the protocol allows 64 frames. The new chain begins with a copy of what the old
one leads to, which need not travel (see `node.copies`)."""
_MIN_PASSED_ON_DELTAS, _MAX_CHAIN_SIZE_RATIO = 24, 6.0
"""From this many delta frames on, it also begins anew once they are this many times as large as the model in fp16."""
_SPARE_DELTAS = 2
_SLOW_DISK_BYTES_PER_S = 20e6

_logger = logging.getLogger("p2pcodistill")


class FrameSender:
    """Publishes rank 0's checkpoints and reports its events, in order. Any thread may call it. `send` passes a message to
    the node."""

    def __init__(
        self,
        outbox: Path,
        config: FramesConfig,
        send: Callable[[FrameReady | EventHappened], None],
        machine: Machine = THIS_MACHINE,
    ) -> None:
        self._outbox, self._send, self._machine = outbox, send, machine
        self._config = config
        self.is_passed_on = False
        """Whether other sites keep the whole chain, and hand it to each other."""
        self._lock = threading.Lock()
        self._waiting: Snapshot | Series | None = None
        self._budget = LinkBudget()
        self._is_closing = False
        self._answered = threading.Event()
        self.cuts_oversized = False
        """Whether snapshots travel as series from the first one on whose keyframe would exceed `max_whole_bytes`."""
        # Only the sending thread uses the following.
        self._encoder = FrameEncoder(config)
        self._stream = SideStream()
        self._rate_limit = publishing_rate_limit()
        self._untaken: FrameReady | None = None
        self._num_untaken_bytes = 0
        self._keyframe_wanted = False
        self._series: Series | None = None  # the last one that was begun
        self._rest_of_series: Iterator[tuple[EncodedFrame, bytes]] | None = None
        self._is_series_chain_broken = False
        self._earlier: EarlierChain | None = None  # until the first frame is encoded
        self._on_trial: Snapshot | Series | None = None  # until the node has taken that frame
        self._has_begun_again = False
        self._cutter: SnapshotCutter | None = None
        self._thread = machine.start_thread("p2pcodistill-send")

    def publish(self, snapshot: Snapshot | Series) -> Snapshot | Series | None:
        """Encode `snapshot` as soon as the node has taken the previous frame, unless a newer snapshot comes first. Returns
        the older one that is skipped for it, if any."""
        if self._thread.is_closed:
            return snapshot
        with self._lock:
            skipped, self._waiting = self._waiting, snapshot
            self._budget.publish(self._machine.clock())
        if skipped is not None:
            why = f"the encoder or the node was busy until step {_told_step(snapshot)}"
            self.report(SnapshotSkipped(_told_step(skipped), "busy", why))
        self._thread.put(self._encode_next)
        return skipped

    @property
    def reference(self) -> Reference | None:
        """What the receivers of the newest frame hold. The sending thread moves it while it encodes a snapshot."""
        return self._encoder.reference

    def report(self, event: Event) -> None:
        """Send an event after everything handed over before it, but without waiting for the node to take a frame."""
        message = EventHappened(to_record(event))
        self._thread.put(functools.partial(self._send, message))

    def continue_chain(self, earlier: EarlierChain) -> None:
        """Before anything is published: build on the site's `earlier` chain, if that has room. If the node refuses the first
        frame, its checkpoint is encoded again, and begins a new chain."""

        def note() -> None:
            self._earlier = None if self._has_begun_again else earlier

        self._thread.put(note)

    def want_keyframe(self) -> None:
        """Send a keyframe of the current reference, because a student has no other way to it."""
        self._thread.put(self._encode_keyframe_soon)

    def begin_again(self, before: Callable[[], None]) -> None:
        """Begin a new chain with the newest checkpoint, for a node that knows nothing of the last one, and will not answer
        for its frames. `before` is called between the last frame of the old chain and the first of the new."""
        self._thread.put(functools.partial(self._begin_again, before))

    def set_link_rate(self, rate_bytes_per_s: float) -> None:
        """Set the capacity of the links to the students, which limits frames to what can be sent between two snapshots."""
        self._budget.rate_bytes_per_s = rate_bytes_per_s

    def mark_taken(self, taken: FrameTaken) -> None:
        """Take the node's answer to a `FrameReady`."""
        self._thread.put(functools.partial(self._go_on, taken))

    def close(self, timeout_s: float) -> None:
        """Send what is waiting, and a last keyframe if the chain needs one. Waits at most `timeout_s` for each answer of the
        node, and longer for large frames, which it reads and flushes first.

        Safe to call twice. Anything that the node has not taken by then is skipped.
        """
        self._is_closing = True
        self._thread.put(self._encode_next)
        while not self._thread.is_closed and submit(self._thread, self._awaits_answer).result():
            if not self._answered.wait(timeout_s + self._num_untaken_bytes / _SLOW_DISK_BYTES_PER_S):
                break  # the node has ended or is too slow
        self._thread.put(self._say_farewell)
        self._thread.close()

    # --- on the sending thread -----------------------------------------------------------------------------------

    def _awaits_answer(self) -> bool:
        self._answered.clear()
        return self._untaken is not None

    def _encode_next(self) -> None:
        """Send what is due, unless the node has yet to take the previous frame."""
        if self._untaken is None and self._keyframe_wanted and self._rest_of_series is None:
            self._encode_keyframe() if self._series is None else self._copy_series(self._series)
        # If nothing is waiting, a newer snapshot has already been sent.
        if self._untaken is not None or (self._waiting is None and self._rest_of_series is None):
            return
        while not (self._is_closing or self._rate_limit.take(self._machine.clock())):
            if not self._thread.sleep(1 / MAX_FRAMES_PER_S):
                return
        if self._rest_of_series is not None:
            self._go_on_with_series(self._rest_of_series)
        elif not (self.is_passed_on and self._is_chain_long and self._copy_reference()):
            with self._lock:
                snapshot, self._waiting = self._waiting, None
            assert snapshot is not None, "only this thread takes it"
            self._resume(snapshot)
            self._encode(snapshot) if isinstance(snapshot, Snapshot) else self._begin_series(snapshot)

    def _resume(self, first: Snapshot | Series) -> None:
        """Give the encoder the earlier chain, if the `first` checkpoint of this launch is to build on one."""
        earlier, self._earlier = self._earlier, None
        if earlier is None:
            return
        self._on_trial, follower = first, earlier.follower
        try:
            if isinstance(first, Series):
                first.encoder.continue_chain(earlier, self._config)
            elif (num_deltas := follower.num_frames - 1) < MAX_PASSED_ON_DELTAS + _SPARE_DELTAS:
                self._encoder.resume(
                    follower.reference, num_deltas=num_deltas, num_delta_bytes=follower.num_delta_bytes
                )
        except Exception as error:  # such as a lack of memory
            _logger.warning("the frames of the last launch cannot be built on: %s", error)
            self._restart()

    def _copy_series(self, series: Series) -> None:
        """Begin a new chain with a copy of the last `series`. If that is not possible, the next series begins it."""
        self._keyframe_wanted = False
        if series.encoder.chain.can_copy and not self._is_series_chain_broken:
            self._rest_of_series = series.encoder.copy()
        else:
            self._is_series_chain_broken = True

    def _begin_series(self, series: Series) -> None:
        limit_bytes, begins_chain = self._budget.num_bytes, self._is_series_chain_broken
        try:
            frames = series.encoder.frames(series, self._config, limit_bytes, begins_chain=begins_chain)
        except NonFiniteError as error:
            self._skip_non_finite(_told_step(series), error)
            return
        except Exception as error:
            self._fail(_told_step(series), error)
            return
        self._series, self._rest_of_series, self._is_series_chain_broken = series, frames, False
        self._go_on_with_series(frames)

    def _go_on_with_series(self, frames: Iterator[tuple[EncodedFrame, bytes]]) -> None:
        assert self._series is not None
        try:
            frame, data = next(frames)
            path = self._outbox / f"step-{frame.step:08d}.frame"
            with self._machine.create(path) as file:
                file.write(data)
        except Exception as error:
            self._fail(_told_step(self._series), error)
            self._encode_next()
            return
        if frame.step >= self._series.step and Part.RECORD in frame.codec.split():
            self._rest_of_series = None
        self._hand_over(path, frame)

    def _copy_reference(self) -> bool:
        """Begin a new chain with a copy of the reference, once a step is free for it. If that takes too long, the next
        snapshot begins it. Returns whether a copy has been handed over."""
        reference, waiting = self._encoder.reference, self._waiting
        assert reference is not None and waiting is not None
        copied_step, step = reference.step, reference.step + 1
        path = self._outbox / f"step-{step:08d}.frame"
        frame = None
        if step < waiting.step:
            try:
                with self._machine.create(path) as file:
                    frame = self._encoder.encode_keyframe_of_reference(file, step)
            except Exception:  # the snapshot will meet the same, and report it
                frame = None
        elif self._encoder.num_deltas < MAX_PASSED_ON_DELTAS + _SPARE_DELTAS:
            return False
        if frame is None:
            self._encoder.restart()
            return False
        self._hand_over(path, replace(frame, codec=codec_words(frame.codec, copied_step=copied_step)))
        return True

    def _encode(self, snapshot: Snapshot) -> None:
        if self.cuts_oversized:
            try:
                series = self._cut_if_oversized(snapshot)
            except Exception as error:
                self._fail(snapshot.step, error)
                return
            if series is not None:
                self._begin_series(series)
                return
        if (limit_bytes := self._budget.num_bytes) is not None:
            self._encoder.limit(limit_bytes if snapshot.fits_links else None)
        path = self._outbox / f"step-{snapshot.step:08d}.frame"
        try:
            with self._machine.create(path) as file, self._stream.beside_training(snapshot.tensors):
                frame = self._encoder.encode(snapshot, file)
        except NonFiniteError as error:
            self._skip_non_finite(snapshot.step, error)
            return
        except Exception as error:
            self._fail(snapshot.step, error)
            return
        self._hand_over(path, frame)

    def _cut_if_oversized(self, snapshot: Snapshot) -> Series | None:
        """Once cut, a launch's snapshots stay so, because the frames of a series have higher steps."""
        with self._stream.beside_training(snapshot.tensors):
            snapshot.wait()
            if self._cutter is None and self._encoder.keyframe_bytes(snapshot) > max_whole_bytes():
                self._encoder.restart()
                self._cutter = SnapshotCutter(snapshot)
            return None if self._cutter is None else self._cutter.series_of(snapshot)

    def _skip_non_finite(self, step: int, error: NonFiniteError) -> None:
        """Nothing has been written, so the chain can continue."""
        why = f"{error}. Either training has diverged, or a constant buffer needs persistent=False"
        self._skip(step, error.reason, why)

    def _fail(self, step: int, error: Exception) -> None:
        """Usually, the disk is full. Training continues."""
        _logger.warning("step %d could not be encoded", step, exc_info=error)
        self._restart()  # the reference may have changed without its receivers
        is_full = isinstance(error, OSError) and is_full_disk(error)
        self._skip(step, "failed", FULL_DISK if is_full else str(error))

    def _restart(self) -> None:
        self._encoder.restart()
        self._rest_of_series, self._is_series_chain_broken = None, True

    @property
    def _is_chain_long(self) -> bool:
        num_deltas, is_large = (
            self._encoder.num_deltas,
            self._encoder.chain_size_ratio > _MAX_CHAIN_SIZE_RATIO,
        )
        return num_deltas >= (_MIN_PASSED_ON_DELTAS if is_large else MAX_PASSED_ON_DELTAS)

    def _begin_again(self, before: Callable[[], None]) -> None:
        before()
        self._untaken, self._keyframe_wanted = None, False
        self._earlier, self._on_trial, self._has_begun_again = None, None, True
        self._answered.set()
        with self._lock:
            self._waiting = self._waiting or self._series
        if self._waiting is not None:
            self._restart()
            self._encode_next()
            return
        self._encode_keyframe(in_any_case=True)
        if self._untaken is None:  # none could be written
            self._encoder.restart()

    def _encode_keyframe_soon(self) -> None:
        self._keyframe_wanted = True
        self._encode_next()

    def _encode_keyframe(self, *, in_any_case: bool = False) -> None:
        """Send a keyframe of the reference. Without delta frames there is no need: the last or next frame is a keyframe
        anyway."""
        self._keyframe_wanted = False
        if not (self._encoder.num_deltas or in_any_case) or self._encoder.reference is None:
            return
        path = self._outbox / f"step-{self._encoder.reference.step:08d}.keyframe"
        try:
            with (
                self._machine.create(path) as file,
                self._stream.beside_training(self._encoder.reference.tensors),
            ):
                frame = self._encoder.encode_keyframe_of_reference(file)
        except Exception as error:  # usually a full disk; retried with the next snapshot
            self._keyframe_wanted = True
            _logger.warning("a keyframe could not be written: %s", error)
            return
        assert frame is not None, "there is a reference"
        self._hand_over(path, frame)

    def _hand_over(self, path: Path, frame: EncodedFrame) -> None:
        self._untaken = FrameReady(
            str(path), frame.step, frame.base_step, frame.codec, frame.schema_hash, frame.num_fp16_bytes
        )
        self._num_untaken_bytes = frame.num_bytes
        self._send(self._untaken)

    def _go_on(self, taken: FrameTaken) -> None:
        untaken = self._untaken
        if untaken is None or (taken.step, taken.base_step) != (untaken.step, untaken.base_step):
            return
        self._untaken = None
        self._answered.set()
        on_trial, self._on_trial = self._on_trial, None
        if not taken.accepted:
            self._restart()
            with self._lock:
                self._waiting = self._waiting or on_trial
        self._encode_next()

    def _skip(self, step: int, reason: str, why: str) -> None:
        self._on_trial = None
        self._send(EventHappened(to_record(SnapshotSkipped(step, reason, why))))

    def _say_farewell(self) -> None:
        if self._untaken is not None:
            with self._lock:
                skipped, self._waiting = self._waiting, None
            if skipped is not None:
                step = self._untaken.step // _stride_of(self._series or skipped)
                self._skip(_told_step(skipped), "busy", f"the node did not take step {step} in time")
        if self._encoder.wants_final_keyframe and not self.is_passed_on:
            self._encode_keyframe()  # after this, nobody could write one for a student


def _told_step(snapshot: Snapshot | Series) -> int:
    """The step of training, as people are told of it."""
    return snapshot.step // _stride_of(snapshot)


def _stride_of(snapshot: Snapshot | Series) -> int:
    return 1 if isinstance(snapshot, Snapshot) else snapshot.stride
