"""Keeps each finished run of a benchmark in runs/, so that a command with the same code goes on where it was stopped."""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Callable
from typing import Any

from benchmarks.origin import ROOT
from p2pcodistill.core.files.atomic import write_whole

FOLDER = ROOT / "runs"
_SOURCES = ("p2pcodistill/**/*.py", "benchmarks/**/*.py", "examples/*.py", "simulations/**/*.toml")


class KeptRuns:
    """The runs of `benchmark` with these `settings`, such as the path of its data."""

    def __init__(self, benchmark: str, settings: str) -> None:
        self._folder = FOLDER / benchmark / hashlib.sha256(settings.encode() + _code()).hexdigest()[:16]

    def has(self, case: str) -> bool:
        """Whether this code has measured the `case`."""
        return (self._folder / f"{case}.json").exists()

    def result(self, case: str, measure: Callable[..., dict[str, Any]], *arguments: Any) -> dict[str, Any]:
        """What `measure(*arguments)` returns, or has returned for this `case` before."""
        file = self._folder / f"{case}.json"
        if not self.has(case):
            found = measure(*arguments)
            self._folder.mkdir(parents=True, exist_ok=True)
            write_whole(file, json.dumps(found).encode())
        return dict(json.loads(file.read_text()))


def _code() -> bytes:
    """All that decides a figure. Committing a summary leaves it as it is."""
    return b"".join(file.read_bytes() for pattern in _SOURCES for file in sorted(ROOT.glob(pattern)))


def cpu_s() -> float:
    """The processor time of this process, and of those that it has waited for."""
    return sum(os.times()[:4])
