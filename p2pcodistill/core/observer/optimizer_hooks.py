"""The library's only global hooks on optimizers. They report the steps of all optimizers in this process, including those
that a script has not passed to `join`."""

from __future__ import annotations

import functools
import itertools
import threading
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

from torch.optim.optimizer import (
    Optimizer,
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from p2pcodistill.core.distributed.devices import is_capturing


class StepListener(Protocol):
    """Is called for every optimizer step that is neither compiled nor part of a CUDA graph."""

    def on_step(self, optimizer: Optimizer, *, is_done: bool, has_closure: bool) -> None:
        """Called before the step, and again when it `is_done`."""


class StepListeners:
    """Holds weak references to the listeners. The hooks are never removed, since that could disturb another thread's
    step."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._listeners: weakref.WeakSet[StepListener] = weakref.WeakSet()
        self._ticks = itertools.count()
        self._last_ticks: weakref.WeakKeyDictionary[Optimizer, int] = weakref.WeakKeyDictionary()
        self._is_recording = False
        register_optimizer_step_pre_hook(functools.partial(self._call, is_done=False))
        register_optimizer_step_post_hook(functools.partial(self._call, is_done=True))

    def add(self, listener: StepListener) -> None:
        """Call `listener` from the next optimizer step on."""
        with self._lock:
            self._listeners.add(listener)

    def discard(self, listener: StepListener) -> None:
        """Remove `listener`, if it was added."""
        with self._lock:
            self._listeners.discard(listener)

    def record(self) -> Callable[[], list[Optimizer]]:
        """Return a function that lists the optimizers which have made a step since this call."""
        self._is_recording, since = True, next(self._ticks)

        def stepped() -> list[Optimizer]:
            with self._lock:
                return [optimizer for optimizer, last in self._last_ticks.items() if last > since]

        return stepped

    def _call(
        self, optimizer: Optimizer, args: Sequence[object], kwargs: Mapping[str, object], *, is_done: bool
    ) -> None:
        if is_done and self._is_recording:
            with self._lock:
                self._last_ticks[optimizer] = next(self._ticks)
        if not is_capturing():
            has_closure = any(map(callable, (*args[1:], kwargs.get("closure"))))
            with self._lock:
                for each in self._listeners:
                    each.on_step(optimizer, is_done=is_done, has_closure=has_closure)


step_listeners = functools.cache(StepListeners)
