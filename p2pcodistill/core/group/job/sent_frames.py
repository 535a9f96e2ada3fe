"""Keeps the files of the frames that a job has sent until its node answers, since a node with a full disk asks for them
again."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

from p2pcodistill.core.group.job.messages import PART_BYTES, OutboxPart
from p2pcodistill.core.group.link_messages import FrameReady, ReferenceReady

RESEND_S = 5.0


class SentFrames:
    """The frames of one connection. Their files are only kept open, so that the sender may use their names again."""

    def __init__(self) -> None:
        self._files: dict[FrameReady | ReferenceReady, BinaryIO] = {}
        self._due_s: dict[FrameReady, float] = {}
        self.lacks_room = False
        """Whether the node has asked for a frame again, and has yet to answer. Any thread may read it."""

    def parts(self, ready: FrameReady | ReferenceReady) -> Iterator[OutboxPart]:
        """The content of the file that `ready` names, which is removed. Nothing if it is missing: the node then refuses it,
        as from any ranks."""
        path = Path(ready.path)
        self._release(ready)
        try:
            self._files[ready] = path.open("rb")
        except FileNotFoundError:
            return
        path.unlink(missing_ok=True)
        yield from self.parts_again(ready)
        if isinstance(ready, ReferenceReady):  # which gets no answer
            self._release(ready)

    def parts_again(self, ready: FrameReady | ReferenceReady) -> Iterator[OutboxPart]:
        """The same for a frame that is `due`."""
        if (file := self._files.get(ready)) is not None:
            file.seek(0)
            while not file.closed and (data := file.read(PART_BYTES)):
                yield OutboxPart(Path(ready.path).name, file.tell() - len(data), data)

    def note_no_room(self, file_name: str) -> None:
        """The node has asked for this frame again."""
        for ready in self._files:
            if isinstance(ready, FrameReady) and Path(ready.path).name == file_name:
                self._due_s[ready], self.lacks_room = time.monotonic() + RESEND_S, True

    def due(self) -> FrameReady | None:
        """A frame that the caller has to send again now."""
        for ready, due_s in self._due_s.items():
            if time.monotonic() >= due_s:
                del self._due_s[ready]
                return ready
        return None

    def note_answer(self, step: int, base_step: int | None) -> None:
        """The node has taken or refused this frame."""
        self.lacks_room = False
        for ready in [*self._files]:
            if isinstance(ready, FrameReady) and (ready.step, ready.base_step) == (step, base_step):
                self._release(ready)
                break

    def clear(self) -> None:
        """The connection has ended."""
        self.lacks_room = False
        for ready in [*self._files]:
            self._release(ready)

    def _release(self, ready: FrameReady | ReferenceReady) -> None:
        if isinstance(ready, FrameReady):
            self._due_s.pop(ready, None)
        if (file := self._files.pop(ready, None)) is not None:
            file.close()
