"""Keeps all runs of a script's simulation on one version of the user's code, also when it is resumed."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from p2pcodistill.assembly.mirror.snapshot import Snapshot
from p2pcodistill.errors import RunFolderError
from p2pcodistill.report.results import RESULT_FILE
from p2pcodistill.simulation.files import REPLACED_FOLDER, SNAPSHOT_FOLDER, move_to_replaced
from p2pcodistill.simulation.finished import has_finished_jobs, set_all_aside
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.scripts.job import originals_of
from p2pcodistill.simulation.search import SEARCH_FOLDER

_MAX_NAMED = 5


def settle_code(scenario: ScenarioConfig, folder: Path, started_in: Path) -> list[str]:
    """Give the simulation in `folder` the snapshot from which its remaining runs are made, and return lines for the user.

    If code has changed that finished runs have used, all runs are set aside. A simulation that has finished runs without a
    snapshot gets none. Raises ConfigError and RunFolderError.
    """
    snapshot, run_root = Snapshot(folder / SNAPSHOT_FOLDER), folder.resolve().parent
    stages = [each for each in (folder, folder / SEARCH_FOLDER) if has_finished_jobs(each)]
    if stages and not snapshot.exists:
        return []
    originals, lines = originals_of(scenario, started_in), []
    try:
        code, others = snapshot.changed(scenario.group.script) if stages else ([], [])
        is_script_gone = scenario.group.script is not None and originals.script is None
        if snapshot.exists and (is_script_gone or (stages and not code)):
            snapshot.extend(originals, run_root)
            kept = "all runs keep using the copies from the simulation's start: start a new one for the present files"
            return [f"{_changed(others, started_in)}, but {kept}"] if others else []
        if code:
            (folder / RESULT_FILE).unlink(missing_ok=True)
            for stage in stages:
                set_all_aside(stage)
            move_to_replaced(snapshot.folder)
            lines = [
                f"{_changed(code, started_in)}, so all runs begin anew; the finished ones are in {folder / REPLACED_FOLDER}"
            ]
        snapshot.take(originals, run_root)
    except OSError as error:
        raise RunFolderError(f"cannot copy the project to {snapshot.folder}: {error.strerror}") from None
    finally:
        originals.release()
    return lines


def _changed(paths: Sequence[Path], started_in: Path) -> str:
    names = [
        os.path.relpath(path, started_in) if path.is_relative_to(started_in) else str(path) for path in paths
    ]
    more = f" and {len(names) - _MAX_NAMED} more" if len(names) > _MAX_NAMED else ""
    return f"{', '.join(names[:_MAX_NAMED])}{more} {'has' if len(names) == 1 else 'have'} changed"
