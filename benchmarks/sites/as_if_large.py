"""Lets the small members of a simulation work as those with a large model do, with a delay that is the same in every run."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator
from unittest import mock

from p2pcodistill.core.checkpoint import fragments
from p2pcodistill.federated.global_model import launching, vectors
from p2pcodistill.federated.global_model.background import BackgroundWorker


class DelayedBackground(BackgroundWorker):
    """Each job is done when the training thread has found it busy `num_steps` times, or waits for it."""

    def __init__(self, num_steps: int, *_: object) -> None:
        super().__init__()
        self._num_steps, self._num_left = num_steps, 0
        self._waiting: Callable[[], None] | None = None

    def start(self, job: Callable[[], None]) -> None:
        """See `BackgroundWorker`."""
        self._waiting, self._num_left = job, self._num_steps

    def is_busy(self) -> bool:
        """See `BackgroundWorker`."""
        self._num_left -= 1
        return self._waiting is not None and self._num_left >= 0

    def collect(self) -> None:
        """See `BackgroundWorker`."""
        job, self._waiting = self._waiting, None
        if job is not None:
            super().start(job)
            super().collect()


@contextlib.contextmanager
def as_if_large(delay_steps: int, piece: int = vectors.PIECE) -> Iterator[None]:
    """What members that join meanwhile contribute or take in reaches their weights `delay_steps` later, at least one."""
    with (
        mock.patch.multiple(vectors, LARGE=0, PIECE=piece),
        mock.patch.object(launching, "background_for", functools.partial(DelayedBackground, delay_steps - 1)),
    ):
        yield


@contextlib.contextmanager
def in_fragments(max_weights: int) -> Iterator[None]:
    """Models that join meanwhile are cut into fragments if they have more weights than this."""
    with mock.patch.object(fragments, "MAX_FRAGMENT_WEIGHTS", max_weights):
        yield
