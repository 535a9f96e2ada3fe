"""The check of what only shows hours into a large global model: the size of its keyframes, and the memory of a requeue.

A site with a model in fragments makes a few steps, writes a training checkpoint between two exchanges, and is launched again
from it, with a store that has lost all but its first frames. It then sends keyframes of the contribution in the checkpoint,
which no delta frame has rounded. These are the largest frames of any run.
"""

from __future__ import annotations

import contextlib
import ctypes
import gc
import os
import tempfile
import threading
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

from benchmarks.gpu_check.finding import Finding
from benchmarks.gpu_check.ranks import WAYS, Job, Model, at_any_rank
from benchmarks.large_models.echo_exchange import EchoExchange, anonymous_bytes
from benchmarks.sites.as_if_large import in_fragments
from p2pcodistill.assembly.config import ExchangeSpec
from p2pcodistill.assembly.joining import capacity_of, make_codistiller
from p2pcodistill.core.checkpoint.offer import ChainFile
from p2pcodistill.core.config.codistillation import CodistillationConfig, FramesConfig
from p2pcodistill.core.distributed.shards import to_local
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.federated.global_model.config import GlobalModelConfig

_WIDTH, _NUM_BLOCKS = 1024, 12
"""25 million weights on CPUs, too: with fewer, other memory would hide theirs."""
_INTERVAL_STEPS, _SAVED_STEP = 2, 5
_MAX_HOST_RATIO, _MAX_DEVICE_RATIO = 1.3, 1.05
"""The heap makes the host's figure vary."""
_LOADING_SLACK_BYTES = 1.5
"""For each weight: the messages between the ranks, and their uneven shares."""
_SAMPLE_S = 0.01


class _Peaks:
    """The most that this rank holds while the context lasts: on the host beyond what it held before, and on its GPU."""

    def __init__(self, job: Job) -> None:
        self._job, self._before_bytes = job, 0
        self.host_bytes = self.device_bytes = 0
        self._has_ended, self._thread = threading.Event(), threading.Thread(target=self._sample)

    def _sample(self) -> None:
        while not self._has_ended.wait(_SAMPLE_S):
            self.host_bytes = max(self.host_bytes, anonymous_bytes(os.getpid()) - self._before_bytes)

    def __enter__(self) -> _Peaks:
        gc.collect()
        with contextlib.suppress(AttributeError):  # holes in glibc's heap would hide new memory
            ctypes.CDLL(None).malloc_trim(0)
        self._before_bytes = anonymous_bytes(os.getpid())
        if self._job.is_gpu:
            torch.cuda.reset_peak_memory_stats(self._job.device)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._has_ended.set()
        self._thread.join()
        if self._job.is_gpu:
            self.device_bytes = torch.cuda.max_memory_allocated(self._job.device)


def _optimizer_with_gradients(model: nn.Module) -> torch.optim.Optimizer:
    """All its memory is in use when this returns."""
    for weight in model.parameters():
        weight.grad = torch.zeros_like(weight)
    optimizer = torch.optim.Adam(model.parameters(), lr=1e-4, fused=True)
    _step_at_random(optimizer)
    return optimizer


def _step_at_random(optimizer: torch.optim.Optimizer) -> None:
    """Noise compresses worse than any training. All ranks have the same seed, so replicas stay alike."""
    for weight in optimizer.param_groups[0]["params"]:
        to_local(weight.grad).uniform_(-1, 1)
    optimizer.step()


def _launch(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    spec: ExchangeSpec,
    folder: Path,
    chain: Sequence[ChainFile] | None = None,
    loading: _Peaks | None = None,
) -> list[ChainFile]:
    """Train up to the checkpoint, or go on from it and the site's `chain` of frames. Returns the first frames.
    `loading` measures how the checkpoint is read."""
    exchange, saved = EchoExchange(folder, dist.get_rank(), chain or []), folder / "codistiller.pt"
    codistiller = make_codistiller(
        model,
        spec.codistillation,
        exchange=exchange,
        teachers=spec.teachers,
        site=spec.site,
        global_model=spec.global_model,
        optimizer=optimizer,
        outputs="none",
        weight=1,
        num_steps=10 * _SAVED_STEP,
    )
    if chain is not None:
        with loading or contextlib.nullcontext():
            codistiller.load_state_dict(torch.load(saved, mmap=True, weights_only=True))
    codistiller.wait()
    first_frames = exchange.chain
    for _ in range(_SAVED_STEP if chain is None else 1):
        _step_at_random(optimizer)
        codistiller.step(num_tokens=1)
    if chain is None:
        torch.save(codistiller.state_dict(), saved)
    codistiller.close()
    return first_frames


def _findings(job: Job, way: str, table: GlobalModelConfig) -> Iterator[Finding]:
    spec = ExchangeSpec(
        site="site",
        teachers=({"other": 1.0},),
        num_students=1,
        codistillation=CodistillationConfig(exchange_interval_steps=_INTERVAL_STEPS),
        frames=FramesConfig(),
        global_model=table,
    )
    model = WAYS[way](Model(job), job)
    optimizer = _optimizer_with_gradients(model)
    with tempfile.TemporaryDirectory() as name:
        with _Peaks(job) as training:
            chain = _launch(model, optimizer, spec, Path(name))
        with _Peaks(job) as resuming:
            _launch(model, optimizer, spec, Path(name), chain, loading := _Peaks(job))
        frame_bytes = max((path.stat().st_size for path in Path(name).glob("*.frame")), default=0)

    share = (
        at_any_rank(frame_bytes, job) / capacity_of(ModelPart.of(model).read(), spec).largest_frame_bytes()
    )
    yield Finding(
        f"{way}: the largest frame, against what join has allowed for", share, "at most 1", share <= 1
    )
    ratio = at_any_rank(resuming.host_bytes / max(1, training.host_bytes), job)
    what = "memory of a rank that resumes, against that in training"
    yield Finding(f"{way}: the host {what}", ratio, f"at most {_MAX_HOST_RATIO}", ratio <= _MAX_HOST_RATIO)
    # A rank reads its own part of one vector in float32 at a time. No rank may read a whole one.
    per_weight = at_any_rank(loading.host_bytes, job) / sum(map(torch.numel, model.parameters()))
    most = 4 / dist.get_world_size() + _LOADING_SLACK_BYTES
    name = f"{way}: the bytes for each weight that a rank holds while it loads a checkpoint"
    yield Finding(name, per_weight, f"at most {most:.2f}", per_weight <= most)
    if job.is_gpu:
        ratio = at_any_rank(resuming.device_bytes / training.device_bytes, job)
        yield Finding(
            f"{way}: the GPU {what}", ratio, f"at most {_MAX_DEVICE_RATIO}", ratio <= _MAX_DEVICE_RATIO
        )


def resuming_on_ranks(job: Job) -> Iterator[Finding]:
    """No frame outgrows what `join` holds against the cap, and a rank that resumes needs about the memory of training."""
    job = replace(job, width=_WIDTH, num_blocks=_NUM_BLOCKS)
    with in_fragments(max(job.width, job.num_words) * job.width):
        yield from _findings(job, "FSDP2", GlobalModelConfig(outer_optimizer="nesterov"))
        yield from _findings(job, "DDP", GlobalModelConfig())  # its frames also have the importance
