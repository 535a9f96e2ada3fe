"""Encodes this site's checkpoints on a background thread of rank 0, and passes the compressed files (*frames*) to the
node one by one.

Each frame is a difference from the one before, so none may be lost: a `ChainEncoder` makes the next one only after the
node has accepted the last. Meanwhile, one snapshot is queued; if a newer one arrives, the older one is skipped. The
training thread never waits for any of this.

A checkpoint that cannot be written to disk is skipped, too. At the end of a run no newer one follows, so it is retried.

A launch begins a new chain with a complete checkpoint, unless `continue_chain` is called and the node agrees.
"""

from __future__ import annotations

import functools
import itertools
import math
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from p2pcodistill.core.checkpoint.codec.encoder import EncodedFrame
from p2pcodistill.core.checkpoint.codec.rate import LinkBudget
from p2pcodistill.core.checkpoint.initial_keyframe import InitialKeyframe
from p2pcodistill.core.checkpoint.manifest import FramePart
from p2pcodistill.core.checkpoint.snapshot import Snapshot
from p2pcodistill.core.config.codistillation import FramesConfig
from p2pcodistill.core.diagnostics import Warner, note
from p2pcodistill.core.group.link_messages import EventHappened, FrameReady, FrameTaken
from p2pcodistill.core.group.log_sending import LogSender
from p2pcodistill.core.group.machine import THIS_MACHINE, Machine, submit
from p2pcodistill.core.runfolder import FULL_DISK, RETRY_S, awaiting_disk, is_full_disk
from p2pcodistill.core.series.decoding import EarlierChain
from p2pcodistill.core.series.encoding import ChainEncoder, PendingFrame, Series
from p2pcodistill.core.series.unfragmented import SnapshotEncoder
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.training_events import SnapshotSkipped
from p2pcodistill.core.transport.rate_limit import MAX_FRAMES_PER_S, publishing_rate_limit
from p2pcodistill.errors import NonFiniteError

_SLOW_DISK_BYTES_PER_S = 20e6
_UNWRITTEN = "unwritten checkpoint"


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
        self.whole = SnapshotEncoder(config)
        """Encodes what is published as a snapshot."""
        self.budget = LinkBudget()
        """Limits frames to what the links to the students carry between two snapshots."""
        self._lock = threading.Lock()
        self._waiting: Series[Any] | None = None
        self._is_closing = False
        self._answered = threading.Event()
        # Only the sending thread uses the following.
        self._encoder: ChainEncoder[Any] = self.whole
        self._rate_limit = publishing_rate_limit()
        self._untaken: FrameReady | None = None
        self._num_untaken_bytes = 0
        self._keyframe_wanted = False
        self._frames: Iterator[PendingFrame] | None = None  # the rest of those that are under way
        self._series: Series[Any] | None = (
            None  # what they lead to, unless they only repeat what has been sent
        )
        self._earlier: EarlierChain | None = None  # until the first frame is encoded
        self._on_trial: Series[Any] | None = None  # until the node has taken that frame
        self._has_begun_again = False
        self._start_frame: InitialKeyframe | None = None  # until the first frame is encoded
        self._is_ending = False
        self._skipped: Series[Any] | None = None  # the newest checkpoint, if the disk has not taken it
        self._unwritten: SnapshotSkipped | None = None  # what to report if no retry succeeds
        self._retry_s = math.inf
        self._warn = Warner(lambda event: self._send(EventHappened(to_record(event))))
        self._thread = machine.start_thread("p2pcodistill-send")
        self.log = LogSender(outbox, send, machine, self._thread)
        """For a site that publishes a log instead."""

    def publish(self, checkpoint: Snapshot | Series[Any]) -> int | None:
        """Encode `checkpoint` as soon as the node has taken the previous frame, unless a newer one comes first. Returns
        the number of the one that is skipped, if any."""
        if isinstance(checkpoint, Snapshot):
            checkpoint = Series(self.whole, checkpoint.step, checkpoint, is_last=checkpoint.is_last)
        if self._thread.is_closed:
            return checkpoint.number
        with self._lock:
            skipped, self._waiting = self._waiting, checkpoint
            self.budget.publish(self._machine.clock())
        if skipped is not None:
            why = f"the encoder or the node was busy until step {checkpoint.number}"
            self.report(SnapshotSkipped(skipped.number, "busy", why))
        self._thread.put(self._encode_next)
        return None if skipped is None else skipped.number

    @property
    def is_busy(self) -> bool:
        """Whether a checkpoint has yet to be encoded, or to be taken by the node."""
        return any(each is not None for each in (self._waiting, self._series, self._untaken))

    def report(self, event: Event) -> None:
        """Send an event after everything handed over before it, but without waiting for the node to take a frame."""
        message = EventHappened(to_record(event))
        self._thread.put(functools.partial(self._send, message))

    def begin_ending(self) -> None:
        """Training is over, so the newest checkpoint must not be skipped for a disk that fails."""

        def insist() -> None:
            self._is_ending, skipped, self._skipped = True, self._skipped, None
            if skipped is not None:
                with self._lock:
                    self._waiting = self._waiting or skipped
                self._encode_next()

        self._thread.put(insist)

    def retry(self) -> None:
        """Write a frame again if that is due. Call this now and then."""
        self.log.retry()
        if self._machine.clock() >= self._retry_s:
            self._retry_s = math.inf
            self._thread.put(self._encode_next)

    def continue_chain(self, earlier: EarlierChain) -> None:
        """Before anything is published: build on the site's `earlier` chain, if that has room. If the node refuses the first
        frame, its checkpoint is encoded again, and begins a new chain."""

        def note() -> None:
            self._earlier = None if self._has_begun_again else earlier

        self._thread.put(note)

    def begin_with(self, start: InitialKeyframe, run_steps: float, *, is_awaited: bool) -> None:
        """See `InitialWeightsExchange`. Delta frames of a set coarseness could not carry many updates at once."""
        config = self._config
        follows = config.delta in ("adaptive", "lossless") and config.delta_budget_bytes is None
        if config.delta != "off" and config.keyframe != "int8" and (follows or is_awaited):
            self._start_frame = start
            if is_awaited:
                self.budget.begin_blind(start.num_weights, run_steps)

    def want_keyframe(self) -> None:
        """Send a keyframe of the current reference, because a student has no other way to it."""
        self._thread.put(self._encode_keyframe_soon)

    def begin_again(self, before: Callable[[], None]) -> None:
        """Begin a new chain with the newest checkpoint, for a node that knows nothing of the last one, and will not answer
        for its frames. `before` is called between the last frame of the old chain and the first of the new."""
        self._thread.put(functools.partial(self._begin_again, before))

    def mark_taken(self, taken: FrameTaken) -> None:
        """Take the node's answer to a `FrameReady`."""
        self._thread.put(functools.partial(self._go_on, taken))

    def close(
        self,
        timeout_s: float,
        awaits_disk: Callable[[], bool] = lambda: False,
        node_lacks_room: Callable[[], bool] = lambda: False,
    ) -> None:
        """Send what is waiting, and a last keyframe if the chain needs one. Waits at most `timeout_s` for each answer of the
        node, and longer for large frames, which it reads and flushes first. A frame that cannot be written, here or because
        the `node_lacks_room`, is tried again while the caller `awaits_disk`.

        Safe to call twice. Anything that the node has not taken by then is skipped.
        """
        self._is_closing = True
        self._thread.put(self._encode_next)
        while not self._thread.is_closed:
            if submit(self._thread, self._awaits_answer).result():
                num_bytes = max(self._num_untaken_bytes, self.log.largest_bytes)
                wait_s = timeout_s + num_bytes / _SLOW_DISK_BYTES_PER_S
                if not (self._machine.wait(self._answered, wait_s) or (node_lacks_room() and awaits_disk())):
                    break  # the node has ended or is too slow
            elif (self._unwritten or self.log.is_unwritten) and awaits_disk():
                if not submit(self._thread, lambda: self._thread.sleep(RETRY_S)).result():
                    break
                self.retry()
            else:
                break
        self._thread.put(self._say_farewell)
        self._thread.close()

    # --- on the sending thread -----------------------------------------------------------------------------------

    def _awaits_answer(self) -> bool:
        self._answered.clear()
        return self._untaken is not None or self.log.untaken is not None

    def _encode_next(self) -> None:
        """Send what is due, unless the node has yet to take the previous frame."""
        if self._untaken is None and self._keyframe_wanted and self._frames is None:
            self._keyframe_wanted = False
            self._start(self._encoder.keyframes())
        # If nothing is waiting, a newer snapshot has already been sent.
        if self._untaken is not None or (self._waiting is None and self._frames is None):
            return
        while not (self._is_closing or self._rate_limit.take(self._machine.clock())):
            if not self._thread.sleep(1 / MAX_FRAMES_PER_S):
                return
        if self._frames is None and self._waiting is not None:
            self._frames = self._encoder.renewal(self._waiting.step)
        self._send_frame()

    def _start(self, keyframes: Iterator[PendingFrame] | None) -> None:
        """Send the first of these `keyframes` at once, if there are any."""
        if keyframes is not None:
            self._frames = keyframes
            self._send_frame()

    def _send_frame(self) -> None:
        """Hand over the next of the frames that are under way, or else the first of the checkpoint that waits."""
        pending: PendingFrame | None = None
        try:
            self._frames = self._frames or self._take_waiting()
            pending = next(self._frames)
            path = self._outbox / pending.file_name
            with self._machine.create(path) as file:
                frame = pending.write(file)
        except Exception as error:  # usually, the disk is full; training continues
            is_spare = pending is not None and pending.is_spare
            if isinstance(error, OSError) and pending and not is_spare and self._hold(pending, error):
                return
            self._fail(error, is_spare=is_spare)
        else:
            self._hand_over(path, frame)
            return
        if not is_spare:
            self._encode_next()  # only now, since the error has held on to the encoder's memory

    def _hold(self, pending: PendingFrame, error: OSError) -> bool:
        """The disk has not taken this frame. Returns whether it waits for `retry`."""
        if (series := self._series) is None:
            return False
        if not (self._is_ending or series.is_last):
            self._skipped = series if series.encoder is self.whole else None
            return False
        if series.encoder is self.whole:  # it encodes as it writes, so its reference may have moved
            self._restart()
            with self._lock:
                self._waiting = self._waiting or series
        else:  # the students may have the earlier fragments
            self._frames = itertools.chain([pending], self._frames or ())
        self._unwritten = SnapshotSkipped(series.number, "failed", _in_words(error))
        self._retry_s = self._machine.clock() + RETRY_S
        self._warn(awaiting_disk("its last checkpoint for the other sites", error), topic=_UNWRITTEN)
        return True

    def _hand_over(self, path: Path, frame: EncodedFrame) -> None:
        self._unwritten = None
        self._warn.withdraw(_UNWRITTEN)
        ends_version = FramePart.FRAGMENT not in frame.codec.split()
        if ends_version and (self._series is None or frame.step >= self._series.step):
            self._frames = self._series = None
        self._untaken = FrameReady(
            str(path), frame.step, frame.base_step, frame.codec, frame.schema_hash, frame.num_fp16_bytes
        )
        self._num_untaken_bytes = frame.num_bytes
        self._send(self._untaken)

    def _take_waiting(self) -> Iterator[PendingFrame]:
        with self._lock:
            self._series, self._waiting, self._skipped = self._waiting, None, None
        assert self._series is not None, "only this thread takes it"
        self._series = series = self.whole.cut_if_oversized(self._series)
        self._encoder = series.encoder
        self._resume(series)
        self._encoder.start, self._start_frame = self._start_frame, None
        return self._encoder.frames(series, self._config, self.budget.take(is_last=series.is_last))

    def _resume(self, first: Series[Any]) -> None:
        """Give the encoder the earlier chain, if the `first` checkpoint of this launch is to build on one."""
        earlier, self._earlier = self._earlier, None
        if earlier is None:
            return
        self._on_trial = first
        try:
            self._encoder.continue_chain(earlier, self._config)
        except Exception as error:  # such as a lack of memory
            note(f"the frames of the last launch cannot be built on: {error}")
            self._encoder.restart()

    def _fail(self, error: Exception, *, is_spare: bool) -> None:
        series = self._series
        self._frames = self._series = self._unwritten = None
        self._warn.withdraw(_UNWRITTEN)
        if is_spare:
            self._keyframe_wanted = True  # retried with the next snapshot
            note(f"a keyframe could not be written: {error}")
        elif series is None:
            note(f"the copy that begins a new chain could not be written: {error}")
            self._restart()
        elif isinstance(error, NonFiniteError):
            why = f"{error}. Either training has diverged, or a constant buffer needs persistent=False"
            self._skip(series.number, error.reason, why)
        else:
            note(f"step {series.number} could not be encoded", error)
            self._restart()  # the reference may have changed without its receivers
            self._skip(series.number, "failed", _in_words(error))

    def _restart(self) -> None:
        self._encoder.restart()
        self._frames = self._series = None

    def _begin_again(self, before: Callable[[], None]) -> None:
        before()
        self.log.begin_again()
        self._untaken, self._keyframe_wanted = None, False
        self._earlier, self._on_trial, self._has_begun_again = None, None, True
        self._answered.set()
        with self._lock:
            self._waiting = self._waiting or self._series
        if self._waiting is not None:
            self._restart()
            self._encode_next()
            return
        self._start(self._encoder.repeat())
        if self._untaken is None:  # none could be written
            self._encoder.restart()

    def _encode_keyframe_soon(self) -> None:
        self._keyframe_wanted = True
        self._encode_next()

    def _go_on(self, taken: FrameTaken) -> None:
        if self.log.untaken is not None:
            self.log.go_on(taken)
            self._answered.set()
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
        if (unwritten := self._unwritten) is not None:
            self._warn.withdraw(_UNWRITTEN)
            self._skip(unwritten.step, unwritten.reason, unwritten.why)
        if self._untaken is not None:
            with self._lock:
                skipped, self._waiting = self._waiting, None
            if skipped is not None:
                step = self._untaken.step // self._encoder.stride
                self._skip(skipped.number, "busy", f"the node did not take step {step} in time")
        if self.whole.wants_final_keyframe:
            self._start(self.whole.keyframes())  # after this, nobody could write one for a student


def _in_words(error: Exception) -> str:
    return FULL_DISK if isinstance(error, OSError) and is_full_disk(error) else str(error)
