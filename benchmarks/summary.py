"""The stored summaries of benchmarks. `summaries/NAME.json` lists the runs that a benchmark's current figures come from."""

from __future__ import annotations

import json
import os
import re
import shlex
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from importlib.metadata import version
from pathlib import Path
from typing import Any

import psutil

from benchmarks.origin import current_commit, processor
from p2pcodistill import __version__

FOLDER = Path(__file__).parent / "summaries"
_IN_THE_NAME = ("figure", "case")
WATCH_S = 1.0
"""How long the processors are watched before a run. The load average would still count the benchmark before it."""


@dataclass(frozen=True)
class Run:
    """What one command measured. `figures` has the printed lines, by figure and case."""

    command: str
    commit: str
    hardware: str
    figures: dict[str, dict[str, Any]]
    note: str = ""
    version: str = ""

    @property
    def was_busy(self) -> bool:
        """Whether other programs were at work when the run began, or may have been. Older runs have the load average."""
        if cores := re.search(r"([\d.]+) cores in use", self.hardware):
            return float(cores[1]) >= 0.25
        load = re.search(r"under a load of ([\d.]+)", self.hardware)
        return load is None or float(load[1]) >= 1

    def with_lines(self, lines: Iterable[Mapping[str, Any]]) -> Run:
        """This run with the figures in these lines, except those that say `why` they were not measured."""
        figures = {
            _name_of(line): {key: value for key, value in line.items() if key not in _IN_THE_NAME}
            for line in lines
            if "why" not in line
        }
        return replace(self, figures=figures)


def _name_of(line: Mapping[str, Any]) -> str:
    return f"{line['figure']} {line.get('case', '')}".strip()


def begin(benchmark: str, arguments: Sequence[str]) -> Run:
    """A run that starts now, still without figures. Its command names data without the folders that they are in."""
    shown = [Path(each).name if os.sep in each and Path(each).exists() else each for each in arguments]
    described = Path("/proc/cpuinfo")
    vectors = " with AVX-512" * (described.exists() and "avx512f" in described.read_text())
    load = f"{sum(psutil.cpu_percent(WATCH_S, percpu=True)) / 100:.2f} cores in use before the run"
    return Run(
        command=shlex.join(["python", "-m", "benchmarks", benchmark, *shown]),
        commit=current_commit("benchmarks/*.py"),
        hardware=f"{os.cpu_count()} cores of {processor()}{vectors}, torch {version('torch')}, {load}",
        figures={},
        version=__version__,
    )


def stored(benchmark: str) -> list[Run]:
    """The runs in a benchmark's summary; none if it has no summary."""
    file = FOLDER / f"{benchmark}.json"
    return [Run(**run) for run in json.loads(file.read_text(encoding="utf-8"))] if file.exists() else []


def by_case_and_seed(runs: Iterable[Run], figure: str) -> dict[tuple[str, int], dict[str, Any]]:
    """The lines in these runs whose name is `FIGURE CASE seed N`."""
    names = ((name.split(), line) for run in runs for name, line in run.figures.items())
    return {(words[1], int(words[3])): line for words, line in names if words[0] == figure}


def store(benchmark: str, run: Run) -> Path:
    """Add a run to the summary. It replaces runs of the same command, and the figures of the same name in others."""
    others = [
        replace(old, figures={name: line for name, line in old.figures.items() if name not in run.figures})
        for old in stored(benchmark)
        if old.command != run.command
    ]
    runs = [asdict(each) for each in (*others, run) if each.figures]
    file = FOLDER / f"{benchmark}.json"
    file.write_text(json.dumps(runs, indent=2) + "\n", encoding="utf-8")
    return file
