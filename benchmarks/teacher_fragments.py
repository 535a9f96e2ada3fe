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

import contextlib
import multiprocessing
import os
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from pathlib import Path

import psutil
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

from benchmarks.as_if_large import in_fragments
from benchmarks.figure import print_figure
from p2pcodistill.assembly.codistiller import Codistiller
from p2pcodistill.assembly.config import CodistillationConfig, FramesConfig
from p2pcodistill.core.checkpoint.manifest import Part
from p2pcodistill.core.checkpoint.offer import ChainFile, Offer
from p2pcodistill.core.checkpoint.shards import own_part
from p2pcodistill.core.group.exchange import RankExchange
from p2pcodistill.core.group.link_messages import FrameOffered, FrameReady, FrameTaken
from p2pcodistill.core.group.receiving import FrameReceiver
from p2pcodistill.core.group.sending import FrameSender
from p2pcodistill.core.teachers.part import ModelPart

WIDTH, NUM_RANKS, NUM_EXCHANGES = 2000, 4, 3
_MOVE_RMS = 2e-4
_SAMPLE_S, _PATIENCE_S = 0.02, 600.0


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
            shortens_chains=False,
        )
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
        time.sleep(_SAMPLE_S)


def _anonymous_bytes(pid: int) -> int:
    with contextlib.suppress(psutil.Error):
        memory = psutil.Process(pid).memory_info()
        return int(memory.rss - memory.shared)
    return 0


def _launch(folder: Path, rank: int, num_ranks: int, num_layers: int, is_sharded: bool) -> None:
    torch.set_num_threads(1)
    # Gloo's network thread spins while another thread holds a connection, so it must not preempt that thread.
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    if num_ranks > 1:
        dist.init_process_group("gloo", f"file://{folder}/ranks", rank=rank, world_size=num_ranks)
    torch.manual_seed(0)
    model = nn.Sequential()
    for _ in range(num_layers):
        layer = nn.Linear(WIDTH, WIDTH, bias=False)
        model.append(fully_shard(layer) if is_sharded else layer)
    noise = torch.randn(2 * WIDTH**2)
    exchange = EchoExchange(folder, rank, student=ModelPart.of(model))
    config = CodistillationConfig(burn_in_steps=0, exchange_interval_steps=1)
    codistiller = Codistiller(model, config, exchange=exchange, teachers=[{"echo": 1.0}])
    (folder / f"joined-{os.getpid()}").write_text(str(_anonymous_bytes(os.getpid())))
    for _ in range(NUM_EXCHANGES):
        for weight in model.parameters():
            own, start = own_part(weight).detach().view(-1), int(torch.randint(WIDTH**2, ()))
            own.add_(noise[start : start + len(own)], alpha=_MOVE_RMS)
        codistiller.step()
        take_echo(codistiller, exchange)
    codistiller.close()
    os._exit(0)


def measure(num_layers: int, num_ranks: int, *, is_sharded: bool) -> dict[str, float]:
    """The most memory at one rank and at all together, in bytes for each weight, and the bytes of the largest frame."""
    with tempfile.TemporaryDirectory() as name:
        folder, context = Path(name), multiprocessing.get_context("fork")
        ranks = [
            context.Process(target=_launch, args=(folder, rank, num_ranks, num_layers, is_sharded))
            for rank in range(num_ranks)
        ]
        for rank in ranks:
            rank.start()
        before: dict[int, int] = {}
        fullest = together = 0
        try:
            while any(rank.is_alive() for rank in ranks) and not any(rank.exitcode for rank in ranks):
                time.sleep(_SAMPLE_S)
                for pid in {rank.pid or 0 for rank in ranks} - before.keys():
                    with contextlib.suppress(OSError, ValueError):
                        before[pid] = int((folder / f"joined-{pid}").read_text())
                used = [max(0, _anonymous_bytes(pid) - num_bytes) for pid, num_bytes in before.items()]
                fullest, together = max([fullest, *used]), max(together, sum(used))
        finally:
            for rank in ranks:
                rank.kill()
                rank.join()
        if any(rank.exitcode for rank in ranks):
            raise RuntimeError("a rank has failed")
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
