"""Finds the modules of a task by its name. Only `task` and `saved` may import torch or numpy at their top.

| module | has |
|---|---|
| `check` | `check_data` and `describe_data`, both `(config, *, batch_size, num_ranks)`; either may be left out |
| | `describe_columns(config)`, for tasks that learn from the columns of a table |
| `task` | `make_task(spec, *, rank, num_ranks, device)`, and `make_model(config)` if that needs no data or download |
| `saved` | `load(config, path, device)`, for `evaluate` and `predict`; see `tasks/saved.py` |
"""

from __future__ import annotations

import importlib
import importlib.util
from typing import Any, Literal


def offered(task_name: str, module: Literal["check", "task", "saved"], function: str) -> Any:
    """The `function` in this `module` of a task's folder; None if the task has none."""
    path = f"p2pcodistill.tasks.{task_name.replace('-', '_')}.{module}"
    if importlib.util.find_spec(path) is None:
        return None
    return getattr(importlib.import_module(path), function, None)
