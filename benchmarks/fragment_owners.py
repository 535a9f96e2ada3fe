"""`fragment_owners`: what the exchange of a large global model costs each rank of a site.

    python -m benchmarks fragment_owners [MILLIONS]      # by default 200, which takes 9 GB

A site of one rank and two sites of four gloo ranks exchange with one other member, under `nesterov`. The four ranks hold
replicas, as under DDP, or FSDP2's shards. Their weights take a random walk in place of training, so there are no gradients.
The other member's frames are the site's own, offered under another name. There is no node, so sending and storing them does
not count. Each site writes a training checkpoint on the way, finishes, and is then launched again from that checkpoint.

Memory is the peak of anonymous memory, less that before the site joins, and is read every 20 ms. Pages of mapped files do
not count, since the kernel can drop them. Processor time is that of all threads, less the random walk and the
benchmark's own polling.
"""

from __future__ import annotations

import contextlib
import json
import multiprocessing
import os
import pickle
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

from benchmarks.echo_exchange import EchoExchange, anonymous_bytes
from benchmarks.figure import print_figure
from p2pcodistill.assembly.config import CodistillationConfig
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.core.checkpoint.shards import own_part
from p2pcodistill.federated.global_model.config import GlobalModelConfig

WIDTH, NUM_RANKS = 2000, 4
INTERVAL_STEPS = 8
SAVED_STEP, NUM_STEPS = 2 * INTERVAL_STEPS + 3, 2 * INTERVAL_STEPS + 4
"""The second interval is timed."""
_MOVE_RMS = 2e-4
_IDLE_S, _SAMPLE_S = 0.1, 0.02


def _network_seconds() -> float:
    """The processor time of gloo's network threads so far."""
    seconds = 0.0
    for thread in Path("/proc/self/task").iterdir():
        with contextlib.suppress(OSError):  # it has ended
            if (thread / "comm").read_text().startswith("gloo_tcp"):
                seconds += 1e-9 * int((thread / "schedstat").read_text().split()[0])
    return seconds


def _make_model(num_layers: int, *, is_sharded: bool) -> nn.Module:
    torch.manual_seed(0)
    layers = (nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(num_layers))
    return nn.Sequential(*(fully_shard(layer) if is_sharded else layer for layer in layers))


@contextlib.contextmanager
def _counting_sent(rank: int, num_ranks: int, sent_bytes: list[tuple[int, int]]) -> Iterator[None]:
    """For each part of a correction that this rank owns, note its bytes, and those that go to the other ranks."""
    broadcast, all_to_all = dist.broadcast, dist.all_to_all_single

    def counted_broadcast(tensor: torch.Tensor, src: int | None = None, **options: Any) -> Any:
        if src == rank:
            sent_bytes.append((tensor.nbytes, (num_ranks - 1) * tensor.nbytes))
        return broadcast(tensor, src, **options)

    def counted_all_to_all(received: torch.Tensor, sent: torch.Tensor, *sizes: list[int]) -> Any:
        if sum(map(bool, sizes[1])) > 1:  # otherwise, weights go to their owner
            sent_bytes.append((sent.nbytes, sent.nbytes - received.nbytes))
        return all_to_all(received, sent, *sizes)

    with mock.patch.multiple(dist, broadcast=counted_broadcast, all_to_all_single=counted_all_to_all):
        yield


def _wait_until_idle(num_ranks: int) -> float:
    """As if a GPU were at work: pause until the other threads of all ranks have nothing to do. Returns the processor time
    that this thread has spent on finding that out."""
    is_busy, own_start_s = torch.ones(1), time.thread_time()
    while is_busy:
        start_s = time.process_time()
        time.sleep(_IDLE_S)
        is_busy.fill_(time.process_time() - start_s > _IDLE_S / 50)
        if num_ranks > 1:
            dist.all_reduce(is_busy, dist.ReduceOp.MAX)
    return time.thread_time() - own_start_s


def _launch(
    folder: Path, rank: int, num_ranks: int, num_layers: int, is_sharded: bool, resumes: bool
) -> None:
    torch.set_num_threads(1)
    # Gloo's network thread spins while another thread holds a connection, so it must not preempt that thread.
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    if num_ranks > 1:
        dist.init_process_group("gloo", f"file://{folder}/ranks-{resumes}", rank=rank, world_size=num_ranks)
    model = _make_model(num_layers, is_sharded=is_sharded)
    weights = [own_part(each).detach().view(-1) for each in model.parameters()]
    generator = torch.Generator().manual_seed(rank if is_sharded else 0)
    noise = torch.randn(2 * WIDTH**2, generator=generator)
    weights_path, chain = folder / f"weights-{rank if is_sharded else 0}", []
    if resumes:
        for each, saved in zip(weights, torch.load(weights_path, mmap=True), strict=True):
            each.copy_(saved)
        chain = pickle.loads((folder / "chain").read_bytes())  # noqa: S301
    (folder / f"joins-{os.getpid()}").write_text(str(anonymous_bytes(os.getpid())))
    exchange = EchoExchange(folder, rank, chain)
    codistiller = make_codistiller(
        model,
        CodistillationConfig(exchange_interval_steps=INTERVAL_STEPS),
        exchange=exchange,
        teachers=[{"other": 1.0}],
        site="site",
        global_model=GlobalModelConfig(outer_optimizer="nesterov"),
        outputs="none",
        num_steps=NUM_STEPS,
    )
    if resumes:
        codistiller.load_state_dict(torch.load(folder / "codistiller", mmap=True))
    codistiller.wait()
    _wait_until_idle(num_ranks)
    measured: dict[str, float] = {"seconds": 0.0, "network_s": 0.0, "corrected_bytes": 0, "sent_bytes": 0}
    for step in () if resumes else range(1, NUM_STEPS + 1):
        for each in weights:
            start = int(torch.randint(WIDTH**2, (), generator=generator))
            each.add_(noise[start : start + len(each)], alpha=_MOVE_RMS)
        start_s, network_s, sent_bytes = time.process_time(), _network_seconds(), list[tuple[int, int]]()
        with _counting_sent(rank, num_ranks, sent_bytes):
            codistiller.step(num_tokens=1)
            start_s += _wait_until_idle(num_ranks)
        if INTERVAL_STEPS < step <= 2 * INTERVAL_STEPS:
            measured["seconds"] += time.process_time() - start_s
            measured["network_s"] += _network_seconds() - network_s
            measured["corrected_bytes"] += sum(own for own, _ in sent_bytes)
            measured["sent_bytes"] += sum(sent for _, sent in sent_bytes)
        if step == SAVED_STEP and (is_sharded or not rank):
            torch.save(weights, weights_path)
        if step == SAVED_STEP and not rank:
            torch.save(codistiller.state_dict(), folder / "codistiller")
            (folder / "chain").write_bytes(pickle.dumps(exchange.chain))
    if not resumes:
        codistiller.finish()
        if not rank and (codistiller.global_model is None or codistiller.global_model.confirmed != ["other"]):
            raise RuntimeError(f"not all contributions have counted: {codistiller.global_model}")
        (folder / f"measured-{rank}").write_text(json.dumps(measured))
    codistiller.close()
    os._exit(0)


def _peaks_bytes(folder: Path, num_ranks: int, *arguments: object) -> tuple[int, int]:
    """Run one launch. Returns the most memory that the exchange has taken at one rank, and at all ranks together."""
    context = multiprocessing.get_context("fork")
    ranks = [
        context.Process(target=_launch, args=(folder, rank, num_ranks, *arguments))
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
                    before[pid] = int((folder / f"joins-{pid}").read_text())
            used = [max(0, anonymous_bytes(pid) - num_bytes) for pid, num_bytes in before.items()]
            fullest, together = max([fullest, *used]), max(together, sum(used))
    finally:
        for rank in ranks:
            rank.kill()
            rank.join()
    if any(rank.exitcode for rank in ranks):
        raise RuntimeError("a rank has failed")
    return fullest, together


def measure(num_layers: int, num_ranks: int, *, is_sharded: bool, resumes: bool = True) -> dict[str, float]:
    """Memory is in bytes for each weight."""
    num_weights = num_layers * WIDTH**2
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        fullest, together = _peaks_bytes(folder, num_ranks, num_layers, is_sharded, False)
        ranks = [json.loads(path.read_text()) for path in folder.glob("measured-*")]
        resuming = _peaks_bytes(folder, num_ranks, num_layers, is_sharded, True)[0] if resumes else 0
        frame_bytes = max(path.stat().st_size for path in folder.glob("*.frame"))
    return {
        "fullest": fullest / num_weights,
        "together": together / num_weights,
        "resuming": resuming / num_weights,
        "seconds": max(rank["seconds"] for rank in ranks),
        "own_seconds": max(rank["seconds"] - rank["network_s"] for rank in ranks),
        "sent": sum(rank["sent_bytes"] for rank in ranks)
        / max(1, sum(rank["corrected_bytes"] for rank in ranks)),
        "frame_bytes": frame_bytes,
    }


def main(arguments: Sequence[str]) -> None:
    """Print the figures."""
    (millions,) = [*map(int, arguments)] or [200]
    num_layers, on = millions * 10**6 // WIDTH**2, f"{millions} million weights, two members"
    alone = measure(num_layers, 1, is_sharded=False, resumes=False)
    print_figure("owner_memory", round(alone["fullest"], 1), "bytes for each weight", on=on, case="alone")
    for case in ("ddp", "fsdp"):
        found = measure(num_layers, NUM_RANKS, is_sharded=case == "fsdp")
        print_figure(
            "owner_memory",
            round(found["fullest"], 1),
            "bytes for each weight",
            on=on,
            case=case,
            together=round(found["together"], 1),
            resuming=round(found["resuming"] / found["fullest"], 2),
        )
        print_figure(
            "owner_time",
            round(found["seconds"] / alone["seconds"], 2),
            "of the time of one rank alone",
            on=on,
            case=case,
            without_network=round(found["own_seconds"] / alone["seconds"], 2),
            alone_s=round(alone["seconds"], 2),
        )
        print_figure(
            "owner_correction", round(found["sent"], 2), "of the weights in float32", on=on, case=case
        )
    print_figure(
        "owner_frame", round(found["frame_bytes"] / 1e6, 1), "MB", on=on
    )  # the launch again has keyframes


if __name__ == "__main__":
    main(sys.argv[1:])
