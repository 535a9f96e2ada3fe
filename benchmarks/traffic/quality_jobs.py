"""The jobs of `codec_quality`, spread over the cores: training runs, and chains of frames from their checkpoints."""

from __future__ import annotations

import os
import statistics
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from dataclasses import dataclass, field
from multiprocessing import active_children, get_context
from pathlib import Path
from typing import Any, TypeVar

import torch
from pydantic import TypeAdapter

from benchmarks.traffic.chains import (
    checkpoint_path,
    ideal_delta_bytes,
    list_checkpoints,
    load_checkpoint,
    num_exact_bytes,
    plane_entropy_bytes,
    save_checkpoint,
    send,
)
from benchmarks.traffic.training import Run, SiteResult, evaluate_tensors, make_task, train
from p2pcodistill.assembly.config import FramesConfig
from p2pcodistill.core.checkpoint.snapshot import Snapshot

EVALUATION_STRIDE = 2  # teachers' losses are measured on every second checkpoint of a chain

Key = TypeVar("Key")
_RESULTS = TypeAdapter(dict[str, SiteResult])


def folder_of(run: Run, folder: Path) -> Path:
    """Where in `folder` the results and checkpoints of a run are."""
    return folder / "-".join(str(run).replace(",", "").split())


@dataclass(frozen=True)
class TrainJob:
    """Train a run, unless `folder` has its results. They are kept there, and with `keeps_checkpoints`, those too."""

    run: Run
    folder: Path
    keeps_checkpoints: bool = False

    def __call__(self) -> dict[str, SiteResult]:
        own = folder_of(self.run, self.folder)
        if not (file := own / "results.json").exists():
            own.mkdir(parents=True, exist_ok=True)
            partial = file.with_suffix(".partial")
            partial.write_bytes(_RESULTS.dump_json(train(self.run, self.folder, self._keep)))
            partial.replace(file)
        return _RESULTS.validate_json(file.read_bytes())

    def _keep(self, site: str, snapshot: Snapshot) -> None:
        if self.keeps_checkpoints:
            save_checkpoint(checkpoint_path(folder_of(self.run, self.folder), site, snapshot.step), snapshot)


@dataclass
class ChainResult:
    """Measurements of a chain. Lists have one entry per frame, the keyframe first."""

    steps: list[int] = field(default_factory=list)
    sizes: list[int] = field(default_factory=list)
    ideal_sizes: list[float] = field(default_factory=list)
    exact_sizes: list[int] = field(default_factory=list)
    codecs: list[str] = field(default_factory=list)
    excess_losses: dict[int, float] = field(default_factory=dict)
    """For each step, the held-out loss of the reference / that of the exact weights, minus 1."""
    num_fp16_bytes: int = 0
    keyframe_efficiency: float = 0.0
    keyframe_efficiency_by_tensor: float = 0.0

    def delta_ratio(self, up_to_step: int = sys.maxsize) -> float:
        """Raw fp16 bytes / bytes sent, for the delta frames."""
        sizes = [
            size for step, size in zip(self.steps[1:], self.sizes[1:], strict=True) if step <= up_to_step
        ]
        return self.num_fp16_bytes * len(sizes) / sum(sizes)

    def mean_excess_loss(self, up_to_step: int = sys.maxsize) -> float:
        """The mean over the steps after the keyframe."""
        return statistics.mean(loss for step, loss in self.excess_losses.items() if step <= up_to_step)

    @property
    def entropy_efficiency(self) -> float:
        """Order-0 entropy of the codes plus scales / bytes sent for them, framing included, over all delta frames."""
        return sum(self.ideal_sizes[1:]) / (sum(self.sizes[1:]) - sum(self.exact_sizes[1:]))

    @property
    def entropy_efficiency_of_all_bytes(self) -> float:
        """The same / all bytes of the delta frames, including tensors that travel exactly."""
        return sum(self.ideal_sizes[1:]) / sum(self.sizes[1:])


@dataclass(frozen=True)
class ChainJob:
    """Encode the checkpoints of one site of a run as a chain of frames, at the run's own interval."""

    run: Run
    site: str
    config: FramesConfig
    folder: Path

    def __call__(self) -> ChainResult:
        torch.set_num_threads(1)
        task = make_task(self.run, self.site, self.folder)
        model = task.make_model()
        result = ChainResult()
        paths = list_checkpoints(folder_of(self.run, self.folder), self.site)
        for index, sent in enumerate(send(map(load_checkpoint, paths), self.config)):
            result.steps.append(sent.step)
            result.sizes.append(len(sent.data))
            result.exact_sizes.append(num_exact_bytes(sent.data))
            result.codecs.append(sent.codec)
            result.num_fp16_bytes = sent.num_fp16_bytes
            result.ideal_sizes.append(0.0 if sent.is_keyframe else ideal_delta_bytes(sent.data))
            if index > 0 and (index % EVALUATION_STRIDE == 0 or index == len(paths) - 1):
                exact = evaluate_tensors(task, model, load_checkpoint(paths[index]).tensors)
                loss = evaluate_tensors(task, model, sent.reference.tensors)
                result.excess_losses[sent.step] = loss / exact - 1
        result.keyframe_efficiency, result.keyframe_efficiency_by_tensor = keyframe_efficiency(
            load_checkpoint(paths[-1])
        )
        return result


def keyframe_efficiency(checkpoint: Snapshot) -> tuple[float, float]:
    """Order-0 entropy of a keyframe's byte planes / its size, with planes of the whole model, and with planes by tensor.

    All bytes of the frame count, so the planes include what travels exactly (fp32 biases, running statistics).
    """
    sent = next(send([checkpoint], FramesConfig(keyframe="fp16")))
    tensors = sent.reference.tensors.values()
    by_tensor = sum(plane_entropy_bytes([tensor]) for tensor in tensors)
    return plane_entropy_bytes(tensors) / len(sent.data), by_tensor / len(sent.data)


def run_jobs(jobs: Sequence[tuple[Key, Callable[[], Any]]], what: str) -> dict[Key, Any]:
    """Run all jobs, with one process per core, and return their results by key. Reports progress on stderr."""
    started_s = time.monotonic()
    results: dict[Key, Any] = {}
    num_processes = min(len(jobs), os.cpu_count() or 1)
    others = set(active_children())
    with ProcessPoolExecutor(num_processes, mp_context=get_context("spawn")) as pool:
        keys = {pool.submit(job): key for key, job in jobs}
        try:
            for future in as_completed(keys):
                results[keys[future]] = future.result()
                label = keys[future]
                label = ", ".join(map(str, label)) if isinstance(label, tuple) else str(label)
                done = f"{what} {len(results)}/{len(jobs)} ({label})"
                print(f"{done}, {time.monotonic() - started_s:.0f} s", file=sys.stderr, flush=True)
        except BaseException:
            for process in (
                set(active_children()) - others
            ):  # or else the pool would first run all jobs that wait
                process.terminate()
            raise
    return results
