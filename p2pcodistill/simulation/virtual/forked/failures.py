"""Passes the error of a failed job of scripts from the job's process to the process of `simulate`, through a file."""

from __future__ import annotations

import json
from pathlib import Path

from p2pcodistill.errors import ConfigError, GroupError, MachineError, NeedsRealNodesError, UserError
from p2pcodistill.simulation.jobs import Job

_KINDS = (NeedsRealNodesError, GroupError, ConfigError, MachineError, UserError)
"""An error is stored as the first of these types of which it is an instance."""


def _path_of(job: Job, folder: Path) -> Path:
    return folder / job.run / f".failure-{job.sites[0].name}"


def note_failure(job: Job, folder: Path, error: UserError) -> None:
    """Write `error` to a file in the run folder."""
    kind = next(number for number, each in enumerate(_KINDS) if isinstance(error, each))
    _path_of(job, folder).write_text(json.dumps([kind, str(error)]), encoding="utf-8")


def take_failure(job: Job, folder: Path) -> UserError | None:
    """Return the error that `note_failure` has written, if any, and delete its file."""
    if not (path := _path_of(job, folder)).exists():
        return None
    kind, message = json.loads(path.read_bytes())
    path.unlink()
    return _KINDS[kind](message)
