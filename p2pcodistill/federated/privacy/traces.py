"""What run folders show of the steps that were charged: a second record, against which a ledger from a backup shows up.

The log tells of a run's first step, its last, and each hundredth part between, so a folder never shows too many steps.
"""

from __future__ import annotations

import json
import re
import zlib
from collections.abc import Iterator
from pathlib import Path

from p2pcodistill.core.runfolder import CONFIG_FILE, STUDY_FILE, RunPaths
from p2pcodistill.core.telemetry.log import read_events
from p2pcodistill.core.telemetry.records import EventTypes
from p2pcodistill.errors import RunFolderError
from p2pcodistill.federated.privacy import events
from p2pcodistill.federated.privacy.events import PrivacySpent

_CHECKPOINT = re.compile(r"step-(\d{8,18})")

_EVENTS = EventTypes([events])


def logged_spending(run_folder: Path) -> PrivacySpent | None:
    """The most that the log in `run_folder` has ever told of; None if it tells of no step. Raises RunFolderError."""
    if (run_folder / STUDY_FILE).exists():
        of_runs = (logged_spending(file.parent) for file in run_folder.glob(f"*/{CONFIG_FILE}"))
        return max(filter(None, of_runs), key=lambda each: each.num_charged, default=None)
    path = RunPaths(run_folder).events
    try:
        told = [
            _EVENTS.from_record(record)
            for record in read_events(path)
            if record.get("event") == PrivacySpent.name and _EVENTS.is_training_record(record)
        ]
    except (OSError, EOFError, zlib.error) as error:
        raise RunFolderError(
            f"cannot read the log {path}, which tells what privacy has been spent ({error}): make it readable"
        ) from None
    begun = [each for each in told if isinstance(each, PrivacySpent) and each.num_charged]
    return max(begun, key=lambda each: each.num_charged, default=None)


def last_checkpoint_step(run_folder: Path) -> int:
    """The step of the newest training checkpoint in `run_folder`, or 0."""
    names = (path.name for path in RunPaths(run_folder).training.glob("step-*"))
    return max((int(found[1]) for name in names if (found := _CHECKPOINT.fullmatch(name))), default=0)


def other_runs(run_folder: Path, site: str, run: str) -> Iterator[tuple[str, PrivacySpent]]:
    """The other private runs of `site` whose folders lie beside that of its `run`, each with what its log tells. Raises
    RunFolderError."""
    for file in sorted(run_folder.parent.glob(f"*/{CONFIG_FILE}")):
        try:
            described = json.loads(file.read_bytes())
            is_other = described["privacy"] is True and described["name"] == site and described["run"] != run
        except OSError, ValueError, KeyError, TypeError:  # not a run folder, or that of another user
            continue
        if is_other and (spent := logged_spending(file.parent)) is not None:
            yield str(described["run"]), spent
