"""The background thread on which the outer steps of a large model run while training continues."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TYPE_CHECKING

from p2pcodistill.core.distributed.devices import thread_initializer
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.vectors import is_large

if TYPE_CHECKING:
    from p2pcodistill.core.codistill.exchange import MemberExchange


class BackgroundWorker:
    """Runs one job at a time. A job has exclusive use of its data until its result has been collected."""

    def __init__(self) -> None:
        self._executor = ThreadPoolExecutor(1, "p2pcodistill-member", thread_initializer())
        self._job: Future[None] | None = None
        self.is_wanted = threading.Event()
        """Set if the job should not wait for more to do."""

    def start(self, job: Callable[[], None]) -> None:
        """The last job must have been collected."""
        assert self._job is None
        self.is_wanted.clear()
        self._job = self._executor.submit(job)

    def is_busy(self) -> bool:
        """Whether `collect` would wait."""
        return self._job is not None and not self._job.done()

    def collect(self) -> None:
        """Wait for the job, if there is one, and raise what it has raised."""
        if self._job is not None:
            self.is_wanted.set()
            self._job.exception()  # if this wait is interrupted, the job still has to be collected
            job, self._job = self._job, None
            job.result()

    def close(self) -> None:
        """Let the job end, and then the thread."""
        self.is_wanted.set()
        self._executor.shutdown()


def background_for(
    num_weights: int, config: GlobalModelConfig, exchange: MemberExchange
) -> BackgroundWorker | None:
    """None if the training thread does the work itself: for a small model, in lockstep, and in virtual time."""
    is_worth_it = is_large(num_weights) and config.max_lead_intervals > 0 and exchange.folder is not None
    return BackgroundWorker() if is_worth_it else None
