"""Passes this site's log of sparse updates, and its checkpoints of the sum of all logs, to the node; see
`checkpoint.log`.

No frame of a log may be skipped, so one that the node does not accept is retried. A checkpoint is only sent while no such
frame is queued, so it never contains an update that the site has not published. A queued checkpoint is replaced by a
newer one.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
from collections import deque
from collections.abc import Callable, Iterable
from pathlib import Path

from p2pcodistill.core.checkpoint.log import LogFrame
from p2pcodistill.core.diagnostics import Warner
from p2pcodistill.core.group.link_messages import EventHappened, FrameReady, FrameTaken
from p2pcodistill.core.group.machine import Machine, Thread
from p2pcodistill.core.runfolder import FULL_DISK, is_full_disk
from p2pcodistill.core.telemetry.records import to_record

RETRY_S = 5.0


class LogSender:
    """Runs on the sending `thread`. Any thread may call `append`, `store_checkpoint` and `retry`."""

    def __init__(
        self,
        outbox: Path,
        send: Callable[[FrameReady | EventHappened], None],
        machine: Machine,
        thread: Thread,
    ) -> None:
        self._outbox = outbox
        self._send = send
        self._machine = machine
        self._thread = thread
        self._entries: deque[LogFrame] = deque()
        self._checkpoint: deque[FrameReady] = deque()
        self._next_checkpoint: list[FrameReady] = []
        self._file_numbers = itertools.count()
        self._retry_s = math.inf
        self._warn = Warner(lambda event: self._send(EventHappened(to_record(event))))
        self.untaken: FrameReady | None = None
        """The frame for which the node has yet to answer."""
        self.largest_bytes = 0
        self.is_unwritten = False
        """Whether the disk has not taken the next frame of the log."""

    def append(self, frame: LogFrame) -> None:
        """Publish this frame after all earlier ones."""
        self._thread.put(functools.partial(self._entries.append, frame))
        self._thread.put(self._send_next)

    def store_checkpoint(self, frames: Iterable[LogFrame]) -> None:
        """Write a checkpoint into the outbox, on the caller's thread."""
        written: list[FrameReady] = []
        for frame in frames:
            if (ready := self._write(frame, "checkpoint")) is None:
                _remove(written)  # the logs stay until a later one is stored
                return
            written.append(ready)
        self._thread.put(functools.partial(self._queue_checkpoint, written))
        self._thread.put(self._send_next)

    def retry(self) -> None:
        """Send a frame again if that is due."""
        if self._machine.clock() >= self._retry_s:
            self._retry_s = math.inf
            self._thread.put(self._send_next)

    def go_on(self, taken: FrameTaken) -> None:
        """Take the node's answer."""
        if (ready := self.untaken) is None or ready.step != taken.step:
            return
        self.untaken = None
        if self._checkpoint and ready is self._checkpoint[0]:
            self._checkpoint.popleft()
            if not (taken.accepted and self._checkpoint):
                self._end_checkpoint()
        elif taken.accepted:
            self._entries.popleft()
        else:
            self._retry_s = self._machine.clock() + RETRY_S
            return
        self._send_next()

    def begin_again(self) -> None:
        """A new node will not answer for the last frame. It does no harm if a log has a frame twice."""
        self.untaken = None
        self._end_checkpoint()
        self._send_next()

    def _queue_checkpoint(self, written: list[FrameReady]) -> None:
        _remove(self._next_checkpoint)
        self._next_checkpoint = written

    def _end_checkpoint(self) -> None:
        _remove(self._checkpoint)
        self._checkpoint.clear()

    def _send_next(self) -> None:
        if not (self._entries or self._checkpoint):
            self._checkpoint.extend(self._next_checkpoint)
            self._next_checkpoint = []
        if self.untaken is not None or not (self._entries or self._checkpoint):
            return
        self.untaken = self._write(self._entries[0], "step") if self._entries else self._checkpoint[0]
        self.is_unwritten = self.untaken is None
        if self.untaken is None:
            self._retry_s = self._machine.clock() + RETRY_S
        else:
            self._send(self.untaken)

    def _write(self, frame: LogFrame, kind: str) -> FrameReady | None:
        """Returns None, and warns, if the outbox does not take it."""
        path = self._outbox / f"{kind}-{next(self._file_numbers):08d}.frame"
        self.largest_bytes = max(self.largest_bytes, len(frame.data))
        try:
            with self._machine.create(path) as file:
                file.write(frame.data)
        except OSError as error:
            self._warn(
                f"a {kind} cannot be stored yet: {FULL_DISK if is_full_disk(error) else error.strerror}"
            )
            return None
        return FrameReady(str(path), *frame[1:])


def _remove(frames: Iterable[FrameReady]) -> None:
    for ready in frames:
        with contextlib.suppress(OSError):
            Path(ready.path).unlink()
