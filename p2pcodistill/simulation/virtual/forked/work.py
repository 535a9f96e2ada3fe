"""Estimates the virtual time of teachers and validation in a fork, from the work of their forward passes.

The work of such a pass is compared with that of an update's forward passes, whose virtual time is known. If both call the
same model, the work is measured by the size of the inputs, which also works for compiled and fused models. If one calls
submodules instead, the inputs are not comparable, and the work is the number of multiplications in the layers. Nothing is
timed, so the same script always gets the same virtual time.
"""

from __future__ import annotations

import math
import statistics
import threading
import time
import warnings
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch import nn
from torch.nn.modules.module import register_module_forward_hook, register_module_forward_pre_hook

from p2pcodistill.core.models.forward import all_tensors
from p2pcodistill.core.models.hooks import is_traced
from p2pcodistill.core.models.stopwatch import Activity, Stopwatch
from p2pcodistill.core.telemetry.training_events import TimeSpent

FORWARD_SHARE = 1 / 3
"""The forward pass's share of an update, given that a backward pass costs two forward passes."""
_NUM_COMPARED_UPDATES = 5
"""The median work of this many updates is used, since a script may evaluate between two updates, or have a short batch."""
_MEASURED: tuple[Activity, ...] = ("teachers", "validation", "exchanges")


class _Size(NamedTuple):
    """The size of a module. Its fan-in is the number of multiplications for each element of its output."""

    num_parameters: int
    fan_in: int
    own_fan_in: int
    """The fan-in without the submodules."""


@dataclass(slots=True)
class _Work:
    """The work of one or more outermost module calls."""

    num_parameters: int = 0
    """The number of parameters of the largest module that was called."""
    by_inputs: int = 0
    by_layers: int = 0


class WorkMeter:
    """Measures the work of module calls on this thread. For each call that `stopwatch` attributes to an activity other than
    training, `charge` gets its work, as a multiple of an update's forward pass."""

    def __init__(self, stopwatch: Stopwatch, charge: Callable[[Activity, float], None]) -> None:
        self._stopwatch, self._charge = stopwatch, charge
        self._thread = threading.get_ident()
        self._calls: list[int] = []  # for each running call, the work of the submodules that it has called
        self._of_update = _Work()
        self._of_last_updates: deque[_Work] = deque(maxlen=_NUM_COMPARED_UPDATES)
        self._sizes = WeakKeyDictionary[nn.Module, _Size]()
        # The hooks are global: hooks on the model would miss direct calls of its submodules, and be copied and saved with
        # it.
        register_module_forward_pre_hook(self._before_call)
        register_module_forward_hook(self._after_call, with_kwargs=True, always_call=True)
        warnings.filterwarnings("ignore", r"Using `torch\.compile\(module\)` when there are global hooks")

    def end_update(self) -> None:
        """Call this after each update."""
        if self._of_update.by_inputs:
            self._of_last_updates.append(self._of_update)
            self._of_update = _Work()

    def _is_counting(self) -> bool:
        if torch.compiler.is_compiling() or self._stopwatch.is_paused:
            return False
        return threading.get_ident() == self._thread and not is_traced()

    def _before_call(self, _module: nn.Module, _arguments: Any) -> None:
        if self._is_counting():
            self._calls.append(0)

    def _after_call(self, module: nn.Module, *call: Any) -> None:
        """The forward hook. `call` ends with the output. After an exception, PyTorch omits the keyword arguments."""
        if not (self._is_counting() and self._calls):
            return
        by_layers = self._calls.pop()
        if (size := self._sizes.get(module)) is None:
            size = self._sizes[module] = _size_of(module)
        if fan_in := size.own_fan_in if by_layers else size.fan_in:  # a fused module calls no layers
            by_layers += fan_in * _largest(call[-1])
        if self._calls:
            self._calls[-1] += by_layers
        # Activation checkpointing calls parts of the model again in the backward pass.
        elif size.num_parameters and torch._C._current_graph_task_id() == -1:
            self._count(_Work(size.num_parameters, size.num_parameters * _largest(call[:-1]), by_layers))

    def _count(self, work: _Work) -> None:
        activity, update = self._stopwatch.activity, self._of_update
        if activity is None or activity == "training":
            update.num_parameters = max(update.num_parameters, work.num_parameters)
            update.by_inputs += work.by_inputs
            update.by_layers += work.by_layers
            return
        # An update that is compiled as a whole is not counted by the hooks, so no work is recorded for it.
        usual = self._of_last_updates or [update if update.by_inputs else work]
        if any(each.num_parameters == work.num_parameters for each in usual):
            num_passes = work.by_inputs / statistics.median(each.by_inputs for each in usual)
        else:
            num_passes = work.by_layers / max(1, statistics.median(each.by_layers for each in usual))
        self._charge(activity, num_passes / (FORWARD_SHARE if torch.is_grad_enabled() else 1))


def _size_of(module: nn.Module) -> _Size:
    def shapes(*, recurse: bool) -> list[torch.Size]:
        return [each.shape for each in module.parameters(recurse) if not nn.parameter.is_lazy(each)]

    return _Size(
        sum(map(math.prod, shapes(recurse=True))),
        sum(math.prod(shape[1:]) for shape in shapes(recurse=True)),
        sum(math.prod(shape[1:]) for shape in shapes(recurse=False)),
    )


def _largest(tensors: Any) -> int:
    """Return the number of elements of the largest tensor in `tensors`, and at least 1."""
    found = [tensors] if isinstance(tensors, torch.Tensor) else all_tensors(tensors)
    return max([1, *(each.numel() for each in found)])


class ProcessorShares:
    """Measures the CPU time of teachers, validation and exchanges in this process, relative to that of training.

    These shares are only reported. Virtual time omits the encoding and decoding of frames, so it would show exchanges as
    free."""

    def __init__(self, stopwatch: Stopwatch) -> None:
        self._stopwatch = stopwatch
        self._since_s = time.process_time()
        self._seconds: defaultdict[Activity | None, float] = defaultdict(float)
        self._training_s = 0.0  # the virtual training time reported so far
        self._reported = dict.fromkeys(_MEASURED, 0.0)

    def lap(self) -> None:
        """Call this whenever the stopwatch reads its clock, which it does before each change of its activity."""
        now_s = time.process_time()
        self._seconds[self._stopwatch.activity] += now_s - self._since_s
        self._since_s = now_s

    def measured(self, spent: TimeSpent) -> TimeSpent:
        """Return `spent` with the times of teachers, validation and exchanges in their measured proportion to training."""
        self._training_s += spent.training_s
        scale = self._training_s / self._seconds["training"] if self._seconds["training"] else 0.0
        added = {each: max(0.0, scale * self._seconds[each] - self._reported[each]) for each in _MEASURED}
        self._reported = {each: self._reported[each] + added[each] for each in _MEASURED}
        teachers_s, validation_s, exchanges_s = (round(added[each], 4) for each in _MEASURED)
        return replace(spent, teachers_s=teachers_s, validation_s=validation_s, exchanges_s=exchanges_s)
