"""Carries the error with which a job of scripts has ended from the job's process to that of `simulate`."""

from __future__ import annotations

import json
from pathlib import Path

from p2pcodistill.errors import ConfigError, GroupError, MachineError, NeedsRealNodesError, UserError
from p2pcodistill.simulation.jobs import Job

_KINDS = (NeedsRealNodesError, GroupError, ConfigError, MachineError, UserError)
"""The first that fits an error stands for it."""


def _path_of(job: Job, folder: Path) -> Path:
    return folder / job.run / f".failure-{job.sites[0].name}"


def note_failure(job: Job, folder: Path, error: UserError) -> None:
    """Leave `error` in the run folder."""
    kind = next(number for number, each in enumerate(_KINDS) if isinstance(error, each))
    _path_of(job, folder).write_text(json.dumps([kind, str(error)]), encoding="utf-8")


def take_failure(job: Job, folder: Path) -> UserError | None:
    """What `note_failure` has left, once."""
    if not (path := _path_of(job, folder)).exists():
        return None
    kind, message = json.loads(path.read_bytes())
    path.unlink()
    return _KINDS[kind](message)
