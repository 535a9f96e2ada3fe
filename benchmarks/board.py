"""Students in one process that teach each other without nodes, as precisely as frames would let them."""

from __future__ import annotations

import io
import sys
from collections.abc import Callable, Collection, Iterable, Sequence
from concurrent.futures import Future
from dataclasses import replace
from typing import Any

from p2pcodistill.core.checkpoint.codec.encoder import FrameEncoder
from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.log import CHECKPOINT, LogFrame
from p2pcodistill.core.checkpoint.offer import ChainFile, CheckpointOffer
from p2pcodistill.core.checkpoint.snapshot import Snapshot
from p2pcodistill.core.codistill.exchange import Exchange, ExchangeInbox
from p2pcodistill.core.config.codistillation import FramesConfig
from p2pcodistill.core.series.decoding import ChainDecoder
from p2pcodistill.core.series.encoding import Series
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import FramePublished
from p2pcodistill.core.telemetry.training_events import SnapshotSkipped
from p2pcodistill.errors import NonFiniteError, RefusedError


class MemoryBoard:
    """Where students in one process (in any of its threads) publish checkpoints, and find those of others."""

    def __init__(self) -> None:
        self.newest: dict[str, Reference] = {}
        """The newest checkpoint of each student, as its frames carry it."""
        self.chains: dict[str, dict[ChainFile, bytes]] = {}
        """Instead of that, the frames of each student whose checkpoints travel as series, or as a log."""
        self.logs: set[str] = set()
        self.checkpoints: dict[str, dict[ChainFile, bytes]] = {}
        """Each student's checkpoint of the logs, which are kept whole all the same."""

    def exchange(
        self,
        student: str,
        teachers: Collection[str],
        *,
        frames: FramesConfig | None = None,
        on_event: Callable[[Event], None] = lambda _event: None,
    ) -> Exchange:
        """Create the exchange of `student`, which learns from `teachers`. Its events go to `on_event`."""
        return _MemoryExchange(self, student, tuple(teachers), frames or FramesConfig(), on_event)


class _MemoryExchange:
    """One student's view of a board. Frames are encoded synchronously, and students get what these would decode to."""

    folder = None
    is_repeatable = False

    def __init__(
        self,
        board: MemoryBoard,
        student: str,
        teachers: tuple[str, ...],
        frames: FramesConfig,
        on_event: Callable[[Event], None],
    ) -> None:
        self._board = board
        self._student = student
        self._teachers = teachers
        self._frames, self._encoder = frames, FrameEncoder(frames)
        self._incarnation = 1 + max((file.incarnation for file in board.chains.get(student, ())), default=0)
        self._followers: dict[str, ChainDecoder] = {}
        self._on_event = on_event
        self._chains: dict[str, dict[ChainFile, bytes]] = {}
        self._after_close: Callable[[], None] = lambda: None
        self._offered: dict[str, Reference] = {}

    def publish(self, snapshot: Snapshot | Series[Any]) -> None:
        if isinstance(snapshot, Series):
            self._publish_series(snapshot)
            return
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

    def inbox(self) -> ExchangeInbox:
        newest = self._board.newest
        self._offered = {teacher: newest[teacher] for teacher in self._teachers if teacher in newest}
        offers = {
            teacher: CheckpointOffer(teacher, 0, held.step, "", ()) for teacher, held in self._offered.items()
        }
        self._chains = {
            teacher: self._board.chains[teacher] for teacher in self._followers.keys() & self._board.chains
        }
        if self._student in self._board.checkpoints:
            self._chains[CHECKPOINT] = self._board.checkpoints[self._student]
        for teacher, files in ((teacher, tuple(chain)) for teacher, chain in self._chains.items()):
            offers[teacher] = CheckpointOffer(
                teacher, *files[-1].version, "", files, is_log=teacher in self._board.logs
            )
        return ExchangeInbox(offers)

    def prepare(self, offer: CheckpointOffer) -> Future[Reference]:
        future: Future[Reference] = Future()
        if not offer.frames:
            future.set_result(self._offered[offer.teacher])
            return future
        follower = self._followers[offer.teacher]
        try:
            for file in follower.remaining(offer.frames):
                follower.apply(file.version, self._chains[offer.teacher][file])
            future.set_result(follower.reference)
        except RefusedError as error:
            future.set_exception(error)
        return future

    def _publish_series(self, series: Series[Any]) -> None:
        chain = dict(self._board.chains.get(self._student, {}))
        for pending in series.encoder.frames(series, self._frames, None):
            file = io.BytesIO()
            frame = pending.write(file)
            if frame.base_step is None:
                chain = {}
            chain[ChainFile(self._incarnation, frame.step, "")] = file.getvalue()
        self._board.chains[self._student] = chain

    def append(self, frame: LogFrame) -> None:
        self._board.logs.add(self._student)
        file = ChainFile(self._incarnation, frame.step, "")
        self._board.chains[self._student] = self._board.chains.get(self._student, {}) | {file: frame.data}

    def read(
        self,
        offer: CheckpointOffer,
        files: Sequence[ChainFile],
        take: Callable[[ChainFile, memoryview], None],
    ) -> Future[None]:
        for file in files:
            take(file, memoryview(self._chains[offer.teacher][file]))
        future: Future[None] = Future()
        future.set_result(None)
        return future

    def store_checkpoint(self, frames: Iterable[LogFrame]) -> None:
        self._board.checkpoints[self._student] = {ChainFile(0, each.step, ""): each.data for each in frames}

    def follow_with(self, make_follower: Callable[..., ChainDecoder]) -> None:
        self._make_follower = make_follower
        self._followers = {teacher: make_follower(max_bytes=sys.maxsize) for teacher in self._teachers}

    def continue_chain(self, site: str) -> None:
        pass  # a board has no links whose bytes could be saved

    def after_close(self, call: Callable[[], None]) -> None:
        self._after_close = call

    def last_sent(self) -> Reference | None:
        return self._encoder.reference

    def forget(self, teacher: str) -> None:
        if teacher in self._followers:
            self._followers[teacher] = self._make_follower(max_bytes=sys.maxsize)

    def report(self, event: Event) -> None:
        self._on_event(event)

    def close(self) -> None:
        self._after_close()
