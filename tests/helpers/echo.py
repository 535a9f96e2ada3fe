"""A site without a node, whose own frames come back as those of a teacher."""

from __future__ import annotations

import threading
import time
from pathlib import Path

from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.checkpoint.manifest import FramePart
from p2pcodistill.core.checkpoint.offer import ChainFile, CheckpointOffer
from p2pcodistill.core.config.codistillation import FramesConfig
from p2pcodistill.core.distributed.devices import gpu_of
from p2pcodistill.core.group.exchange import RankExchange
from p2pcodistill.core.group.link_messages import FragmentArrived, FrameOffered, FrameReady, FrameTaken
from p2pcodistill.core.group.receiving import FrameReceiver
from p2pcodistill.core.group.sending import FrameSender
from p2pcodistill.core.models.part import ModelPart

_POLL_S, _PATIENCE_S = 0.02, 600.0


class EchoExchange(RankExchange):
    """Keeps the site's frames in `folder`, and offers them as those of the teacher "echo". `student` is what a real
    exchange is told of."""

    def __init__(
        self,
        folder: Path,
        rank: int = 0,
        *,
        frames: FramesConfig | None = None,
        student: ModelPart | None = None,
    ) -> None:
        self.folder = self._frames = folder
        self.chain: list[ChainFile] = []
        self._offered_step, self._offered = -1, threading.Condition()
        self.sender = None if rank else FrameSender(folder, frames or FramesConfig(), self._store)
        receiver = FrameReceiver(
            folder,
            1 << 36,
            None if rank else self._store,
            None if student is None else student.schema(),
            cuts={} if student is None else student.cuts(),
            gpu=None if student is None else gpu_of(student.module),
        )
        receiver.shortens_chains = False
        super().__init__(self.sender, receiver, time.monotonic)

    def wait_for(self, step: int) -> None:
        """On rank 0: wait until the checkpoint of this `step` is on offer."""
        with self._offered:
            if not self._offered.wait_for(lambda: self._offered_step >= step, _PATIENCE_S):
                raise TimeoutError(f"step {step} was not published")

    def _store(self, message: object) -> None:
        if not isinstance(message, FrameReady):
            return
        if message.base_step is None:
            self.chain.clear()
        self.chain.append(ChainFile(1, message.step, Path(message.path).name))
        self.obey(FrameTaken(message.step, message.base_step, accepted=True))
        if FramePart.FRAGMENT not in (words := message.codec.split()):
            strides = [int(word.removeprefix("stride=")) for word in words if word.startswith("stride=")]
            step = message.step // max([1, *strides])
            self.obey(FrameOffered(CheckpointOffer("echo", 1, step, str(self._frames), tuple(self.chain))))
            with self._offered:
                self._offered_step = step
                self._offered.notify_all()
        elif not any(word.startswith("copies=") for word in words):
            self.obey(
                FragmentArrived(
                    CheckpointOffer("echo", 1, message.step, str(self._frames), tuple(self.chain))
                )
            )


def take_echo(codistiller: Codistiller, exchange: EchoExchange) -> None:
    """On all ranks: wait for the last checkpoint, and load it as the teacher."""
    if exchange.sender is not None:
        exchange.wait_for(codistiller.num_steps)
    link = codistiller.context.link
    assert link is not None
    while codistiller.teacher_versions.get("echo") != (1, codistiller.num_steps):
        link.sync(codistiller.num_steps)
        if link.refused:
            raise RuntimeError("the teacher was refused")
        time.sleep(_POLL_S)
