"""The memory that distillation takes at 128,000 words, in copies of the logits in bf16.

The figure is the peak of PyTorch's allocator in a step with distillation, less the peak in the same step with PyTorch's
fused cross-entropy alone. A step is the forward and the backward pass, with the teachers' passes and the gate.

The model is an embedding and a head. A trained head is half as large as the logits, like that of Llama 3 8B at 8192 tokens.
A frozen head is narrow, which only saves time.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any
from unittest import mock

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.profiler import ProfilerActivity, profile

from benchmarks.board import MemoryBoard
from benchmarks.figure import print_figure
from p2pcodistill import HeadLogits
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.losses import distillation as losses

NUM_WORDS, NUM_TOKENS = 128_000, 144
_NUM_PARTS = 32
"""A GPU takes 8192 x 128,000 whole logits in so many parts. A CPU would take far smaller ones."""


class _Model(nn.Module):
    def __init__(self, num_words: int, width: int, dtype: torch.dtype, *, is_fused: bool) -> None:
        super().__init__()
        self.body = nn.Embedding(NUM_TOKENS, width, dtype=dtype)
        self.head = nn.Linear(width, num_words, bias=False, dtype=dtype)
        self._is_fused = is_fused

    def forward(self, tokens: Tensor) -> Any:
        return self.logits(self.body(tokens))

    def logits(self, hidden: Tensor) -> Any:
        return HeadLogits(hidden, self.head.weight) if self._is_fused else self.head(hidden)


def _fused_loss(hidden: Tensor, weight: Tensor, targets: Tensor) -> Tensor:
    options = nn.LinearCrossEntropyOptions(  # those of a GPU: a CPU's float32 copies of the head would hide any other peak
        chunking_method="aspect_ratio:2", acc_policy="compact", acc_dtype=torch.bfloat16
    )
    return functional.linear_cross_entropy(hidden.bfloat16(), weight.bfloat16(), targets, options=options)


def _peak_bytes(step: Callable[[], None]) -> int:
    with profile(activities=[ProfilerActivity.CPU], profile_memory=True, acc_events=True) as profiler:
        step()
    events = [event for event in profiler.profiler.kineto_results.events() if event.name() == "[memory]"]  # type: ignore[union-attr]
    changes = (event.nbytes() for event in sorted(events, key=lambda event: event.start_ns()))
    return int(max(itertools.accumulate(changes)))


def copies_of_logits(
    *,
    num_teachers: int = 1,
    is_fused: bool = True,
    trains_head: bool = False,
    is_autocast: bool = False,
    has_label_loss: bool = True,
    num_words: int = NUM_WORDS,
) -> float:
    """How much distillation adds to the peak of a step in which the gate measures all teachers."""
    torch.manual_seed(0)
    dtype = torch.float32 if is_autocast else torch.bfloat16
    model = _Model(num_words, NUM_TOKENS // 2 if trains_head else 2, dtype, is_fused=is_fused)
    tokens, targets = torch.arange(NUM_TOKENS), torch.arange(NUM_TOKENS).roll(1)
    model.head.requires_grad_(trains_head)
    names = [f"teacher-{index}" for index in range(num_teachers)]
    codistiller = Codistiller(
        model,
        CodistillationConfig(burn_in_steps=0),
        exchange=MemoryBoard().exchange("student", names),
        teachers=[dict.fromkeys(names, 1 / num_teachers)],
        outputs="classes",
    )
    for teacher in codistiller.context.teachers.teachers.values():
        teacher.version = Version(0, 1)  # it teaches with the weights that it was copied with

    def step(*, distils: bool) -> None:
        with torch.autocast("cpu", torch.bfloat16, enabled=is_autocast):
            hidden, terms = model.body(tokens), []
            if has_label_loss:
                terms.append(_fused_loss(hidden, model.head.weight, targets))
            if distils:
                terms.append(codistiller.loss(model.logits(hidden), tokens, targets))
        torch.autograd.backward(torch.stack(terms).sum())
        model.zero_grad()

    num_logits = NUM_TOKENS * num_words
    with mock.patch.object(losses, "_PART_NUMBERS", (num_logits // _NUM_PARTS,) * 2):
        alone_bytes = _peak_bytes(lambda: step(distils=False)) if has_label_loss else 0
        taught_bytes = _peak_bytes(lambda: step(distils=True))
    assert codistiller.last_distillation_loss is not None
    return (taught_bytes - alone_bytes) / (2 * num_logits)


def main() -> None:
    """Print the figures."""
    torch.set_num_threads(1)
    unit, on = "copies of the logits", f"{NUM_WORDS} words, {NUM_TOKENS} tokens, bf16"
    print_figure(
        "fused_loss_memory",
        round(copies_of_logits(), 3),
        unit,
        on=on,
        case="frozen head",
        two_teachers=round(copies_of_logits(num_teachers=2), 3),
        whole_logits=round(copies_of_logits(is_fused=False), 3),
    )
    print_figure(
        "fused_loss_memory",
        round(copies_of_logits(trains_head=True), 3),
        unit,
        on=on,
        case="trained head",
        own_peak=round(copies_of_logits(trains_head=True, has_label_loss=False), 3),
        autocast=round(copies_of_logits(trains_head=True, is_autocast=True), 3),
    )


if __name__ == "__main__":
    main()
