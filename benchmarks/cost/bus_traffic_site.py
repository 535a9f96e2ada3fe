"""The training script of `bus_traffic`. Its arguments are the number of weights, and the benchmark's process."""

from __future__ import annotations

import signal
import sys
import time
from collections import Counter
from pathlib import Path
from typing import Any

import psutil
import torch
import torch._dynamo  # it lists PyTorch's functions when it is imported, and must find the real ones
from gpu import hardware, pretended
from torch.nn.functional import cross_entropy

import p2pcodistill
from benchmarks.cost.bus_counter import BusCounter
from benchmarks.cost.bus_traffic import COUNTED_STEPS, INTERVAL_STEPS, NUM_COUNTED
from benchmarks.large_models.ballast import MOVE_RMS, NUM_INPUTS, BallastModel, RandomWalk, labels_of
from benchmarks.sites.typed_nodes import await_note, write_note

_FOR_EACH_WEIGHT = ("host", "numpy", "other_ns", "down", "up", "blocking", "in_line")
_PAUSE_S, _IDLE_SHARE = 0.15, 0.15
_GPU = "cuda:0"


def _await_idle(benchmark: psutil.Process) -> None:
    """Until the nodes and ranks of both sites have taken next to no processor time during a pause."""
    processes = benchmark.children(recursive=True)
    before_s = -1.0
    while (now_s := sum(sum(each.cpu_times()[:2]) for each in processes)) > before_s + _IDLE_SHARE * _PAUSE_S:
        before_s = now_s
        time.sleep(_PAUSE_S)


def _meet(step: int) -> None:
    """Both sites begin an exchange together, so that each interval has all of one."""
    number = p2pcodistill.site().number
    write_note(Path(f"{step}-{number}"), True)
    await_note(Path(f"{step}-{1 - number}"))


def _train(
    machine: hardware.Machine, counter: BusCounter, size: int, benchmark: psutil.Process
) -> dict[str, Any]:
    torch.manual_seed(0)
    model, held_out = BallastModel(size).to(_GPU), torch.randn(256, NUM_INPUTS).to(_GPU)
    walk, generator = RandomWalk(model), torch.Generator().manual_seed(p2pcodistill.site().number)
    optimizer, own_bytes = torch.optim.SGD(model.head.parameters(), lr=0.05), machine.num_bytes[_GPU]
    codistiller = p2pcodistill.join(
        model,
        outputs="classes",
        validate=lambda model: cross_entropy(model(held_out), labels_of(held_out)),
        num_steps=20_000,
        weight=1000,
    )
    before, num_step_launches = Counter[str](), 0
    for step in range(1, COUNTED_STEPS.stop):
        is_before_exchange = (step - COUNTED_STEPS.start) % INTERVAL_STEPS == 0
        if is_before_exchange:
            _meet(step)
        if step == COUNTED_STEPS.start:
            machine.reset_peaks()
            machine.waits.clear()
            counter.host_writes.clear()
            before, num_step_launches = counter.totals(), 0
        with counter.left_out():
            inputs = torch.randn(16, NUM_INPUTS, device=_GPU)
            logits, labels = model(inputs, reads_ballast=step <= 2), labels_of(inputs)
            (cross_entropy(logits, labels) + codistiller.loss(logits, inputs, labels)).backward()
            optimizer.step()
            model.zero_grad()
            if step <= 2 or is_before_exchange:
                walk.move(MOVE_RMS, generator)
        num_step_launches -= machine.num_launches["MainThread"]
        codistiller.step()
        num_step_launches += machine.num_launches["MainThread"]
        with counter.left_out():
            _await_idle(benchmark)
    counts, num_weights = counter.totals() - before, sum(weight.numel() for weight in model.parameters())
    counts["step_launches"] = num_step_launches
    return {
        **{name: round(counts[name] / NUM_COUNTED / num_weights, 2) for name in _FOR_EACH_WEIGHT},
        **{
            name: round(counts[name] / NUM_COUNTED, 1)
            for name in ("waits", "validation_waits", "thread_waits", "launches", "step_launches")
        },
        "gpu": round((machine.peak_bytes[_GPU] - own_bytes) / num_weights, 1),
        "pinned": round(machine.peak_bytes[hardware.PINNED] / num_weights, 1),
        "host_at": {
            line: round(count / NUM_COUNTED / num_weights, 2)
            for line, count in counter.host_writes.most_common(5)
        },
        "waits_at": dict(Counter(wait.rpartition("at ")[2] for wait in machine.waits).most_common(5)),
    }


def main(size: int, benchmark_pid: int) -> None:
    """Count, and stay until the benchmark ends this process."""
    with pretended.pretended_cuda(1) as machine, (counter := BusCounter(machine)).counting():
        counts = _train(machine, counter, size, psutil.Process(benchmark_pid))
        if machine.faults:
            raise hardware.DeviceFault(machine.faults[0])
        write_note(p2pcodistill.site().folder / "counts", counts)
        signal.pause()


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
