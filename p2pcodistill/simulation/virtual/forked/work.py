"""In a fork: what teachers and validation cost in virtual time, by the work of their forward passes.

The work of a pass is the size of its input times the parameters of the module. It is compared with that of the passes of an
update, whose time is given. Nothing is timed, so the same script is always charged the same.
"""

from __future__ import annotations

import statistics
import threading
import time
import warnings
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import replace
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import nn
from torch.nn.modules.module import register_module_forward_hook, register_module_forward_pre_hook

from p2pcodistill.core.models.forward import all_tensors
from p2pcodistill.core.models.stopwatch import Activity, Stopwatch
from p2pcodistill.core.telemetry.training_events import TimeSpent

FORWARD_SHARE = 1 / 3
"""Of an update: a backward pass costs two forward passes."""
_NUM_COMPARED_UPDATES = 5
"""Their median counts, since a script may also evaluate between two updates, or have a short batch."""
_MEASURED: tuple[Activity, ...] = ("teachers", "validation", "exchanges")


class WorkMeter:
    """Counts the outermost calls of modules on this thread. Those that `stopwatch` does not take for the script's own
    training go to `charge`, in forward passes of an update."""

    def __init__(self, stopwatch: Stopwatch, charge: Callable[[Activity, float], None]) -> None:
        self._stopwatch, self._charge = stopwatch, charge
        self._thread = threading.get_ident()
        self._depth = self._of_update = 0
        self._of_last_updates: deque[int] = deque(maxlen=_NUM_COMPARED_UPDATES)
        self._num_parameters = WeakKeyDictionary[nn.Module, int]()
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
                self._count(self._work_of(module, call[:-1]))

    def _work_of(self, module: nn.Module, inputs: Any) -> int:
        if (num_parameters := self._num_parameters.get(module)) is None:
            sizes = (each.numel() for each in module.parameters() if not nn.parameter.is_lazy(each))
            num_parameters = self._num_parameters[module] = sum(sizes)
        return num_parameters * max((each.numel() for each in all_tensors(inputs)), default=1)

    def _count(self, work: int) -> None:
        activity = self._stopwatch.activity
        if activity is None or activity == "training":
            self._of_update += work
        elif work:
            # An update that is compiled as a whole shows no work.
            usual = statistics.median(self._of_last_updates or [self._of_update or work])
            self._charge(activity, work / usual / (FORWARD_SHARE if torch.is_grad_enabled() else 1))


class ProcessorShares:
    """What the parts of a run really cost beside its training, by the processor time of this process. It is only reported:
    virtual time leaves out the coding of frames, and would show an exchange to be free."""

    def __init__(self, stopwatch: Stopwatch) -> None:
        self._stopwatch = stopwatch
        self._since_s = time.process_time()
        self._seconds: defaultdict[Activity | None, float] = defaultdict(float)
        self._training_s = 0.0  # virtual, as reported
        self._reported = dict.fromkeys(_MEASURED, 0.0)

    def lap(self) -> None:
        """Call this whenever the stopwatch reads its clock, which it does before each change of its activity."""
        now_s = time.process_time()
        self._seconds[self._stopwatch.activity] += now_s - self._since_s
        self._since_s = now_s

    def measured(self, spent: TimeSpent) -> TimeSpent:
        """The same, with as much for teachers, validation and exchanges as they have taken in proportion to training."""
        self._training_s += spent.training_s
        scale = self._training_s / self._seconds["training"] if self._seconds["training"] else 0.0
        added = {each: max(0.0, scale * self._seconds[each] - self._reported[each]) for each in _MEASURED}
        self._reported = {each: self._reported[each] + added[each] for each in _MEASURED}
        teachers_s, validation_s, exchanges_s = (round(added[each], 4) for each in _MEASURED)
        return replace(spent, teachers_s=teachers_s, validation_s=validation_s, exchanges_s=exchanges_s)
