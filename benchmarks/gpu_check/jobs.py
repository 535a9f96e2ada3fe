"""The checks on the habits of large jobs: CUDA graphs, many logits and streams, reset peaks, determinism, and shards."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.board import MemoryBoard
from benchmarks.gpu_check import ranks
from benchmarks.gpu_check.finding import Finding
from benchmarks.gpu_check.student import Scale
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.checkpoint.snapshot import take_snapshot
from p2pcodistill.core.checkpoint.staging import CopyStream
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.distributed.gpu_memory import note_update, spare_bytes
from p2pcodistill.core.distributed.shards import full_tensor
from p2pcodistill.core.losses.distillation import distillation_loss, is_fused
from p2pcodistill.federated.global_model.config import GlobalModelConfig

_NUM_STEPS = 6
_BLOCK_BYTES = 1 << 30
_NUM_STREAMS = 32
"""PyTorch has so many of each priority."""


def _train_member(device: torch.device, *, captures: bool) -> Tensor:
    torch.manual_seed(0)
    model = nn.Linear(64, 64).to(device)
    inputs = torch.randn(32, 64).to(device)
    optimizer = torch.optim.Adam(model.parameters(), 0.01, capturable=device.type == "cuda")
    codistiller = make_codistiller(
        model,
        CodistillationConfig(exchange_interval_steps=2),
        exchange=MemoryBoard().exchange("berlin", ["berlin"]),
        teachers=[{"tokyo": 1.0}],
        site="berlin",
        global_model=GlobalModelConfig(wait_s=0.0, outer_optimizer="nesterov"),
        optimizer=optimizer,
        num_steps=_NUM_STEPS,
    )

    def update() -> None:
        optimizer.zero_grad()
        functional.mse_loss(model(inputs), inputs).backward()
        optimizer.step()

    if captures:
        torch.cuda.synchronize(device)
        with torch.cuda.stream(torch.cuda.Stream(device)):  # a warm-up has to be on another stream
            update()
        with torch.cuda.graph(graph := torch.cuda.CUDAGraph(), capture_error_mode="thread_local"):
            update()
        run = graph.replay
    else:
        update()
        run = update
    for _ in range(_NUM_STEPS):
        run()
        codistiller.step(num_tokens=len(inputs))
    codistiller.close()
    return model.weight.detach().cpu()


def cuda_graph(scale: Scale) -> Iterator[Finding]:
    """A member captures a whole update between `join` and its first `step`, and replays it across outer steps."""
    expected = _train_member(scale.device, captures=False)
    if not scale.is_gpu:
        yield Finding("a captured update", "needs a GPU", "none", None)
        return
    error = float((_train_member(scale.device, captures=True) - expected).norm() / expected.norm())
    yield Finding("weights after captured updates", error, "at most 0.01 from those without", error <= 0.01)


def compiled_term(scale: Scale) -> Iterator[Finding]:
    """The distillation loss of so many logits that it is compiled: its gradient, and what compiling leaves on the host."""
    if not scale.is_gpu:
        yield Finding("the compiled loss", "needs a GPU", "none", None)
        return
    own, theirs = torch.randn(2, 1024, scale.large.num_tokens, device=scale.device)
    own.requires_grad_()
    (gradient,) = torch.autograd.grad(distillation_loss(own, [theirs], [1.0]), own)
    pinned_bytes = torch.cuda.host_memory_stats().get("allocated_bytes.peak", 0)
    is_compiled = is_fused(theirs)
    yield Finding("it is compiled", is_compiled, "true", is_compiled)
    yield Finding("pinned bytes", pinned_bytes, "at most 1% of the logits", pinned_bytes <= own.nbytes / 100)
    exact = (own.detach().softmax(1) - theirs.softmax(1)) / len(own)
    error = float((gradient - exact).norm() / exact.norm())
    yield Finding("gradient", error, "at most 1e-4 from the definition", error <= 1e-4)


def side_streams(scale: Scale) -> Iterator[Finding]:
    """However many sharded teachers a site has, no collective can hold a stream on which frames are made."""
    if not scale.is_gpu:
        yield Finding("side streams", "needs a GPU", "none", None)
        return
    own = {CopyStream(scale.device).stream for _ in range(_NUM_STREAMS)}
    _, highest = torch.cuda.Stream.priority_range()
    priorities = (0, -1, highest) * _NUM_STREAMS  # FSDP2 takes the first two, and NCCL the first or the last
    shared = own & {torch.cuda.Stream(scale.device, each) for each in priorities}
    yield Finding("those that FSDP2 or NCCL can get, too", len(shared), "none", not shared)


def room(scale: Scale) -> Iterator[Finding]:
    """What counts as spare can be had beside the memory of a step, also from the cache, and after a reset of the peaks."""
    if not scale.is_gpu:
        yield Finding("spare memory", "needs a GPU", "none", None)
        return
    for size in range(1, 4):  # as with batches that grow, no block of the cache serves the next
        torch.empty(size * _BLOCK_BYTES // 3, dtype=torch.uint8, device=scale.device)
    note_update(scale.device, 1)
    torch.cuda.reset_peak_memory_stats(scale.device)
    sizes = (_BLOCK_BYTES, spare_bytes(scale.device) - _BLOCK_BYTES // 8)  # the driver keeps a little
    held = [torch.empty(size, dtype=torch.uint8, device=scale.device) for size in sizes]
    left_bytes, _ = torch.cuda.mem_get_info(held[0].device)
    left_bytes += torch.cuda.memory_reserved(scale.device) - torch.cuda.memory_allocated(scale.device)
    yield Finding("GB left after taking the spare memory", left_bytes / 1e9, "at most 0.5", left_bytes <= 5e8)


def _student_of(teacher: nn.Module, model: nn.Module, weight: float, **options: Any) -> Codistiller:
    """It only learns from text that the teacher writes."""
    board = MemoryBoard()
    board.exchange("tokyo", ()).publish(take_snapshot(teacher, 99))
    exchange = board.exchange("berlin", ["tokyo"])
    exchange.inbox()  # each rank has a board of its own
    config = CodistillationConfig(
        burn_in_steps=0, agreement_interval_steps=1, weight=1e-6, written_text_weight=weight
    )
    return make_codistiller(
        model,
        config,
        exchange=exchange,
        teachers=[{"tokyo": 1.0}],
        num_students=0,
        outputs="classes",
        **options,
    )


class _Bigrams(ranks.Model):
    def forward(self, tokens: Tensor) -> Tensor:
        return self.head(self.blocks(self.embedding(tokens))).clone()


def _last_gradients(job: ranks.Job, way: str | None, weight: float, **options: Any) -> tuple[Tensor, int]:
    """The gradients of a step with written text, and the GPU memory that the step adds."""
    model = inner = _Bigrams(job)
    if way is not None:
        model = ranks.WAYS[way](inner, job)
    codistiller = _student_of(_Bigrams(job, seed=1), model, weight, **options)
    tokens = job.tokens(0)[:8].view(2, 4)
    for _ in range(_NUM_STEPS):
        model.zero_grad()
        if job.is_gpu:
            torch.cuda.reset_peak_memory_stats()
        before_bytes = torch.cuda.memory_allocated()
        logits = model(tokens).float()
        loss = functional.cross_entropy(logits.flatten(0, 1), tokens.flatten())
        (loss + codistiller.loss(logits, tokens, tokens)).backward()
        added_bytes = torch.cuda.max_memory_allocated() - before_bytes
        codistiller.step()
    codistiller.close()
    return torch.cat([full_tensor(own.grad).flatten().cpu() for own in inner.parameters()]), added_bytes


def deterministic_text(scale: Scale) -> Iterator[Finding]:
    """In deterministic mode, CUDA refuses some operations."""
    job = ranks.Job(scale.device, width=16, num_blocks=1, num_words=50, num_tokens=8)
    if scale.is_gpu:
        os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    torch.use_deterministic_algorithms(True)
    try:
        first, again, without = (_last_gradients(job, None, weight)[0] for weight in (1.0, 1.0, 0.0))
    finally:
        torch.use_deterministic_algorithms(False)
    repeats = torch.equal(first, again) and not torch.equal(first, without)
    yield Finding("written text teaches the same twice", repeats, "true", repeats)


def written_text_on_ranks(job: ranks.Job) -> Iterator[Finding]:
    """The backward pass for written text runs within the script's, beside FSDP2's streams."""

    def write(_: nn.Module, num_rows: int, num_tokens: int) -> Tensor:  # the same in any precision
        return job.tokens(1)[:num_tokens].expand(num_rows, -1)

    expected, _ = _last_gradients(job, "DDP", 1.0, write=write)
    found, text_bytes = _last_gradients(job, "FSDP2", 1.0, write=write)
    without, plain_bytes = _last_gradients(job, "FSDP2", 0.0)
    error = ranks.at_any_rank((found - expected).norm() / (without - expected).norm(), job)
    yield Finding("FSDP2: gradients of written text", error, "at most 0.1 from those of DDP", error <= 0.1)
    if job.is_gpu:
        added = ranks.at_any_rank((text_bytes - plain_bytes) / len(found), job)
        yield Finding("FSDP2: bytes that it adds for each weight", added, "none", None)
