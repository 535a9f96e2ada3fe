"""What a script that is compared with training alone has left in its run folder: a result, and late warnings."""

from __future__ import annotations

import re
from contextlib import closing
from pathlib import Path

from p2pcodistill.assembly.mirror.guard import p2pcodistill_programs as programs
from p2pcodistill.assembly.mirror.guard.p2pcodistill_guard.reads import INHERITED_FILE
from p2pcodistill.core.runfolder import RunPaths
from p2pcodistill.core.telemetry.log import EventLog
from p2pcodistill.core.telemetry.training_events import WorkerWarned
from p2pcodistill.errors import GroupError
from p2pcodistill.own_model.events import (
    RESTORED_LATE,
    RESTORED_LATE_CODE,
    ComparisonSpoilt,
)
from p2pcodistill.report.history import SiteHistory

OLD_FILES = "move its old checkpoints away, and let it save in p2pcodistill.site().folder"
_DENIAL = re.compile("permission denied|cross-device link", re.IGNORECASE)
"""The first version of Landlock, up to Linux 5.18, answers any move or link between two folders with EXDEV."""


def require_result(script: str, run_folder: Path) -> None:
    """Raise GroupError unless the `script`, which has ended by itself, has left something to compare."""
    history = SiteHistory.read(RunPaths(run_folder).events)
    if not history.state.has_joined:
        raise GroupError(
            f"{script} never joined the other sites: add codistiller = p2pcodistill.join(model), as in "
            f"docs/how-to/training-loop.md. Its output is in {RunPaths(run_folder).group_log}"
        )
    if history.start is None:
        raise GroupError(
            f"{script} made no step: call codistiller.step() after each update. If it resumed a finished run, {OLD_FILES}"
        )
    if not history.has_result:
        raise GroupError(
            f"{script} logged no validation loss, so there is nothing to compare: pass join validate= and call finish(), or "
            'add codistiller.log(val_loss=...). Lightning needs self.log("val_loss", ...) in validation_step'
        )


def pass_on_late_warning(run_folder: Path) -> None:
    """Add to the site's events what only its script's output shows. Few scripts notice that a program has failed."""
    output = RunPaths(run_folder).group_log.read_text(errors="replace")
    spoilers = [RESTORED_LATE] if RESTORED_LATE_CODE in output else []
    spoilers += refusal_in(run_folder, output.splitlines())
    if (inherited := run_folder / INHERITED_FILE).exists():
        spoilers.append(
            f"the baseline's script has read {inherited.read_text(errors='replace')}, which has changed since the run "
            "began: let the script write in p2pcodistill.site().folder, and download its data beforehand"
        )
    warnings = []
    if (run_folder / programs.UNCONFINED_FILE).exists():
        warnings.append(
            "the script started programs, which only Linux with Landlock can keep from changing your files: set "
            f"{programs.TRUST_VARIABLE}=yes if they change none"
        )
    for event in (*map(WorkerWarned, warnings + spoilers), *map(ComparisonSpoilt, spoilers)):
        with closing(EventLog(RunPaths(run_folder).events)) as log:
            log.write(event)


def refusal_in(run_folder: Path, lines: list[str]) -> list[str]:
    """What to say of the first of the script's `lines` that tells of a confined program's denial, if any does."""
    denied = next(filter(_DENIAL.search, lines), None)
    if denied is None or not (run_folder / programs.CONFINED_FILE).exists():
        return []
    advice = "let it write in p2pcodistill.site().folder"
    if "denied" not in denied.lower():
        advice = "let it copy files to other folders instead of moving or linking them"
    return [
        f"a program of the script was refused ({denied[-200:]}): {advice}, or set "
        f"{programs.TRUST_VARIABLE}=yes, which lets programs change your files"
    ]
