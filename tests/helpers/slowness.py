"""The tests that `make quick` leaves out: those with real sites in `integration/`, and those in `slow.txt`.

That file lists what took a second or more in a run of `make test ARGS=--record-slow`, as any test does that starts a
process with PyTorch. A new test counts as quick until the next such run.
"""

from __future__ import annotations

import functools
from pathlib import Path

import pytest

LIST = Path(__file__).parents[1] / "slow.txt"
FOLDER = "tests/integration/"
LIMIT_S = 1.0
_HEAD = "# Left out by `make quick`. Written by `make test ARGS=--record-slow`; see slowness.py.\n"


@functools.cache
def listed() -> set[str]:
    """Files, and single tests."""
    return set(LIST.read_text(encoding="utf-8").splitlines()[1:])


def is_slow(nodeid: str) -> bool:
    return nodeid.startswith(FOLDER) or not listed().isdisjoint((nodeid, _file_of(nodeid)))


class Recorder:
    """A plugin that writes the list anew for the files that have run."""

    def __init__(self) -> None:
        self._files: set[str] = set()
        self._slow: set[str] = set()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._files.add(file := _file_of(report.nodeid))
        if report.duration >= LIMIT_S and not file.startswith(FOLDER):
            # If only the test that has set up a slow fixture were left out, the next one would set it up.
            self._slow.add(
                file if report.when == "setup" and report.duration >= 3 * LIMIT_S else report.nodeid
            )

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        root = session.config.rootpath
        kept = {
            each
            for each in listed()
            if _file_of(each) not in self._files and (root / _file_of(each)).exists()
        }
        found = {each for each in self._slow if each == _file_of(each) or _file_of(each) not in self._slow}
        LIST.write_text(_HEAD + "".join(f"{each}\n" for each in sorted(kept | found)), encoding="utf-8")


def _file_of(nodeid: str) -> str:
    return nodeid.partition("::")[0]
