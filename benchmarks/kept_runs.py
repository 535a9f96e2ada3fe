"""Keeps each finished run of a benchmark in runs/, so that a command at the same commit goes on where it was stopped."""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Callable
from typing import Any

from benchmarks.origin import ROOT, current_commit
from p2pcodistill.core.files.atomic import write_whole

FOLDER = ROOT / "runs"


class KeptRuns:
    """The runs of `benchmark` with these `settings`, such as the path of its data."""

    def __init__(self, benchmark: str, settings: str) -> None:
        commit = current_commit("benchmarks/*.py", "examples/*.py")
        self.is_committed = commit.isalnum()  # a remark says that the code is not that of a commit
        self._folder = FOLDER / benchmark / f"{commit}-{hashlib.sha256(settings.encode()).hexdigest()[:8]}"

    def has(self, case: str) -> bool:
        """Whether this code has measured the `case`."""
        return self.is_committed and (self._folder / f"{case}.json").exists()

    def result(self, case: str, measure: Callable[..., dict[str, Any]], *arguments: Any) -> dict[str, Any]:
        """What `measure(*arguments)` returns, or has returned for this `case` before."""
        file = self._folder / f"{case}.json"
        if not self.has(case):
            found = measure(*arguments)
            self._folder.mkdir(parents=True, exist_ok=True)
            write_whole(file, json.dumps(found).encode())
        return dict(json.loads(file.read_text()))


def cpu_s() -> float:
    """The processor time of this process, and of those that it has waited for."""
    return sum(os.times()[:4])
