"""What the modules in a task's folder may offer, found by the task's name.

A module offers each field of its class as a function of the same name. None stands for a task that does not, or that has no
such module. Only `task.py` and `saved.py` may import torch or numpy at their top.
"""

from __future__ import annotations

import importlib
import importlib.util
from collections.abc import Callable
from dataclasses import dataclass, fields
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    import torch

    from p2pcodistill.assembly.config import GroupSpec
    from p2pcodistill.training.tasks.base import Task
    from p2pcodistill.training.tasks.data_summary import ColumnOverview
    from p2pcodistill.training.tasks.saved import SavedModel


class _ReadsData[Result](Protocol):
    def __call__(self, config: Any, /, *, batch_size: int, num_ranks: int) -> Result: ...


class _MakesTask(Protocol):
    def __call__(self, spec: GroupSpec, /, *, rank: int, num_ranks: int, device: torch.device) -> Task: ...


@dataclass(frozen=True, slots=True)
class CheckModule:
    """The functions of `check.py`. Each takes the task's configuration, and raises DataError for unusable data."""

    check_data: _ReadsData[None] | None = None
    """Looks into the data at every start of a node."""
    describe_data: _ReadsData[str] | None = None
    """One line on the data, for `--check`."""
    show_example: Callable[[Any], str | None] | None = None
    """A quotation from the data, for that line. It is only printed, and never logged."""
    describe_columns: Callable[[Any], ColumnOverview] | None = None
    """What a task that learns from the columns of a table makes of each."""


@dataclass(frozen=True, slots=True)
class TaskModule:
    """The functions of `task.py`."""

    make_task: _MakesTask
    """One rank's task."""
    make_model: Callable[[Any], torch.nn.Module | None] | None = None
    """The model of the task's configuration, if that needs no data or download."""


@dataclass(frozen=True, slots=True)
class SavedModule:
    """The functions of `saved.py`, for `evaluate` and `predict`."""

    load: Callable[[Any, Path, torch.device], SavedModel] | None = None
    """Takes the configuration that the model was trained with, with any keys that the user has changed, such as
    `label_column`. The path is the folder that `Offers.save_folder` wrote, or else the file of weights."""
    recognise: Callable[[Path], dict[str, Any] | None] | None = None
    """The task's keys for a model's folder that does not list them; None if the model is of another task."""


def check_module(task_name: str) -> CheckModule:
    """What the `check.py` of this task offers."""
    return CheckModule(**_functions(task_name, "check", CheckModule))


def task_module(task_name: str) -> TaskModule:
    """What the `task.py` of this task offers. Imports torch."""
    return TaskModule(**_functions(task_name, "task", TaskModule))


def saved_module(task_name: str) -> SavedModule:
    """What the `saved.py` of this task offers. Imports torch."""
    return SavedModule(**_functions(task_name, "saved", SavedModule))


def _functions(task_name: str, module: str, declared: type) -> dict[str, Any]:
    path = f"p2pcodistill.training.tasks.{task_name.replace('-', '_')}.{module}"
    found = importlib.import_module(path) if importlib.util.find_spec(path) else None
    return {
        field.name: getattr(found, field.name) for field in fields(declared) if hasattr(found, field.name)
    }
