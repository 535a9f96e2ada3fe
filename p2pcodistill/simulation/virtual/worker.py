"""Gives each job in virtual time a process of its own: a fork of a template that has imported what all jobs need."""

from __future__ import annotations

import contextlib
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO

from p2pcodistill.simulation.forking.fork import Fork
from p2pcodistill.simulation.forking.template import CAN_FORK, Template
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.training.config.common_keys import pretrained_of

JOB_PROGRAM: Sequence[str] = ("-m", f"{__package__}.job_process")
POLL_INTERVAL_S = 0.25
_LOCK_VARIABLE = "P2PCODISTILL_WORKERS_LOCK"


class Worker:
    """Runs jobs of the `scenario` in the run folder `folder`. Each holds `lock` as long as it lives, and ends with this
    process. `environment` has the defaults of their variables. Raises MachineError."""

    def __init__(
        self, scenario: ScenarioConfig, folder: Path, lock: IO[bytes], environment: Mapping[str, str]
    ) -> None:
        self._folder, self._lock, self._environment = folder, lock, {**environment, **os.environ}
        self._template = Template(_imports_of(scenario, folder), self._environment) if CAN_FORK else None
        self._jobs: dict[int, Fork | _Spawned] = {}

    def begin(self, index: int, *, seat: int, num_threads: int, log: Path) -> None:
        """Start the job with this index in `make_jobs`. Its output goes to `log`. Jobs that run side by side have different
        seats, which decide on their GPUs. Raises MachineError."""
        arguments = [*JOB_PROGRAM, *map(str, (self._folder, index, seat, num_threads))]
        with log.open("ab") as printed, Path(os.devnull).open("rb") as nothing:
            if self._template is None:
                self._jobs[index] = _Spawned(arguments, self._environment, printed, self._lock)
                return
            self._jobs[index] = self._template.fork(
                arguments,
                environment=self._environment,
                folder=".",
                streams=(nothing.fileno(), printed.fileno(), printed.fileno()),
                descriptors={_LOCK_VARIABLE: self._lock.fileno()},
            )

    def wait(self) -> None:
        """Wait until a job may have ended, for at most POLL_INTERVAL_S."""
        poller = select.poll()
        for job in self._jobs.values():
            poller.register(job, select.POLLIN)
        poller.poll(1000 * POLL_INTERVAL_S)

    def poll(self, index: int) -> int | None:
        """This job's exit status, which is only returned once. None while it runs."""
        if (status := self._jobs[index].poll()) is not None:
            self._jobs.pop(index).close()
        return status

    def end(self, grace_s: float = 0.0) -> None:
        """Kill the jobs and everything that they have started, after they have had `grace_s` to clean up."""
        deadline_s = time.monotonic() + grace_s
        for job in self._jobs.values():
            job.send_signal(signal.SIGTERM)
        while self._jobs and time.monotonic() < deadline_s:
            self.wait()
            for index in [*self._jobs]:
                self.poll(index)
        while self._jobs:
            self._jobs.popitem()[1].close()
        if self._template is not None:
            self._template.close()


def _imports_of(scenario: ScenarioConfig, folder: Path) -> list[str]:
    """What saves each job seconds."""
    imports = [f"from {__package__}.job import scenario_in; scenario_in({str(folder)!r})"]
    if scenario.has_script:  # whose own template has torch
        imports.append(f"import {__package__}.forked.job")
        if any(map(scenario.is_lockstep, scenario.arms)):
            imports.append(f"import {__package__}.lockstep.job")
    elif scenario.synthetic is None:
        imports += [
            "import torch._dynamo",  # every optimizer loads it
            f"import {__package__}.training_job",
            f"from p2pcodistill.training.tasks.folder import task_module; task_module({scenario.task.name!r})",
            *["import peft"] * bool(pretrained_of(scenario.task)),
        ]
    return imports


class _Spawned:
    """Like a `Fork`, on a system without the fork server. Its standard input closes with this process."""

    def __init__(
        self, arguments: Sequence[str], environment: Mapping[str, str], log: IO[bytes], lock: IO[bytes]
    ) -> None:
        self._ended, held = os.pipe()
        try:
            self._process = subprocess.Popen(
                [sys.executable, *arguments],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                env=environment,
                process_group=0,
                pass_fds=[lock.fileno(), held],
            )
        finally:
            os.close(held)
        self.poll, self.send_signal = self._process.poll, self._process.send_signal

    def fileno(self) -> int:
        return self._ended

    def close(self) -> None:
        with (
            self._process,
            contextlib.suppress(ProcessLookupError, PermissionError),
        ):  # macOS's answer for zombies
            os.killpg(self._process.pid, signal.SIGKILL)
        os.close(self._ended)
