"""Runs the jobs of a scenario in virtual time, on as many processes as there are cores for."""

from __future__ import annotations

import contextlib
import fcntl
import signal
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from types import MappingProxyType
from typing import IO

from p2pcodistill.assembly.simulation_events import FaultInjected
from p2pcodistill.core.node.workers.group_process import BRIEF_SPINNING, log_tail
from p2pcodistill.core.telemetry.log import EventTail
from p2pcodistill.errors import FolderInUseError, GroupError
from p2pcodistill.simulation.files import node_files, remove_job, simulator_events
from p2pcodistill.simulation.jobs import Job, make_jobs, startable
from p2pcodistill.simulation.processes.watch import JobWatch
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.virtual.forked.failures import take_failure
from p2pcodistill.simulation.virtual.forked.template import ScriptTemplate
from p2pcodistill.simulation.virtual.worker import Worker

_PAUSE_PER_LOG_S = 0.02
"""The logs of hundreds of sites are read less often, or following them would take a good part of a core."""
WORKERS_LOCK = "workers.lock"
"""The jobs inherit the lock on this file, so it is free only when the last of them has ended."""
MAX_DYING_S = 60.0
_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)
_FORKABLE = {
    "OPENBLAS_NUM_THREADS": "1",
    "NUMEXPR_MAX_THREADS": "1",
    "NUMEXPR_NUM_THREADS": "1",
    "PYTORCH_NVML_BASED_CUDA_CHECK": "1",
}
"""Environment for processes that will fork: keeps libraries from starting threads or initialising CUDA beforehand."""
_FOR_TASKS = MappingProxyType(_FORKABLE | BRIEF_SPINNING)


def _wait_for_earlier_workers(lock: IO[bytes], folder: Path) -> None:
    """Take `lock`. The jobs of a simulation that was killed die after it, and write into `folder` until then."""
    deadline_s = time.monotonic() + MAX_DYING_S
    while True:
        with contextlib.suppress(BlockingIOError):
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return
        if time.monotonic() >= deadline_s:
            raise FolderInUseError(
                f"jobs of an earlier simulation are still running in {folder}: stop them first"
            )
        time.sleep(0.05)


@dataclass(slots=True)
class _Running:
    job: Job
    index: int
    seat: int
    log: Path
    tails: list[tuple[str, EventTail]]
    """(site, its event log); the site is "" for the simulator's log."""
    next_read_s: float = 0.0


class VirtualJobs:
    """The jobs of one simulation, for a single run. Those of a script need its `template`."""

    def __init__(
        self,
        scenario: ScenarioConfig,
        folder: Path,
        *,
        watch: JobWatch,
        template: ScriptTemplate | None = None,
    ) -> None:
        self._scenario, self._folder, self._watch, self._template = scenario, folder, watch, template
        self.failed: Job | None = None
        """The job whose error `run` has raised."""
        self._order = [(job.run, job.sites) for job in make_jobs(scenario)]
        self._worker: Worker | None = None
        self._running: list[_Running] = []
        self._stopped_by: signal.Signals | None = None

    def run(self, jobs: Sequence[Job], *, num_cores: int) -> signal.Signals | None:
        """Run `jobs`, in the planned order, on `num_cores`; return the signal that stopped them, or None if they finished.

        Jobs that were interrupted start again from nothing, and give the same results. Call it from the main thread. Raises
        GroupError if a job fails. All processes have ended when this returns or raises.
        """
        with (self._folder / WORKERS_LOCK).open("ab") as self._lock:
            _wait_for_earlier_workers(self._lock, self._folder)
            return self._run(list(jobs), num_cores)

    def _run(self, waiting: list[Job], num_cores: int) -> signal.Signals | None:
        handlers = {signum: signal.signal(signum, self._on_signal) for signum in _STOP_SIGNALS}
        try:
            while (waiting or self._running) and self._stopped_by is None:
                self._start(waiting, num_cores)
                self._collect()
        finally:
            if self._worker is not None:
                self._worker.end(0.0 if self._template is None else MAX_DYING_S)  # scripts have mirrors
            for signum, handler in handlers.items():
                signal.signal(signum, handler)
        return self._stopped_by

    def _on_signal(self, signum: int, _frame: object) -> None:
        self._stopped_by = self._stopped_by or signal.Signals(signum)

    def _start(self, waiting: list[Job], num_cores: int) -> None:
        if self._template is not None and (max_sites := self._template.max_sites_at_once()) is not None:
            num_cores = max(
                1, min(num_cores, max_sites * self._scenario.group.with_exported_threads().num_threads)
            )
        num_free = num_cores - sum(min(running.job.num_cores, num_cores) for running in self._running)
        for job in startable(waiting, num_free_cores=num_free, num_cores=num_cores):
            waiting.remove(job)
            self._launch(job)

    def _launch(self, job: Job) -> None:
        remove_job(job, self._folder)
        self._watch.begin(job)
        arm = self._folder / job.run
        arm.mkdir(exist_ok=True)
        index = self._order.index((job.run, job.sites))
        log = arm / f"virtual-{index}.log"
        seat = min({*range(len(self._running) + 1)} - {running.seat for running in self._running})
        if self._worker is None:
            environment = _FOR_TASKS if self._template is None else self._template.environment
            self._worker = Worker(self._scenario, self._folder, self._lock, environment)
        self._worker.begin(index, seat=seat, num_threads=job.num_threads, log=log)
        tails = [("", EventTail(simulator_events(job, self._folder)))]
        if self._scenario.synthetic is None:
            tails += [(place.site, EventTail(place.events)) for place in node_files(job, self._folder)]
        self._running.append(_Running(job, index, seat, log, tails))

    def _collect(self) -> None:
        assert self._worker is not None
        self._worker.wait()
        if self._template is not None:
            self._template.originals.require_no_writer()
        for running in list(self._running):
            status = self._worker.poll(running.index)
            if status is not None or time.monotonic() >= running.next_read_s:
                self._read_events(running)  # after `poll`, so that none are missed when the job has ended
                running.next_read_s = time.monotonic() + _PAUSE_PER_LOG_S * len(running.tails)
            if status is None:
                continue
            self._running.remove(running)
            if status != 0:
                self.failed = running.job
                raise take_failure(running.job, self._folder) or GroupError(
                    f"the arm {running.job.arm.name} (seed {running.job.seed}) ended with status {status}; "
                    f"the end of its log, {running.log}:\n{log_tail(running.log)}"
                )
            self._watch.end(running.job)

    def _read_events(self, running: _Running) -> None:
        job = running.job
        for site, tail in running.tails:
            for record in tail.read():
                if site:
                    self._watch.note(job, site, record)
                elif self._scenario.synthetic is not None:
                    self._watch.note(job, f"{len(job.sites)} sites", record)
                elif record["event"] == FaultInjected.name:
                    self._watch.note(job, record["site"], record)
