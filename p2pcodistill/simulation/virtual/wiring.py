"""Connects the ranks' real exchange to a node in virtual time. Frames stay in memory, and coding them takes no time."""

from __future__ import annotations

import contextlib
import io
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, BinaryIO

import torch

from p2pcodistill.assembly.events import from_record
from p2pcodistill.core.checkpoint.offer import ChainFile, CheckpointOffer
from p2pcodistill.core.checkpoint.snapshot import Snapshot
from p2pcodistill.core.config.codistillation import FramesConfig
from p2pcodistill.core.group.exchange import RankExchange
from p2pcodistill.core.group.link_messages import (
    ChainBroken,
    EventHappened,
    FrameReady,
    ReferenceReady,
    Welcome,
)
from p2pcodistill.core.group.machine import Machine
from p2pcodistill.core.group.receiving import FrameReceiver
from p2pcodistill.core.group.sending import FrameSender
from p2pcodistill.core.series.encoding import Series
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import Evaluated, StepMeasured, TrainingEnded
from p2pcodistill.simulation.virtual.disk import MemoryFrame
from p2pcodistill.simulation.virtual.node import VirtualNode

MAX_DECODED_BYTES = 1 << 36
"""No protection is needed: all frames come from this process."""


class VirtualExchange(RankExchange):
    """The `Exchange` of one launch of a site's group."""

    def __init__(self, node: VirtualNode, frames: FramesConfig, offers: Sequence[CheckpointOffer]) -> None:
        self._node = node
        self._outbox = MemoryOutbox()
        self.ruin: torch.Generator | None = None
        """If set, random numbers of the right size, drawn from it, are published instead of the model."""
        machine = Machine(lambda: node.now_s, lambda _name: AtOnce(), self._outbox.create)
        super().__init__(
            FrameSender(Path(), frames, self._send, machine),
            FrameReceiver(Path(), MAX_DECODED_BYTES, self._send, source=_Frames(node), machine=machine),
            machine.clock,
        )
        self.ask_service = node.ask_service
        self.program = node.program
        self.greet(
            Welcome(tuple(offers), node.loose_fragments(), (), node.run_finished(), node.attempts_known())
        )

    def publish(self, checkpoint: Snapshot | Series[Any]) -> int | None:
        """See `codistill.exchange.Exchange`."""
        if self.ruin is not None and isinstance(checkpoint, Snapshot):
            checkpoint = ruined(checkpoint, self.ruin)
        return super().publish(checkpoint)

    def report(self, event: Event) -> None:
        """See `codistill.exchange.Exchange`. Real time spent on the exchange is not virtual time."""
        if isinstance(event, StepMeasured | TrainingEnded):
            event = replace(event, exchange_s=0.0)
        if isinstance(event, Evaluated):
            self._node.report_traffic()  # so that losses can also be compared over bytes
        self._node.report(event)

    def _send(self, message: FrameReady | ReferenceReady | ChainBroken | EventHappened) -> None:
        if isinstance(message, EventHappened):
            self._node.report(from_record(message.record))
        elif isinstance(message, ChainBroken):
            self._node.break_chain(message)
        else:
            self._node.take(message, self._outbox.pop(message.path))


class MemoryOutbox(dict[str, bytes]):
    """The frames that the node has yet to get, by their paths."""

    @contextlib.contextmanager
    def create(self, path: Path) -> Iterator[BinaryIO]:
        """See `Machine`."""
        file = io.BytesIO()
        yield file
        self[str(path)] = file.getvalue()


class AtOnce:
    """A `machine.Thread` that is the caller's own. It never ends, so a group that has finished still makes keyframes."""

    is_closed = False

    def put(self, call: Callable[[], object]) -> None:
        call()

    def sleep(self, duration_s: float) -> bool:
        return False

    def close(self) -> None:
        pass


class _Frames:
    """The `receiving.FrameSource` for a store in memory."""

    def __init__(self, node: VirtualNode) -> None:
        self._store = node.store

    def deliver(
        self,
        offer: CheckpointOffer,
        files: Sequence[ChainFile],
        apply: Callable[[ChainFile, memoryview], None],
    ) -> None:
        for file in files:
            apply(file, memoryview(b"".join(self._find(offer, file).chunks)))

    def sizes_bytes(self, offer: CheckpointOffer) -> list[int]:
        return [self._find(offer, file).num_bytes for file in offer.frames]

    def stop(self) -> None:
        pass

    def _find(self, offer: CheckpointOffer, file: ChainFile) -> MemoryFrame:
        for frame in reversed(self._store.frames(offer.teacher)):
            if frame.signed.frame_id == file.file_name:
                return frame
        raise FileNotFoundError(file.file_name)


def ruined(snapshot: Snapshot, generator: torch.Generator) -> Snapshot:
    """The same names, shapes and dtypes, with valid but meaningless numbers."""
    tensors = {
        name: torch.randn(tensor.shape, generator=generator).to(tensor.dtype)
        if tensor.is_floating_point() and name not in snapshot.buffers
        else tensor
        for name, tensor in snapshot.tensors.items()
    }
    return replace(snapshot, tensors=tensors)
