"""`fragment_owners`: what the exchange of a large global model costs each rank of a site.

    python -m benchmarks fragment_owners [MILLIONS]              # by default 200, which takes 9 GB
    python -m benchmarks fragment_owners MILLIONS orthogonal     # one interval; ten minutes of one core for 96

A site of one rank and two sites of four gloo ranks exchange with one other member, usually under `nesterov`. The ranks hold
replicas, as under DDP, or FSDP2's shards. Their weights take a random walk in place of training, so there are no gradients.
The walk is the same at all three sites, because the codec's time depends on the numbers.
The other member's frames are the site's own, offered under another name. There is no node, so sending and storing them does
not count. Each site writes a training checkpoint on the way, finishes, and is then launched again from that checkpoint,
twice: going on with its chain of frames, and beginning a new chain with keyframes. The fuller launch counts.

Memory is the peak of anonymous memory, less that before the site joins, and is read every 20 ms. Pages of mapped files do
not count, since the kernel can drop them. Processor time is that of all threads, less the random walk and the
benchmark's own polling.

The *floor* is the time of a rank without any calls, frames to pass on or bookkeeping: its share of what one rank alone
computes, and the bare collectives and subtractions by which each tensor reaches its owner and its correction all ranks.
"""

from __future__ import annotations

import collections
import contextlib
import enum
import functools
import json
import multiprocessing
import pickle
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple
from unittest import mock

import torch
import torch.distributed as dist

from benchmarks.figure import print_figure
from benchmarks.large_models.echo_exchange import EchoExchange
from benchmarks.large_models.forked_ranks import (
    NUM_RANKS,
    WIDTH,
    count_memory_from_now,
    make_layers,
    run_ranks,
)
from p2pcodistill.assembly.config import CodistillationConfig
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.core.checkpoint.fragments import cut, fragment_sizes, owners_of
from p2pcodistill.core.distributed.shards import to_local
from p2pcodistill.federated.global_model.config import GlobalModelConfig

INTERVAL_STEPS = 8
_MOVE_RMS = 2e-4
_IDLE_S = 0.1
_NUM_BARE_ROUNDS = 5


class _Plan(NamedTuple):
    """Each rank's median of the `timed` intervals counts: other programs disturb the caches, and make gloo spin. The
    training checkpoint is written before the last step."""

    outer_optimizer: Literal["nesterov", "orthogonal"]
    timed: slice
    num_steps: int


_NESTEROV = _Plan("nesterov", slice(1, 4), 4 * INTERVAL_STEPS + 4)
_ORTHOGONAL = _Plan("orthogonal", slice(0, 1), INTERVAL_STEPS + 1)


def _network_seconds() -> float:
    """The processor time of gloo's network threads so far."""
    seconds = 0.0
    for thread in Path("/proc/self/task").iterdir():
        with contextlib.suppress(OSError):  # it has ended
            if (thread / "comm").read_text().startswith("gloo_tcp"):
                seconds += 1e-9 * int((thread / "schedstat").read_text().split()[0])
    return seconds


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


class _Start(enum.Enum):
    FRESH, OLD_CHAIN, NEW_CHAIN = enum.auto(), enum.auto(), enum.auto()


class _Idleness:
    """Shared by the ranks that are forked from now on. They meet without gloo, whose time is measured."""

    def __init__(self, num_ranks: int) -> None:
        context = multiprocessing.get_context("fork")
        self._barrier, self._are_busy = context.Barrier(num_ranks), context.RawArray("b", num_ranks)

    def wait(self, rank: int) -> float:
        """As if a GPU were at work: pause until the other threads of all ranks have nothing to do. Returns the processor
        time that this thread has spent on finding that out."""
        is_busy, own_start_s = True, time.thread_time()
        while is_busy:
            self._barrier.wait()
            start_s = time.process_time()
            time.sleep(_IDLE_S)
            self._are_busy[rank] = time.process_time() - start_s > _IDLE_S / 50
            self._barrier.wait()
            is_busy = any(self._are_busy)
        return time.thread_time() - own_start_s


def _launch(
    folder: Path,
    idleness: _Idleness,
    plan: _Plan,
    num_layers: int,
    is_sharded: bool,
    rank: int,
    *,
    start: _Start,
) -> None:
    resumes = start is not _Start.FRESH
    model = make_layers(num_layers, is_sharded=is_sharded)
    num_ranks = dist.get_world_size() if dist.is_initialized() else 1
    weights = [to_local(each).detach().view(-1) for each in model.parameters()]
    generator = torch.Generator().manual_seed(0)
    noise = torch.randn(2 * WIDTH**2, generator=generator)
    weights_path, chain = folder / f"weights-{rank if is_sharded else 0}", []
    if resumes:
        for each, saved in zip(weights, torch.load(weights_path, mmap=True), strict=True):
            each.copy_(saved)
        chain = pickle.loads((folder / "chain").read_bytes())  # noqa: S301
    count_memory_from_now(folder)
    exchange = EchoExchange(folder, rank, chain)
    if start is _Start.NEW_CHAIN:
        mock.patch.object(exchange, "continue_chain").start()
    codistiller = make_codistiller(
        model,
        CodistillationConfig(exchange_interval_steps=INTERVAL_STEPS),
        exchange=exchange,
        teachers=[{"other": 1.0}],
        site="site",
        global_model=GlobalModelConfig(outer_optimizer=plan.outer_optimizer),
        outputs="none",
        num_steps=plan.num_steps,
    )
    if resumes:
        codistiller.load_state_dict(torch.load(folder / "codistiller", mmap=True))
    codistiller.wait()
    idleness.wait(rank)
    intervals = [collections.defaultdict[str, float](float) for _ in range(plan.timed.stop + 1)]
    for step in () if resumes else range(1, plan.num_steps + 1):
        for each in weights:
            offset = int(torch.randint(WIDTH**2, (), generator=generator))
            offset += rank * len(each) if is_sharded else 0
            each.add_(noise[offset : offset + len(each)], alpha=_MOVE_RMS)
        network_s, sent_bytes = _network_seconds(), list[tuple[int, int]]()
        with _counting_sent(rank, num_ranks, sent_bytes):
            start_s = time.process_time()
            codistiller.step(num_tokens=1)
            start_s += idleness.wait(rank)
            seconds = time.process_time() - start_s
        measured = intervals[(step - 1) // INTERVAL_STEPS]
        measured["seconds"] += seconds
        measured["network_s"] += _network_seconds() - network_s
        measured["corrected_bytes"] += sum(own for own, _ in sent_bytes)
        measured["sent_bytes"] += sum(sent for _, sent in sent_bytes)
        if step == plan.num_steps - 1 and (is_sharded or not rank):
            torch.save(weights, weights_path)
        if step == plan.num_steps - 1 and not rank:
            torch.save(codistiller.state_dict(), folder / "codistiller")
            (folder / "chain").write_bytes(pickle.dumps(exchange.chain))
    if not resumes:
        codistiller.finish()
        if not rank and (codistiller.global_model is None or codistiller.global_model.confirmed != ["other"]):
            raise RuntimeError(f"not all contributions have counted: {codistiller.global_model}")
        timed = sorted(intervals[plan.timed], key=lambda each: each["seconds"])
        (folder / f"measured-{rank}").write_text(json.dumps(timed[len(timed) // 2]))
    codistiller.close()


def _owners_of_layers(num_layers: int, num_ranks: int) -> list[int]:
    sizes = {f"{index}.weight": WIDTH**2 for index in range(num_layers)}
    owners = owners_of(fragment_sizes(sizes), num_ranks)
    return [owner for owner, names in zip(owners, cut(sizes), strict=True) for _ in names]


def _launch_bare(folder: Path, owners: Sequence[int], num_ranks: int, is_sharded: bool, rank: int) -> None:
    """Time nothing but the collectives and subtractions of an interval, in the fastest of some rounds."""
    size, times_s = WIDTH**2 // (num_ranks if is_sharded else 1), []
    weights, received, nothing = [torch.ones(size) for _ in owners], torch.ones(size), torch.empty(0)
    vectors = [torch.ones(WIDTH**2) if owner == rank else nothing for owner in owners]
    for _ in range(_NUM_BARE_ROUNDS):
        start_s = time.process_time()
        for owner, weight, vector in zip(owners, weights, vectors, strict=True):
            correction = vector if owner == rank and not is_sharded else received
            if is_sharded:
                of_all = [size if owner == rank else 0] * num_ranks
                of_owner = [size if each == owner else 0 for each in range(num_ranks)]
                dist.all_to_all_single(vector, weight, of_all, of_owner)
                dist.all_to_all_single(correction, vector, of_owner, of_all)
            elif num_ranks > 1:
                dist.broadcast(correction, owner)
            weight.sub_(correction)
        times_s.append(time.process_time() - start_s)
    (folder / f"bare-{rank}").write_text(str(min(times_s)))
    if num_ranks > 1:
        dist.barrier()


def bare_seconds(num_layers: int, num_ranks: int, *, is_sharded: bool) -> list[float]:
    """By rank: see `_launch_bare`."""
    with tempfile.TemporaryDirectory() as name:
        folder, owners = Path(name), _owners_of_layers(num_layers, num_ranks)
        run_ranks(folder, num_ranks, functools.partial(_launch_bare, folder, owners, num_ranks, is_sharded))
        return [float((folder / f"bare-{rank}").read_text()) for rank in range(num_ranks)]


def measure(
    num_layers: int, num_ranks: int, *, is_sharded: bool, resumes: bool = True, plan: _Plan = _NESTEROV
) -> dict[str, float]:
    """Memory is in bytes for each weight."""
    num_weights = num_layers * WIDTH**2
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        launch = functools.partial(_launch, folder, _Idleness(num_ranks), plan, num_layers, is_sharded)
        fullest, together = run_ranks(folder, num_ranks, functools.partial(launch, start=_Start.FRESH))
        ranks = [json.loads(path.read_text()) for path in folder.glob("measured-*")]
        starts = (_Start.OLD_CHAIN, _Start.NEW_CHAIN) if resumes else ()
        peaks = [run_ranks(folder, num_ranks, functools.partial(launch, start=start))[0] for start in starts]
        frame_bytes = max(path.stat().st_size for path in folder.glob("*.frame"))
    return {
        "fullest": fullest / num_weights,
        "together": together / num_weights,
        "resuming": max(peaks, default=0) / num_weights,
        "seconds": max(rank["seconds"] for rank in ranks),
        "own_seconds": max(rank["seconds"] - rank["network_s"] for rank in ranks),
        "sent": sum(rank["sent_bytes"] for rank in ranks)
        / max(1, sum(rank["corrected_bytes"] for rank in ranks)),
        "frame_bytes": frame_bytes,
    }


def _print_orthogonal(num_layers: int, on: str) -> None:
    alone_s = measure(num_layers, 1, is_sharded=False, resumes=False, plan=_ORTHOGONAL)["seconds"]
    for case in ("ddp", "fsdp"):
        found = measure(num_layers, NUM_RANKS, is_sharded=case == "fsdp", resumes=False, plan=_ORTHOGONAL)
        print_figure(
            "owner_time_orthogonal",
            round(found["seconds"] / alone_s, 2),
            "of the time of one rank alone",
            on=on,
            case=case,
            alone_s=round(alone_s),
            memory=round(found["fullest"], 1),
        )


def _print_nesterov(num_layers: int, on: str) -> None:
    alone = measure(num_layers, 1, is_sharded=False, resumes=False)
    print_figure("owner_memory", round(alone["fullest"], 1), "bytes for each weight", on=on, case="alone")
    shares = [_owners_of_layers(num_layers, NUM_RANKS).count(rank) / num_layers for rank in range(NUM_RANKS)]
    print_figure("owner_share", round(max(shares), 2), "of the weights", on=on)
    divisible_s = alone["seconds"] - bare_seconds(num_layers, 1, is_sharded=False)[0]
    for case in ("ddp", "fsdp"):
        found = measure(num_layers, NUM_RANKS, is_sharded=case == "fsdp")
        bare_s = bare_seconds(num_layers, NUM_RANKS, is_sharded=case == "fsdp")
        floor_s = max(share * divisible_s + seconds for share, seconds in zip(shares, bare_s, strict=True))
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
            floor=round(floor_s / alone["seconds"], 2),
            without_network=round(found["own_seconds"] / alone["seconds"], 2),
            alone_s=round(alone["seconds"], 2),
        )
        print_figure(
            "owner_correction", round(found["sent"], 2), "of the weights in float32", on=on, case=case
        )
    print_figure("owner_frame", round(found["frame_bytes"] / 1e6, 1), "MB", on=on)


def main(arguments: Sequence[str]) -> None:
    """Print the figures."""
    millions, *options = arguments or ["200"]
    if not millions.isdigit() or options not in ([], ["orthogonal"]):
        sys.exit("give the millions of weights, and after them `orthogonal` or nothing")
    print_figures = _print_orthogonal if options else _print_nesterov
    print_figures(int(millions) * 10**6 // WIDTH**2, f"{millions} million weights, two members")


if __name__ == "__main__":
    main(sys.argv[1:])
