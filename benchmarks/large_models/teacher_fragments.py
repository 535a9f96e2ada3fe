"""`teacher_fragments`: what the exchange of a large model that codistils costs each rank of a site.

    python -m benchmarks teacher_fragments [MILLIONS]      # by default 96, which takes 5 GB

A site of one rank and two sites of four gloo ranks publish three checkpoints, and have one teacher. The four ranks hold
replicas, as under DDP, or FSDP2's shards. Their weights take a random walk in place of training. The teacher's frames are
the site's own, offered under another name. There is no node, so sending and storing them does not count. Each site runs
twice: in fragments, and in whole frames, as before 0.3.0.

Memory is the peak of anonymous memory, less that when the site has joined, and is read every 20 ms. So the teacher itself
does not count, which is on the student's device.
"""

from __future__ import annotations

import functools
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from pathlib import Path

import torch

from benchmarks.figure import print_figure
from benchmarks.large_models.forked_ranks import (
    NUM_RANKS,
    WIDTH,
    count_memory_from_now,
    make_layers,
    run_ranks,
)
from benchmarks.sites.as_if_large import in_fragments
from p2pcodistill.assembly.config import CodistillationConfig, FramesConfig
from p2pcodistill.core.checkpoint.manifest import Part
from p2pcodistill.core.checkpoint.offer import ChainFile, Offer
from p2pcodistill.core.distributed.shards import to_local
from p2pcodistill.core.group.exchange import RankExchange
from p2pcodistill.core.group.link_messages import FragmentArrived, FrameOffered, FrameReady, FrameTaken
from p2pcodistill.core.group.receiving import FrameReceiver
from p2pcodistill.core.group.sending import FrameSender
from p2pcodistill.core.teachers.part import ModelPart
from p2pcodistill.federated.codistiller import Codistiller

NUM_EXCHANGES = 3
_MOVE_RMS = 2e-4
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
        if Part.FRAGMENT not in (words := message.codec.split()):
            strides = [int(word.removeprefix("stride=")) for word in words if word.startswith("stride=")]
            step = message.step // max([1, *strides])
            self.obey(FrameOffered(Offer("echo", 1, step, str(self._frames), tuple(self.chain))))
            with self._offered:
                self._offered_step = step
                self._offered.notify_all()
        elif not any(word.startswith("copies=") for word in words):
            self.obey(FragmentArrived(Offer("echo", 1, message.step, str(self._frames), tuple(self.chain))))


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


def _launch(folder: Path, num_layers: int, is_sharded: bool, rank: int) -> None:
    model = make_layers(num_layers, is_sharded=is_sharded)
    noise = torch.randn(2 * WIDTH**2)
    exchange = EchoExchange(folder, rank, student=ModelPart.of(model))
    config = CodistillationConfig(burn_in_steps=0, exchange_interval_steps=1)
    codistiller = Codistiller(model, config, exchange=exchange, teachers=[{"echo": 1.0}])
    count_memory_from_now(folder)
    for _ in range(NUM_EXCHANGES):
        for weight in model.parameters():
            own, start = to_local(weight).detach().view(-1), int(torch.randint(WIDTH**2, ()))
            own.add_(noise[start : start + len(own)], alpha=_MOVE_RMS)
        codistiller.step()
        take_echo(codistiller, exchange)
    codistiller.close()


def measure(num_layers: int, num_ranks: int, *, is_sharded: bool) -> dict[str, float]:
    """The most memory at one rank and at all together, in bytes for each weight, and the bytes of the largest frame."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        fullest, together = run_ranks(
            folder, num_ranks, functools.partial(_launch, folder, num_layers, is_sharded)
        )
        frame_bytes = max(path.stat().st_size for path in folder.glob("*.frame"))
    num_weights = num_layers * WIDTH**2
    return {"fullest": fullest / num_weights, "together": together / num_weights, "frame_bytes": frame_bytes}


def main(arguments: Sequence[str]) -> None:
    """Print the figures."""
    (millions,) = [*map(int, arguments)] or [96]
    num_layers, on = millions * 10**6 // WIDTH**2, f"{millions} million weights, one teacher"
    for case, num_ranks in (("alone", 1), ("ddp", NUM_RANKS), ("fsdp", NUM_RANKS)):
        found = measure(num_layers, num_ranks, is_sharded=case == "fsdp")
        with in_fragments(sys.maxsize):
            whole = measure(num_layers, num_ranks, is_sharded=case == "fsdp")
        print_figure(
            "teacher_host_memory",
            round(found["fullest"], 1),
            "bytes for each weight",
            on=on,
            case=case,
            together=round(found["together"], 1),
            whole=round(whole["fullest"], 1),
            whole_together=round(whole["together"], 1),
        )
    print_figure(
        "teacher_frame",
        round(found["frame_bytes"] / 1e6, 1),
        "MB",
        on=on,
        whole=round(whole["frame_bytes"] / 1e6),
    )


if __name__ == "__main__":
    main(sys.argv[1:])
