"""Students in one process that teach each other without nodes, as precisely as frames would let them."""

from __future__ import annotations

import io
from collections.abc import Callable, Collection
from concurrent.futures import Future
from dataclasses import replace

from p2pcodistill.checkpoint.codec.encoder import FrameEncoder
from p2pcodistill.checkpoint.codec.reference import Reference
from p2pcodistill.checkpoint.offer import Offer
from p2pcodistill.checkpoint.snapshot import Snapshot
from p2pcodistill.codistill.exchange import Exchange, Inbox
from p2pcodistill.config.site import FramesConfig
from p2pcodistill.errors import NonFiniteError
from p2pcodistill.telemetry.event import Event
from p2pcodistill.telemetry.node_events import FramePublished
from p2pcodistill.telemetry.training_events import SnapshotSkipped


class MemoryBoard:
    """Where students in one process (in any of its threads) publish checkpoints, and find those of others."""

    def __init__(self) -> None:
        self.newest: dict[str, Reference] = {}
        """The newest checkpoint of each student, as its frames carry it."""

    def exchange(
        self,
        student: str,
        teachers: Collection[str],
        *,
        frames: FramesConfig | None = None,
        on_event: Callable[[Event], None] = lambda _event: None,
    ) -> Exchange:
        """Create the exchange of `student`, which learns from `teachers`. Its events go to `on_event`."""
        encoder = FrameEncoder(frames or FramesConfig())
        return _MemoryExchange(self, student, tuple(teachers), encoder, on_event)


class _MemoryExchange:
    """One student's view of a board. Frames are encoded synchronously, and students get what these would decode to."""

    folder = None

    def __init__(
        self,
        board: MemoryBoard,
        student: str,
        teachers: tuple[str, ...],
        encoder: FrameEncoder,
        on_event: Callable[[Event], None],
    ) -> None:
        self._board = board
        self._student = student
        self._teachers = teachers
        self._encoder = encoder
        self._on_event = on_event
        self._offered: dict[str, Reference] = {}

    def publish(self, snapshot: Snapshot) -> None:
        try:
            frame = self._encoder.encode(snapshot, io.BytesIO())
        except NonFiniteError as error:
            self.report(SnapshotSkipped(snapshot.step, error.reason, str(error)))
            return
        held = self._encoder.reference
        assert held is not None
        # The next frame changes it in place.
        copies = {name: tensor.clone() for name, tensor in held.tensors.items()}
        self._board.newest[self._student] = replace(held, tensors=copies)
        kind = "keyframe" if frame.base_step is None else "delta"
        self.report(FramePublished(0, frame.step, kind, frame.num_bytes, frame.num_fp16_bytes))

    def inbox(self) -> Inbox:
        newest = self._board.newest
        self._offered = {teacher: newest[teacher] for teacher in self._teachers if teacher in newest}
        return Inbox(
            {teacher: Offer(teacher, 0, held.step, "", ()) for teacher, held in self._offered.items()}
        )

    def prepare(self, offer: Offer) -> Future[Reference]:
        future: Future[Reference] = Future()
        future.set_result(self._offered[offer.teacher])
        return future

    def last_sent(self) -> Reference | None:
        return self._encoder.reference

    def forget(self, teacher: str) -> None:
        pass

    def report(self, event: Event) -> None:
        self._on_event(event)

    def close(self) -> None:
        pass
