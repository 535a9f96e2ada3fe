"""A student with one teacher, small batches, and PyTorch's own loss for each kind of output."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from core.codistill.scripted import EACH_STEP
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.board import MemoryBoard
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.checkpoint.initial_weights import InitFingerprint
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.telemetry.event import Event

ROWS = torch.randn(6, 3, generator=torch.Generator().manual_seed(0))
IMAGES = torch.randn(2, 3, 4, 6, generator=torch.Generator().manual_seed(0))
BCE = functional.binary_cross_entropy_with_logits
PIXELS = torch.ones(2, 1, 4, 6, dtype=torch.int64)
AVERAGES = {"averaging_share": 0.5, "weight": 0.0}
EXPECTED: dict[str, Callable[[Tensor, Tensor], Tensor]] = {
    "classes": lambda own, theirs: functional.cross_entropy(own, theirs.softmax(1)),
    "multi-label": lambda own, theirs: BCE(own, theirs.sigmoid()),
    "numbers": functional.mse_loss,
}


def taught(
    student: nn.Module,
    teacher: nn.Module | None = None,
    *,
    settings: dict[str, Any] | None = None,
    events: list[Event] | None = None,
    **options: Any,
) -> Codistiller:
    """A codistiller that has loaded `teacher`, which has started from the student's weights."""
    board = MemoryBoard()
    start = InitFingerprint(ModelPart.of(student).read())
    board.exchange("a", []).publish(start.mark(ModelPart.of(teacher or student).take_snapshot(1)))
    config = EACH_STEP.model_copy(update={"loss": "soft-cross-entropy"} | (settings or {}))
    exchange = board.exchange("b", ["a"], on_event=([] if events is None else events).append)
    codistiller = Codistiller(student, config, exchange=exchange, teachers=[{"a": 1.0}], **options)
    while not codistiller.teacher_versions:
        codistiller.step()
    return codistiller
