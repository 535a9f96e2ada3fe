"""Replaces the program of a simulation's jobs in virtual time."""

from pathlib import Path

import pytest

from p2pcodistill.simulation.virtual import worker


def play_jobs(patch: pytest.MonkeyPatch, file: Path, code: str, *, is_forked: bool = False) -> None:
    """Let each job run this `code` from `file`, with the arguments of `job_process`. Nothing is imported beforehand."""
    file.write_text(code)
    patch.setattr(worker, "JOB_PROGRAM", [str(file)])
    patch.setattr(worker, "CAN_FORK", is_forked and worker.CAN_FORK)
    patch.setattr(worker, "_imports_of", lambda *_: [])
