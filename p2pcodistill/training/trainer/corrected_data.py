"""What becomes of training checkpoints after a site has corrected its table."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Protocol, runtime_checkable

from torch import Tensor, nn

from p2pcodistill.core.diagnostics import warn
from p2pcodistill.training.trainer.checkpoints import TrainingCheckpoint, TrainingCheckpoints

_COLUMNS = re.compile(r"columns_[0-9a-f]{16}")
"""The name of the buffer that stands for the columns of a table's model."""


@runtime_checkable
class NoticesChanges(Protocol):
    """A model that keeps statistics of its columns."""

    def changes_since(self, saved: Mapping[str, Tensor]) -> list[str]:
        """Warnings about columns that meant something else when this state was saved."""


def load_fitting(checkpoints: TrainingCheckpoints, model: nn.Module) -> TrainingCheckpoint | None:
    """On every rank: the checkpoint from which `model` goes on; None if there is none.

    Checkpoints of a model with other columns are set aside, with a warning. The warnings of one that `NoticesChanges` are
    logged. Raises like `TrainingCheckpoints.load`.
    """
    if (checkpoint := checkpoints.load()) is None:
        return None
    saved = checkpoint.shared["model"]
    before, now = _columns_in(saved), _columns_in(name for name, _ in model.named_buffers())
    if before and now and before != now:
        folder = checkpoints.set_aside(before)
        warn(
            "the table has other columns or types than before, so training begins again; the checkpoints up to step "
            f"{checkpoint.step} are now in {folder}"
        )
        return None
    if now and isinstance(model, NoticesChanges):
        for warning in model.changes_since(saved):
            warn(warning)
    return checkpoint


def _columns_in(names: Iterable[str]) -> str | None:
    return next(filter(_COLUMNS.fullmatch, names), None)
