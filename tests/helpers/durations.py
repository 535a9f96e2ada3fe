"""How long the tests take, as stored in `tests/durations.toml`. That decides which are slow, and the order of the files.

A file's table has the seconds of each slow test function, with all its cases, and under `quick` the sum of all others.
If it lacks `quick`, the whole file is slow. A test that is new or renamed counts as quick until the next `make durations`,
except in `integration/`, where all without the mark `smoke` are slow.

    pytest --log-durations=LOG ...            adds the durations of a run to LOG
    python tests/helpers/durations.py LOG     stores them, in place of the tables of the files that have run
"""

from __future__ import annotations

import functools
import itertools
import json
import math
import os
import platform
import statistics
import sys
import time
import tomllib
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import pytest
import tomli_w

ROOT = Path(__file__).parents[2]
FILE = ROOT / "tests/durations.toml"
FOLDER = "tests/integration/"
LIMIT_S = 1.0
"""A function is slow if its cases take this long on average, as does any that starts a process with PyTorch."""
BUDGET_S = 400.0
"""For all quick tests. On two cores, this leaves of five minutes what the imports and the tests with real nodes need."""
_QUICK = "quick"
_HEAD = "# Seconds. Written by `make durations`; see helpers/durations.py.\n"

type Tables = dict[str, dict[str, float]]


class Phase(NamedTuple):
    """The setup, call or teardown of one test, with the machine's load average at that time."""

    nodeid: str
    when: str
    seconds: float
    load: float


@functools.cache
def stored() -> Tables:
    return tomllib.loads(FILE.read_text(encoding="utf-8"))["files"]


def is_slow(nodeid: str) -> bool:
    file, function = _split(nodeid)
    table = stored().get(file, {_QUICK: 0.0})
    return file.startswith(FOLDER) or function in table or _QUICK not in table


def expected_s(nodeids: Iterable[str]) -> dict[str, float]:
    """How long these tests take in each of their files. A new file may take any time."""
    keys = defaultdict(set)
    for file, function in map(_split, nodeids):
        keys[file].add(function if function in stored().get(file, ()) else _QUICK)
    return {
        file: sum(stored()[file].get(key, 0.0) for key in chosen) if file in stored() else math.inf
        for file, chosen in keys.items()
    }


def tables_of(phases: Iterable[Phase]) -> Tables:
    """Slow are the functions that reach `LIMIT_S`, and then the slowest of the others, until the rest fits `BUDGET_S`."""
    seconds, cases, slow_files = defaultdict(float), defaultdict(set), set()
    for phase in phases:
        test = _split(phase.nodeid)
        seconds[test] += phase.seconds
        cases[test].add(phase.nodeid)
        # If only the test that has set up a slow fixture were left out, the next one would set it up.
        if test[0].startswith(FOLDER) or (phase.when == "setup" and phase.seconds >= 3 * LIMIT_S):
            slow_files.add(test[0])
    means = {test: seconds[test] / len(cases[test]) for test in seconds if test[0] not in slow_files}
    ranked = sorted((test for test in means if means[test] < LIMIT_S), key=means.__getitem__)
    totals = itertools.accumulate(seconds[test] for test in ranked)
    quick = {test for test, total in zip(ranked, totals, strict=True) if total <= BUDGET_S}
    tables: Tables = defaultdict(lambda: defaultdict(float))
    for file, function in seconds:
        tables[file][_QUICK if (file, function) in quick else function] += seconds[file, function]
    return {file: {key: round(table[key], 1) for key in sorted(table)} for file, table in tables.items()}


def store(tables: Tables, conditions: str) -> None:
    """Files that have not run keep their tables, unless they are gone."""
    kept = {file: table for file, table in stored().items() if file not in tables and (ROOT / file).exists()}
    if kept:
        conditions += f" {len(kept)} files have not run, and keep earlier figures."
    content: Mapping[str, object] = {"conditions": conditions, "files": dict(sorted((kept | tables).items()))}
    FILE.write_text(_HEAD + tomli_w.dumps(content).replace("\n\n", "\n"), encoding="utf-8")
    stored.cache_clear()


class Log:
    """A plugin that appends the durations of a run to a file. The running steps of CI thus keep their choice of tests."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        phase = Phase(report.nodeid, report.when, report.duration, os.getloadavg()[0])
        with self._path.open("a", encoding="utf-8") as log:
            print(json.dumps(phase), file=log)


def _conditions_of(phases: Sequence[Phase]) -> str:
    load = statistics.fmean([each.load for each in phases], [each.seconds for each in phases])
    return (
        f"Wall time of one parallel run on {time.strftime('%Y-%m-%d')}, with Python {platform.python_version()}, "
        f"{os.process_cpu_count()} cores and a mean load average of {load:.1f}."
    )


def _split(nodeid: str) -> tuple[str, str]:
    """The file and the function."""
    file, _, test = nodeid.partition("::")
    return file, test.partition("[")[0]


if __name__ == "__main__":
    _phases = [Phase(*json.loads(line)) for line in Path(sys.argv[1]).read_text("utf-8").splitlines()]
    store(tables_of(_phases), _conditions_of(_phases))
