"""The tests that `make test` leaves to `make test-all`: those in `integration/` without the mark `smoke`, and `slow.txt`.

`make test-all ARGS=--record-slow` writes that file. It lists each test that took `LIMIT_S`, as any does that starts a
process with PyTorch, and then the slowest of the others, until the rest takes `BUDGET_S`. A new test counts as quick
until the next such run.
"""

from __future__ import annotations

import functools
import itertools
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path

import pytest

LIST = Path(__file__).parents[1] / "slow.txt"
FOLDER = "tests/integration/"
LIMIT_S = 1.0
BUDGET_S = 400.0
"""On two cores, this leaves of five minutes what the imports and the tests with real nodes need."""
_HEAD = "# Left out by `make test`. Written by `make test-all ARGS=--record-slow`; see slowness.py.\n"


@functools.cache
def listed() -> set[str]:
    """Files, and single tests."""
    return set(LIST.read_text(encoding="utf-8").splitlines()[1:])


def is_slow(nodeid: str) -> bool:
    return nodeid.startswith(FOLDER) or not listed().isdisjoint((nodeid, _file_of(nodeid)))


def too_slow(seconds: Mapping[str, float]) -> set[str]:
    """Which of the tests with these durations belong on the list."""
    tests = sorted(seconds, key=seconds.__getitem__)
    totals = itertools.accumulate(seconds[test] for test in tests)
    return {
        test
        for test, total in zip(tests, totals, strict=True)
        if seconds[test] >= LIMIT_S or total > BUDGET_S
    }


class Recorder:
    """A plugin that writes the list anew for the files that have run."""

    def __init__(self) -> None:
        self._files: set[str] = set()
        self._slow_files: set[str] = set()
        self._seconds: dict[str, float] = defaultdict(float)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._files.add(file := _file_of(report.nodeid))
        if file.startswith(FOLDER):
            return
        self._seconds[report.nodeid] += report.duration
        # If only the test that has set up a slow fixture were left out, the next one would set it up.
        if report.when == "setup" and report.duration >= 3 * LIMIT_S:
            self._slow_files.add(file)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        root = session.config.rootpath
        kept = {
            each
            for each in listed()
            if _file_of(each) not in self._files and (root / _file_of(each)).exists()
        }
        others = {
            test: each for test, each in self._seconds.items() if _file_of(test) not in self._slow_files
        }
        found = self._slow_files | too_slow(others)
        LIST.write_text(_HEAD + "".join(f"{each}\n" for each in sorted(kept | found)), encoding="utf-8")


def _file_of(nodeid: str) -> str:
    return nodeid.partition("::")[0]
