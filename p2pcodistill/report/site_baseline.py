"""Whether a real site's script has gained, by its run folder and that of its baseline, which lies within."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from p2pcodistill.assembly.script_events import ScriptCompared
from p2pcodistill.assembly.state import read_state
from p2pcodistill.core.files.atomic import write_whole
from p2pcodistill.core.runfolder import BASELINE_FOLDER, EVENTS_FILE, RunPaths
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.report.against_alone import against_alone
from p2pcodistill.report.arms import ArmResult
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.verdict_text import verdict_lines
from p2pcodistill.results.events import LONE, ModelTested
from p2pcodistill.results.writing import retire

_DONE_FILE = "steps-of-the-run"
_UNCHECKED = (
    "The run was started without --baseline, so this only holds if script, seed and data are unchanged."
)


def mark_done(run_folder: Path, history: SiteHistory) -> None:
    """The baseline for the run with this `history` has been trained. It no longer counts once the run is longer."""
    write_whole(run_folder / BASELINE_FOLDER / _DONE_FILE, f"{history.num_steps}\n".encode())


def set_outdated_aside(run_folder: Path) -> None:
    """Move a script's baseline away if it is that of an earlier attempt, so that nobody loads its model. Raises OSError."""
    run, folder = RunPaths(run_folder), run_folder / BASELINE_FOLDER
    lone = SiteHistory.read(folder / EVENTS_FILE)
    if lone.start_unix_s and _is_of_earlier_attempt(lone, SiteHistory.read(run.events)):
        retire(folder)


def _is_of_earlier_attempt(lone: SiteHistory, history: SiteHistory) -> bool:
    return (lone.start_unix_s or math.inf) < history.attempt_unix_s


def lone_arm(run_folder: Path, site: str) -> ArmResult:
    """The baseline within `run_folder`."""
    return ArmResult(
        "alone", "alone", 0, {site: SiteHistory.read(run_folder / BASELINE_FOLDER / EVENTS_FILE)}
    )


def compare_with_baseline(run_folder: Path, history: SiteHistory) -> dict[str, Any] | None:
    """An entry of `against_alone`; None unless a script's baseline has been trained for the run with this `history`."""
    folder, site = run_folder / BASELINE_FOLDER, history.state.site
    with contextlib.suppress(FileNotFoundError, NotADirectoryError, ValueError):
        if int((folder / _DONE_FILE).read_bytes()) == history.num_steps:
            together, lone = (
                ArmResult("together", "codistilled", 0, {site: history}),
                lone_arm(run_folder, site),
            )
            if not _is_of_earlier_attempt(lone.sites[site], history):
                (entry,) = against_alone([together, lone], "alone")
                return entry | {"is_start_checked": history.start is not None}
    return None


def baseline_events(run_folder: Path, history: SiteHistory, entry: dict[str, Any]) -> Iterator[Event]:
    """What the site's own log lacks of the baseline with this `entry`, for `status` and the site's card."""
    state = history.state
    lone = read_state(run_folder / BASELINE_FOLDER / EVENTS_FILE).own_test
    if lone is not None and not entry["why"] and all(cell.kind != LONE for cell in state.tested.values()):
        figures = {name: math.nan if value is None else value for name, value in lone.figures.items()}
        yield ModelTested(LONE, state.site, lone.digest, lone.num_rows, figures)
    compared = ScriptCompared(
        state.step, *(entry[key] for key in ("verdict", "why", "together", "alone", "sample"))
    )
    if compared != state.script_compared:
        yield compared


def baseline_lines(entry: dict[str, Any]) -> list[str]:
    """The verdict, and the metrics behind it."""
    ours, alone = entry["together"], entry["alone"]
    figures = [f"{name} {ours[name]:#.4g} (baseline {alone[name]:#.4g})" for name in ours if name in alone]
    tests = [
        f"{name} {of['together']:#.4g} (baseline {of['alone']:#.4g})"
        for name, of in entry.get("test", {}).items()
    ]
    return [
        *(
            [f"On the test data, which was not used for model selection: {', '.join(tests)}."]
            if tests
            else []
        ),
        *([f"Final validation: {', '.join(figures)}."] if figures else []),
        *verdict_lines([entry], "node"),
        *([] if entry["is_start_checked"] else [_UNCHECKED]),
    ]
