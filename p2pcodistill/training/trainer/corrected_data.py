"""What becomes of training checkpoints after a site has corrected its data."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Protocol, runtime_checkable

from torch import Tensor, nn

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.core.diagnostics import warn
from p2pcodistill.training.data.tables import tables_among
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


def read_by(task: str, files: list[Path]) -> list[Path]:
    """Those of a folder's `files` that this task trains on. Logs and notes beside them may change at any time."""
    match task:
        case "table" | "text-classification" | "chat":
            return tables_among([*filter(Path.is_file, files)])
        case "token-classification":
            from p2pcodistill.training.tasks.token_classification.sentences import has_known_ending

            return [*filter(has_known_ending, files)]
        case "images":
            from p2pcodistill.training.tasks.images.pictures import is_picture

            return [*filter(is_picture, files)]
    return files


def why_refused(spec: GroupSpec, change: str, *, is_trained: bool) -> str | None:
    """Why a checkpoint cannot be resumed after this `change` of the data (see `Inventory.compare`); None if it can.

    A language model may anneal on other text. A finished member of a global model serves the others, and then says so."""
    is_member = spec.global_model is not None
    may_go_on = is_member if is_trained else change == "grown" or spec.task.name == "language-model"
    if change == "same" or may_go_on:
        return None
    stage = ", or go on from the present model with `p2pcodistill continue`" if is_member else ""
    return (
        f"task.data has {change} since this run has trained on it, and its model would keep the earlier rows: restore "
        f"them{stage}. To train anew, all sites begin a run with another name, which deletes nothing"
    )


def _columns_in(names: Iterable[str]) -> str | None:
    return next(filter(_COLUMNS.fullmatch, names), None)
