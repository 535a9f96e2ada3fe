"""Attributes a rank's training time to activities. Timing does not synchronise with the device in an ordinary step."""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, Literal, TypeAlias, get_args

import torch

Activity: TypeAlias = Literal["training", "teachers", "validation", "exchanges", "waiting"]
ACTIVITIES: tuple[Activity, ...] = get_args(Activity)


class Stopwatch:
    """Each moment counts for one activity: that of the innermost `doing`, or else that of the last `switch`."""

    def __init__(self, clock: Callable[[], float], device: torch.device) -> None:
        self._clock, self._device = clock, device
        self._seconds = dict.fromkeys(ACTIVITIES, 0.0)
        self._stack: list[Activity | None] = [None]
        self._since_s = clock()
        self._queued: deque[tuple[Any, Any]] = deque()  # the events before and after teachers on a GPU
        self.is_paused = False

    @property
    def activity(self) -> Activity | None:
        """What this moment counts for."""
        return None if self.is_paused else self._stack[-1]

    def _lap(self) -> None:
        now_s = self._clock()
        if (activity := self.activity) is not None:
            self._seconds[activity] += now_s - self._since_s
        self._since_s = now_s

    def switch(self, activity: Activity | None) -> None:
        """Count for this from now on, unless `doing` says otherwise; with None, for nothing."""
        if activity != self._stack[0]:
            self._lap()
            self._stack[0] = activity

    @contextlib.contextmanager
    def doing(self, activity: Activity, *, waits_for_device: bool = False) -> Iterator[None]:
        """Count this context for `activity`. If that `waits_for_device` anyway, the updates that are still queued there
        do not count for it."""
        if waits_for_device:
            self.await_training()
        self._lap()
        self._stack.append(activity)
        try:
            yield
        finally:
            self._lap()
            self._stack.pop()

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Count this context for nothing, whatever `doing` says within it."""
        self.await_training()
        self._lap()
        self.is_paused = True
        try:
            yield
        finally:
            self._lap()
            self.is_paused = False

    def await_training(self) -> None:
        """Wait for what is queued on a GPU, which counts as training."""
        if self._device.type == "cuda" and "validation" not in self._stack:
            with self.doing("training"):
                torch.cuda.current_stream(self._device).synchronize()

    @contextlib.contextmanager
    def teaching(self) -> Iterator[None]:
        """Count this part of an update for the teachers. The host only queues it for a GPU, so there, events time it."""
        if self._stack[-1] != "training":
            yield
        elif self._device.type != "cuda":
            with self.doing("teachers"):
                yield
        else:
            self._collect()
            start = self._mark()
            yield
            self._queued.append((start, self._mark()))

    def _mark(self) -> Any:
        event = torch.cuda.Event(enable_timing=True)  # type: ignore[no-untyped-call]
        event.record(torch.cuda.current_stream(self._device))
        return event

    def _collect(self) -> None:
        """Move the teachers' time that the GPU has got through out of that of training."""
        while self._queued and self._queued[0][1].query():
            start, end = self._queued.popleft()
            with contextlib.suppress(Exception):  # a figure is not worth the training
                duration_s = start.elapsed_time(end) / 1000
                self._seconds["teachers"] += duration_s
                self._seconds["training"] -= duration_s

    def seconds(self, activity: Activity) -> float:
        """What it has taken so far."""
        self._lap()
        self._collect()
        return max(0.0, self._seconds[activity])
