"""Fixtures for tests that look at the results of simulations, not at processes."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, redirect_stderr
from pathlib import Path
from typing import TextIO
from unittest import mock

import pytest
from matplotlib.figure import Figure
from matplotlib.layout_engine import ConstrainedLayoutEngine

from p2pcodistill.simulation.files import SCENARIO_FILE
from p2pcodistill.simulation.scenario.loading import load_scenario
from p2pcodistill.simulation.virtual import job, pool

_RENDER = Figure.savefig


class WorkerHere:
    """Replaces a worker process: runs jobs in this process."""

    is_alive = True

    def __init__(self, folder: Path, _log: Path, _number: int, _lock: object) -> None:
        self.scenario, self.folder = load_scenario(folder / SCENARIO_FILE), folder

    def begin(self, index: int, *, num_threads: int, log: Path) -> None:
        del num_threads  # the number in this process stays as it is
        with log.open("a") as printed, redirect_stderr(printed):
            self.status = job.do_job(self.scenario, self.folder, index, num_threads=1)

    def poll(self) -> int:
        return self.status

    def end(self) -> None:
        pass


@pytest.fixture(scope="session")
def in_process() -> Callable[..., int]:
    """Calls `simulate` or `resume` with the given arguments, and runs the jobs, which must be in virtual time, in this
    process.

    It has already imported torch, which takes longer than a small job.
    """

    def call(function: Callable[..., int], *arguments: object, **options: object) -> int:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(pool, "Worker", WorkerHere)
            patch.setattr(pool, "POLL_INTERVAL_S", 0.0)
            return function(*arguments, **options)

    return call


@pytest.fixture(scope="module", autouse=True)
def unrendered() -> Iterator[None]:
    """Figures are only rendered for tests that look at them, because each takes a third of a second, half of it to find room
    for every label."""

    def save(_figure: Figure, target: Path | TextIO, **_options: object) -> None:
        if isinstance(target, Path):
            target.write_bytes(b"")
        else:
            target.write("<svg></svg>")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Figure, "savefig", save)
        patch.setattr(ConstrainedLayoutEngine, "execute", lambda *_: None)
        yield


@pytest.fixture(scope="session")
def rendering() -> Callable[[], AbstractContextManager[object]]:
    """Makes a context in which figures are rendered."""
    return lambda: mock.patch.object(Figure, "savefig", _RENDER)


@pytest.fixture
def rendered(rendering: Callable[[], AbstractContextManager[object]]) -> Iterator[None]:
    """Figures are rendered throughout this test."""
    with rendering():
        yield
