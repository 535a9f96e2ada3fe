"""Runs the jobs of a simulation in the tests' process, since importing torch takes longer than a small job."""

from collections.abc import Callable
from contextlib import redirect_stderr
from pathlib import Path

import pytest

from p2pcodistill.core.runfolder import SCENARIO_FILE
from p2pcodistill.simulation.scenario.loading import load_scenario
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.virtual import job, pool


class WorkerHere:
    """Replaces a worker: runs jobs in this process."""

    def __init__(self, _scenario: ScenarioConfig, folder: Path, _lock: object, _environment: object) -> None:
        self.scenario, self.folder = load_scenario(folder / SCENARIO_FILE), folder
        self.statuses: dict[int, int] = {}

    def begin(self, index: int, *, seat: int, num_threads: int, log: Path) -> None:
        del seat, num_threads  # the number of threads in this process stays as it is
        with log.open("a") as printed, redirect_stderr(printed):
            self.statuses[index] = job.do_job(self.scenario, self.folder, index, num_threads=1)

    def wait(self) -> None:
        pass

    def poll(self, index: int) -> int:
        return self.statuses.pop(index)

    def end(self, _grace_s: float = 0.0) -> None:
        pass


def in_process(function: Callable[..., int], *arguments: object, **options: object) -> int:
    """Call `simulate`, `resume` or the like, whose jobs must be in virtual time."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(pool, "Worker", WorkerHere)
        return function(*arguments, **options)
