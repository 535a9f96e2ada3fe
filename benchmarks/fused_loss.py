"""The memory that distillation takes at 128,000 words, in copies of the logits in bf16.

The figure is the peak of PyTorch's allocator during `Codistiller.loss` and its backward pass, with the teachers' passes and
the gate. The model is an embedding and a head. A trained head is half as large as the logits, like that of Llama 3 8B at
8192 tokens. A frozen head is narrow, which only saves time.
"""

from __future__ import annotations

import itertools
from typing import Any
from unittest import mock

import torch
from torch import Tensor, nn
from torch.profiler import ProfilerActivity, profile

from benchmarks.figure import print_figure
from p2pcodistill import HeadLogits
from p2pcodistill.assembly.codistiller import Codistiller
from p2pcodistill.assembly.config import CodistillationConfig
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.teachers import losses
from p2pcodistill.simulation.board import MemoryBoard

NUM_WORDS, NUM_TOKENS = 128_000, 144
_NUM_PARTS = 32
"""A GPU takes 8192 x 128,000 whole logits in so many parts. A CPU would take far smaller ones."""


class _Model(nn.Module):
    def __init__(self, num_words: int, width: int, *, is_fused: bool) -> None:
        super().__init__()
        self.body = nn.Embedding(NUM_TOKENS, width, dtype=torch.bfloat16)
        self.head = nn.Linear(width, num_words, bias=False, dtype=torch.bfloat16)
        self._is_fused = is_fused

    def forward(self, tokens: Tensor) -> Any:
        hidden = self.body(tokens)
        return HeadLogits(hidden, self.head.weight) if self._is_fused else self.head(hidden)


def copies_of_logits(
    *, num_teachers: int = 1, is_fused: bool = True, trains_head: bool = False, num_words: int = NUM_WORDS
) -> float:
    """The peak in a step in which the gate measures all teachers."""
    torch.manual_seed(0)
    model = _Model(num_words, NUM_TOKENS // 2 if trains_head else 2, is_fused=is_fused)
    tokens = torch.arange(NUM_TOKENS).view(2, -1)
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
    num_logits = NUM_TOKENS * num_words
    with (
        mock.patch.object(losses, "_PART_NUMBERS", (num_logits // _NUM_PARTS,) * 2),
        profile(activities=[ProfilerActivity.CPU], profile_memory=True, acc_events=True) as profiler,
    ):
        torch.autograd.backward(codistiller.loss(model(tokens), tokens, tokens.roll(1)))
    assert codistiller.last_distillation_loss is not None and model.body.weight.grad is not None
    events = [event for event in profiler.profiler.kineto_results.events() if event.name() == "[memory]"]  # type: ignore[union-attr]
    changes = (event.nbytes() for event in sorted(events, key=lambda event: event.start_ns()))
    return float(max(itertools.accumulate(changes)) / (2 * num_logits))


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
    trained = copies_of_logits(trains_head=True)
    print_figure("fused_loss_memory", round(trained, 3), unit, on=on, case="trained head")


if __name__ == "__main__":
    main()
