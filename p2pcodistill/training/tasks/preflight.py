"""Finds problems with a task's data before anything starts, without reading much of it; only `rehearse` reads all."""

from __future__ import annotations

import itertools
from collections.abc import Iterable
from pathlib import Path

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.config.tasks import TaskConfig
from p2pcodistill.assembly.config.tasks.base import DATA_FRAME, is_hub_source
from p2pcodistill.core.config.site import identity_file_of, run_folder_of
from p2pcodistill.core.runfolder import RunPaths, blame_machine_if_trained
from p2pcodistill.errors import DataError
from p2pcodistill.training.config.table import TableConfig
from p2pcodistill.training.data.entries import have_overlap
from p2pcodistill.training.data.folders import linked_folders
from p2pcodistill.training.tasks.folder import check_module


def require_own_data(config: NodeConfig, base_folder: Path) -> None:
    """Raise UserError if the data of the site's task is missing or unfit, as far as a quick look shows."""
    run_folder = run_folder_of(config, base_folder)
    task = config.task.located_in(base_folder)
    with blame_machine_if_trained(run_folder):
        require_data(
            task,
            own_files=(identity_file_of(config, base_folder), run_folder),
            batch_size=config.training.batch_size,
            num_ranks=config.group.num_ranks,
        )
        if config.privacy is not None:
            from p2pcodistill.training.tasks.guesses import refuse_guesses  # late: few nodes need the readers

            refuse_guesses(task, [path for path in task.data if not is_hub_source(path)])


def rehearse(config: NodeConfig, task: TaskConfig, run_folder: Path) -> list[str]:
    """For the commands that prepare a site: read all rows of a table as its workers will, and say what they will fit; no
    lines for other tasks. `task` is the site's, with absolute paths. Raises DataError for what the workers would refuse."""
    if not isinstance(task, TableConfig):
        return []
    # Late: it needs numpy and torch, which nodes do without.
    from p2pcodistill.training.tasks.table import rehearsal

    return rehearsal.rehearse(config, task, RunPaths(run_folder).training)


def require_data(
    task: TaskConfig, *, batch_size: int, num_ranks: int, own_files: Iterable[Path] = ()
) -> None:
    """Raise DataError if data of `task` is missing or, judging by the files' sizes, too small, or if it includes one of the
    node's `own_files`. Paths must be absolute."""
    unlabelled = task.unlabelled_data
    _require_paths([*task.data, *task.held_out, *(task.shared.data if task.shared is not None else ())])
    refuse_own_files([*task.data, *task.held_out, *unlabelled], own_files)
    require_apart([*task.data, *unlabelled], task.held_out)
    if not task.held_out:
        require_unlabelled_apart(unlabelled, task.data, "task.held_out")
    if (check_data := check_module(task.name).check_data) is not None:
        check_data(task, batch_size=batch_size, num_ranks=num_ranks)


def refuse_own_files(data: Iterable[Path], own_files: Iterable[Path]) -> None:
    """Raise DataError if `data` includes a file or folder of our own: a secret key, or the logs of runs."""
    own_places = [path.resolve() for path in own_files]
    for path in data:
        if is_hub_source(path):
            continue
        folders = {path.resolve(), *linked_folders(path)}
        for own in own_places:
            if not folders.isdisjoint((own, *own.parents)):
                raise DataError(
                    f"{path} includes {own}, which is no data: list folders or files that only have data"
                )


def is_read_early(task: TaskConfig) -> bool:
    """Whether `require_data` looks into the data of `task`, rather than only for it."""
    has_reader = check_module(task.name).check_data is not None
    return has_reader and not any(map(is_hub_source, [*task.data, *task.held_out]))


def _require_paths(paths: Iterable[Path]) -> None:
    """Raise DataError unless all of `paths` exist. Data sets of the hub are not checked."""
    for path in paths:
        if path == DATA_FRAME:
            raise DataError(
                f"the site's file has {path} in task.data or task.held_out: give that frame to p2pcodistill.run_site in "
                "Python, or name files there"
            )
        if not is_hub_source(path) and not path.exists():
            raise DataError(f"no such file or folder: {path}")


def require_unlabelled_apart(unlabelled: Iterable[Path], data: Iterable[Path], held_out_key: str) -> None:
    """Raise DataError if unlabelled text overlaps `data`, a part of which is held out. Paths must be absolute."""
    for path, other in itertools.product(unlabelled, data):
        if have_overlap(path, other):
            raise DataError(
                f"a part of {other} is held out, but the unlabelled text {path} overlaps it: list other text in "
                f"task.unlabelled, or set {held_out_key}"
            )


def require_apart(trained_on: Iterable[Path], held_out: Iterable[Path]) -> None:
    """Raise DataError if data to evaluate on is also trained on, judging by the names. Paths must be absolute."""
    for path, other in itertools.product(trained_on, held_out):
        if have_overlap(path, other):
            raise DataError(
                f"{other} is held out, but overlaps {path}, which is trained on: list different data in one of them"
            )
