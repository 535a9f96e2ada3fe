"""In a fork: what teachers and validation cost in virtual time, by the work of their forward passes.

The work of a pass is the size of its input times the parameters of the module. It is compared with that of the passes of an
update, whose time is given. Nothing is timed, so the same script is always charged the same.
"""

from __future__ import annotations

import statistics
import threading
import warnings
from collections import deque
from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch.nn.modules.module import register_module_forward_hook, register_module_forward_pre_hook

from p2pcodistill.core.models.forward import all_tensors
from p2pcodistill.core.models.stopwatch import Activity, Stopwatch

FORWARD_SHARE = 1 / 3
"""Of an update: a backward pass costs two forward passes."""
_NUM_COMPARED_UPDATES = 5
"""Their median counts, since a script may also evaluate between two updates, or have a short batch."""


class WorkMeter:
    """Counts the outermost calls of modules on this thread. Those that `stopwatch` does not take for the script's own
    training go to `charge`, in forward passes of an update."""

    def __init__(self, stopwatch: Stopwatch, charge: Callable[[Activity, float], None]) -> None:
        self._stopwatch, self._charge = stopwatch, charge
        self._thread = threading.get_ident()
        self._depth = self._of_update = 0
        self._of_last_updates: deque[int] = deque(maxlen=_NUM_COMPARED_UPDATES)
        # Hooks on the model would miss the calls of its parts, and be copied and saved with it.
        register_module_forward_pre_hook(self._before_call)
        register_module_forward_hook(self._after_call, with_kwargs=True, always_call=True)
        warnings.filterwarnings("ignore", r"Using `torch\.compile\(module\)` when there are global hooks")

    def end_update(self) -> None:
        """Call this after each update."""
        if self._of_update:
            self._of_last_updates.append(self._of_update)
        self._of_update = 0

    def _before_call(self, _module: nn.Module, _arguments: Any) -> None:
        if not torch.compiler.is_compiling() and threading.get_ident() == self._thread:
            self._depth += 1

    def _after_call(self, module: nn.Module, *call: Any) -> None:
        """`call` ends with the output. After an exception, PyTorch leaves out the keywords."""
        if not torch.compiler.is_compiling() and threading.get_ident() == self._thread:
            self._depth = max(0, self._depth - 1)
            # Activation checkpointing calls parts of the model again in the backward pass.
            if not self._depth and torch._C._current_graph_task_id() == -1:
                self._count(_work_of(module, call[:-1]))

    def _count(self, work: int) -> None:
        activity = self._stopwatch.activity
        if activity is None or activity == "training":
            self._of_update += work
        elif work:
            # An update that is compiled as a whole shows no work.
            usual = statistics.median(self._of_last_updates or [self._of_update or work])
            self._charge(activity, work / usual / (FORWARD_SHARE if torch.is_grad_enabled() else 1))


def _work_of(module: nn.Module, inputs: Any) -> int:
    size = max((each.numel() for each in all_tensors(inputs)), default=1)
    return size * sum(each.numel() for each in module.parameters() if not nn.parameter.is_lazy(each))
