"""Keeps all runs of a script's simulation on one version of the user's code, also when it is resumed."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from pathlib import Path

from p2pcodistill.assembly.mirror.additions import Additions
from p2pcodistill.assembly.mirror.originals import mirrored
from p2pcodistill.assembly.mirror.snapshot import ProjectSnapshot
from p2pcodistill.errors import RunFolderError
from p2pcodistill.report.results import RESULT_FILE
from p2pcodistill.simulation.files import REPLACED_FOLDER, SNAPSHOT_FOLDER, move_to_replaced
from p2pcodistill.simulation.finished import has_finished_jobs, set_all_aside
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.scripts.job import originals_of
from p2pcodistill.simulation.scripts.written import written_files
from p2pcodistill.simulation.search import SEARCH_FILE, SEARCH_FOLDER

_MAX_NAMED = 5


def settle_code(scenario: ScenarioConfig, folder: Path, started_in: Path) -> list[str]:
    """Give the simulation in `folder` the snapshot from which its remaining runs are made, and return lines for the user.

    If code has changed that finished runs have used, all runs are set aside, unless a search has made its choice with that
    code. A simulation that has finished runs without a snapshot gets none. Raises ConfigError and RunFolderError.
    """
    snapshot, run_root = ProjectSnapshot(folder / SNAPSHOT_FOLDER), folder.resolve().parent
    stages = [each for each in (folder, folder / SEARCH_FOLDER) if has_finished_jobs(each)]
    if stages and not snapshot.exists:
        return []
    originals, lines = originals_of(scenario, started_in), []
    try:
        code, others = snapshot.changed(scenario.group.script) if stages else ([], [])
        is_script_gone = scenario.group.script is not None and originals.script is None
        if snapshot.exists and (is_script_gone or (stages and not code)):
            additions = snapshot.extend(originals, run_root, _outputs_of(folder))
            return _describe(others, additions, started_in)
        if code and scenario.search is None and (folder / SEARCH_FILE).exists():
            raise RunFolderError(
                f"{_changed(code, started_in)}, and the search has chosen the settings in {folder} for the earlier "
                "code: start a new simulation, or undo the change"
            )
        if code:
            (folder / RESULT_FILE).unlink(missing_ok=True)
            for stage in stages:
                set_all_aside(stage)
            lines = [
                f"{_changed(code, started_in)}, so all runs begin anew; the finished ones are in {folder / REPLACED_FOLDER}"
            ]
        if snapshot.exists and (code or any(written_files(folder).values())):  # to restore these from
            move_to_replaced(snapshot.folder)
        snapshot.take(originals, run_root)
    except OSError as error:
        raise RunFolderError(f"cannot copy the project to {snapshot.folder}: {error.strerror}") from None
    finally:
        originals.release()
    return lines


def _outputs_of(folder: Path) -> Callable[[Path], bool]:
    """Whether a run has written a path, in its mirror or among the originals."""
    sites = [mirror.parent for each in (folder, folder / SEARCH_FOLDER) for mirror in each.glob("*/*/mirror")]
    written = {each for path in map(Path, written_files(folder)) for each in (path, *path.parents)}
    return lambda path: path in written or any(os.path.lexists(mirrored(site, path)) for site in sites)


def _describe(changed: Sequence[Path], additions: Additions, started_in: Path) -> list[str]:
    lines = []
    if changed:
        lines.append(
            f"{_changed(changed, started_in)}, but all runs keep using the copies from the simulation's start: start a "
            "new one for the present files"
        )
    if additions.taken:
        lines.append(
            f"the remaining runs also get {_names(additions.taken, started_in)}, which the finished ones did not have"
        )
    if additions.left_out:
        lines.append(
            f"no run gets {_names(additions.left_out, started_in)}, which may be a later checkpoint or output: if the "
            "script needs that, start a new simulation"
        )
    return lines


def _changed(paths: Sequence[Path], started_in: Path) -> str:
    more = f" and {len(paths) - _MAX_NAMED} more" if len(paths) > _MAX_NAMED else ""
    return f"{_names(paths[:_MAX_NAMED], started_in)}{more} {'has' if len(paths) == 1 else 'have'} changed"


def _names(paths: Sequence[Path], started_in: Path) -> str:
    return ", ".join(
        str(path.relative_to(started_in) if path.is_relative_to(started_in) else path) for path in paths
    )
