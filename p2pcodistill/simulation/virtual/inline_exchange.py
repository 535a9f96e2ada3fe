"""The exchange of a group that trains in virtual time: real frames, encoded and decoded on the spot.

It is the ranks' side of the exchange without the threads and files of `group.sending` and `group.receiving`. It makes the
same promises to the student, and gives the node the same frames, byte for byte (see tests/group/test_sending.py). Encoding
and decoding take no virtual time.
"""

from __future__ import annotations

import dataclasses
import io
from collections.abc import Sequence
from concurrent.futures import Future

import torch

from p2pcodistill.allowance import publishing_allowance
from p2pcodistill.checkpoint.encoder import EncodedFrame, FrameEncoder
from p2pcodistill.checkpoint.follower import ChainFollower
from p2pcodistill.checkpoint.manifest import Version
from p2pcodistill.checkpoint.offer import Offer
from p2pcodistill.checkpoint.rate import LinkBudget
from p2pcodistill.checkpoint.reference import Reference
from p2pcodistill.checkpoint.snapshot import Snapshot
from p2pcodistill.codistill.outside import Inbox
from p2pcodistill.config import FramesConfig
from p2pcodistill.errors import NonFiniteError, RefusedError
from p2pcodistill.group.link_messages import (
    ChainBroken,
    FrameOffered,
    FrameReady,
    KeyframeWanted,
    LinksMeasured,
    NodeOrder,
    ReferenceReady,
    StopRequested,
    VersionKnown,
)
from p2pcodistill.simulation.virtual.disk import MemoryFrame
from p2pcodistill.simulation.virtual.node import VirtualNode
from p2pcodistill.telemetry.event import Event
from p2pcodistill.telemetry.training_events import Evaluated, SnapshotSkipped, StepMeasured, TrainingEnded

MAX_DECODED_BYTES = 1 << 36
"""No protection is needed: all frames come from this process."""


class InlineExchange:
    """The `Exchange` of one launch of a site's group."""

    def __init__(self, site: VirtualNode, frames: FramesConfig, offers: Sequence[Offer]) -> None:
        self._site = site
        self._encoder = FrameEncoder(frames)
        self._budget = LinkBudget()
        self._allowance = publishing_allowance()
        self._waiting: Snapshot | None = None
        self._stop_requested = False
        self._announced: dict[str, Version] = {}
        # The chain on offer from each teacher, and the chains that `inbox` has returned: these must still exist when they
        # are prepared.
        self._on_offer: dict[str, tuple[MemoryFrame, ...]] = {}
        self._told: dict[tuple[str, tuple[int, int]], tuple[MemoryFrame, ...]] = {}
        self._followers = {teacher: ChainFollower(max_bytes=MAX_DECODED_BYTES) for teacher in site.teachers}
        self.ruin: torch.Generator | None = None
        """If set, random numbers of the right size, drawn from it, are published instead of the model."""
        for offer in offers:
            self.obey(FrameOffered(offer))

    # --- for the student -----------------------------------------------------------------------------------------------

    def publish(self, snapshot: Snapshot) -> None:
        """See `codistill.outside.Exchange`."""
        if self.ruin is not None:
            snapshot = _ruined(snapshot, self.ruin)
        self._budget.publish(self._site.now_s)
        if self._waiting is not None:
            why = f"too many were published until step {snapshot.step}"
            self.report(SnapshotSkipped(self._waiting.step, "busy", why))
        self._waiting = snapshot
        if self._allowance.take(self._site.now_s):
            self._publish_waiting()

    def _publish_waiting(self) -> None:
        snapshot, self._waiting = self._waiting, None
        assert snapshot is not None, "the callers check this"
        if (limit_bytes := self._budget.num_bytes) is not None:
            self._encoder.limit(limit_bytes)
        sink = io.BytesIO()
        try:
            frame = self._encoder.encode(snapshot, sink)
        except NonFiniteError as error:
            self.report(SnapshotSkipped(snapshot.step, error.reason, str(error)))
            return
        self._hand_over(frame, sink)

    def inbox(self) -> Inbox:
        """See `codistill.outside.Exchange`."""
        offers = {}
        for teacher, chain in self._on_offer.items():
            version = chain[-1].version
            offers[teacher] = offer = Offer(teacher, version.incarnation, version.step, "", ())
            self._told[teacher, offer.version] = chain
        return Inbox(offers, self._stop_requested, dict(self._announced))

    def prepare(self, offer: Offer) -> Future[Reference]:
        """See `codistill.outside.Exchange`."""
        future: Future[Reference] = Future()
        chain = self._told.pop((offer.teacher, offer.version))
        self._told = {told: chain for told, chain in self._told.items() if told[0] != offer.teacher}
        follower = self._followers[offer.teacher]
        try:
            for frame in follower.remaining(chain):
                follower.apply(frame.version, b"".join(frame.chunks))
        except RefusedError as error:
            self._on_offer.pop(offer.teacher, None)
            self._site.break_chain(ChainBroken(offer.teacher, *offer.version))
            future.set_exception(error)
            return future
        future.set_result(follower.reference)
        if follower.is_long(chain, [frame.num_bytes for frame in chain]):
            sink = io.BytesIO()
            keyframe = follower.write_keyframe(sink)
            self._site.take(
                ReferenceReady("", offer.teacher, offer.incarnation, offer.step, *_kind(keyframe)),
                sink.getvalue(),
            )
        return future

    def report(self, event: Event) -> None:
        """See `codistill.outside.Exchange`. Real time spent on the exchange is not virtual time."""
        if isinstance(event, StepMeasured | TrainingEnded):
            event = dataclasses.replace(event, exchange_s=0.0)
        if isinstance(event, Evaluated):
            self._site.report_traffic()  # so that losses can also be compared over bytes
        self._site.report(event)

    def close(self) -> None:
        """Publish the waiting snapshot, and leave a keyframe behind if the chain needs one."""
        if self._waiting is not None:
            self._publish_waiting()
        if self._encoder.wants_final_keyframe:
            self._make_keyframe()

    # --- for the node --------------------------------------------------------------------------------------------------

    def obey(self, order: NodeOrder) -> None:
        """Take a message of the node."""
        match order:
            case FrameOffered(offer):
                self._on_offer[offer.teacher] = self._site.store.chain(offer.teacher)
            case VersionKnown(teacher, incarnation, step):
                self._announced[teacher] = Version(incarnation, step)
            case LinksMeasured(rate_bytes_per_s):
                self._budget.rate_bytes_per_s = rate_bytes_per_s
            case KeyframeWanted():
                self._make_keyframe()
            case StopRequested():
                self._stop_requested = True

    def _make_keyframe(self) -> None:
        """Publish the last checkpoint as a keyframe, unless it was one already or the next one will be."""
        if not self._encoder.num_deltas:
            return
        sink = io.BytesIO()
        frame = self._encoder.encode_keyframe_of_reference(sink)
        assert frame is not None, "there were deltas"
        self._hand_over(frame, sink)

    def _hand_over(self, frame: EncodedFrame, sink: io.BytesIO) -> None:
        self._site.take(FrameReady("", frame.step, frame.base_step, *_kind(frame)), sink.getvalue())


def _kind(frame: EncodedFrame) -> tuple[str, bytes, int]:
    return frame.codec, frame.schema_hash, frame.num_fp16_bytes


def _ruined(snapshot: Snapshot, generator: torch.Generator) -> Snapshot:
    """The same names, shapes and dtypes, with valid but meaningless numbers."""
    tensors = {
        name: torch.randn(tensor.shape, generator=generator).to(tensor.dtype)
        if tensor.is_floating_point() and name not in snapshot.buffers
        else tensor
        for name, tensor in snapshot.tensors.items()
    }
    return dataclasses.replace(snapshot, tensors=tensors)
