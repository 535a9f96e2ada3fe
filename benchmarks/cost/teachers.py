"""`teachers`: the processor time of a small language model's step with a teacher, against a step without one.

The teacher has a fixed distillation weight, and runs on the whole batch or on half of it.
"""

from __future__ import annotations

import time
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.figure import print_figure
from p2pcodistill.assembly.config import CodistillationConfig
from p2pcodistill.assembly.config.tasks import LanguageModelConfig
from p2pcodistill.federated.codistiller import Codistiller
from p2pcodistill.simulation.board import MemoryBoard
from p2pcodistill.training.tasks.language_model.task import make_language_model
from p2pcodistill.training.tasks.language_model.vocabulary import load_vocabulary


def main() -> None:
    """Print the figure."""
    torch.set_num_threads(1)
    config = LanguageModelConfig(model="transformer", num_layers=2, hidden_size=128, window_tokens=32)
    ratios = _step_ratios(config)
    print_figure(
        "teacher_step",
        round(ratios[1.0], 3),
        "of a step without a teacher",
        on="the built-in transformer, 2 x 128 units, 16 x 32 bytes a step",
        half_batch=round(ratios[0.5], 3),
    )


def _step_ratios(config: LanguageModelConfig) -> dict[float, float]:
    """By the share of each batch that the teacher runs on. The kinds of steps take turns.

    These are means over whole exchange intervals, each with a new version: not all steps cost the same.
    """
    model = make_language_model(config, load_vocabulary(None))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.0)
    seconds: dict[float, float] = {}

    def forward(teacher: nn.Module, tokens: Tensor, state: Any) -> tuple[Tensor, None]:
        return teacher(tokens, None)[0], None

    board, settings = MemoryBoard(), CodistillationConfig(burn_in_steps=0)
    teacher = Codistiller(model, settings, exchange=board.exchange("a", []), teachers=[])
    codistillers = {
        share: Codistiller(
            model,
            CodistillationConfig(burn_in_steps=0, weight=1.0, teacher_batch_share=share or 1),
            exchange=board.exchange("student", ["a"] if share else []),
            teachers=[{"a": 1.0}] if share else [],
            num_students=0,
            forward=forward,
        )
        for share in (0.0, 0.5, 1.0)
    }
    for step in range(4 * settings.exchange_interval_steps):
        if step in (0, settings.exchange_interval_steps):  # the first interval only warms up
            seconds.update(dict.fromkeys(codistillers, 0.0))
        teacher.step()
        if step == 0:
            teacher.publish()
        inputs, targets = torch.randint(256, (2, 16, 32))
        for share, codistiller in codistillers.items():
            start_s = time.process_time()
            logits, _ = model(inputs, None)
            loss = functional.cross_entropy(logits.flatten(0, 1), targets.flatten())
            optimizer.zero_grad()
            (loss + codistiller.loss(logits, inputs, targets)).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            codistiller.step()
            seconds[share] += time.process_time() - start_s
    assert codistillers[0.5].last_distillation_loss is not None
    assert codistillers[0.5].teacher_versions["a"].step >= 3 * settings.exchange_interval_steps
    return {kind: spent_s / seconds[0.0] for kind, spent_s in seconds.items()}


if __name__ == "__main__":
    main()
