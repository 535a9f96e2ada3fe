"""What makes an entry of a study's queue an ordinary run: its configuration, and a mirror of the site's files."""

from __future__ import annotations

import contextlib
import json
import math
import os
from collections.abc import Iterator
from pathlib import Path

from p2pcodistill.assembly.config import NodeConfig, ledger_of
from p2pcodistill.assembly.mirror.collisions import foreseen_collision
from p2pcodistill.assembly.mirror.folders import own_folder
from p2pcodistill.assembly.mirror.guard.p2pcodistill_guard.folds import REPLACED_FILE, STOPPED_FILE
from p2pcodistill.assembly.mirror.guard.p2pcodistill_guard.reads import INHERITED_FILE
from p2pcodistill.assembly.mirror.originals import Originals, entries, mirrored
from p2pcodistill.assembly.mirror.start_files import StartFiles
from p2pcodistill.cli.mirror import environment, hidden_folder, originals_of
from p2pcodistill.consortium.study.config import PartOfStudy
from p2pcodistill.consortium.study.documents import QueueEntry, run_name
from p2pcodistill.core.config.site import identity_file_of, run_folder_of
from p2pcodistill.core.runfolder import RunPaths
from p2pcodistill.errors import SeparationError, UserError
from p2pcodistill.federated.privacy.ledger import charged_before

_DOUBTS = {
    "changed": "which has changed during an earlier run: if you did that, `touch` it between two runs. Otherwise, let "
    "the script keep it in p2pcodistill.site().folder, or add its folder to group.shared_folders",
    "replaced": "and has then saved under such a name: if the file is from a trial, it may know this run's test examples, "
    "so move it away, and have the run repeated",
}


def config_of_run(config: NodeConfig, base_folder: Path, number: int, entry: QueueEntry) -> NodeConfig:
    """One run of the study of `config`. This is the only way from the lead's values to a command. Raises UserError."""
    assert config.study is not None, "other sites have a single run"
    arguments = config.study.placed(config.group.script_arguments, entry.values)
    folder, num_charged = run_folder_of(config, base_folder) / run_name(config.run, number), 0
    if config.privacy is not None:
        ledger = ledger_of(identity_file_of(config, base_folder), config.name, config.run)
        num_charged = charged_before(ledger, folder)
    group = config.group.model_copy(update={"script_arguments": arguments})
    return config.as_part(PartOfStudy(config.run, entry.digest, num_charged), folder, group)


def mirrored_config(config: NodeConfig, base_folder: Path) -> NodeConfig:
    """A run that launches its script's copy, so that what it writes beside `__file__` is its own, too."""
    if config.group.script is None:
        return config
    script = mirrored(run_folder_of(config, base_folder), (base_folder / config.group.script).resolve())
    return config.model_copy(update={"group": config.group.model_copy(update={"script": script})})


@contextlib.contextmanager
def in_mirror(config: NodeConfig, base_folder: Path) -> Iterator[Originals]:
    """Workers that are launched within this context find the site's files, and what this run has written before."""
    folder = run_folder_of(config, base_folder)
    originals = originals_of(config, base_folder)
    earlier = [run for run in entries(folder.parent) if run.name[:-3] == folder.name[:-3] and run < folder]
    launches = [
        (begun_s, min(ended_s, RunPaths(run).events.stat().st_mtime))  # a killed node has logged no end
        for run in earlier
        for begun_s, ended_s in StartFiles(run).launches
    ]
    launches.append((math.inf, math.inf))  # whatever has changed since these is the user's doing
    try:
        require_separate(folder)
        _require_no_collision(config, originals, folder)
        originals.require_safe(folder)
        originals.lease(folder)
        with (
            own_folder(
                folder,
                originals.started_in,
                hidden_folder(config, folder),
                originals.roots,
                shared=originals.shared,
            ) as own,
            contextlib.chdir(own),
            environment(originals.environment(folder, os.environ.get("PYTHONPATH"), launches)),
        ):
            yield originals
    except UserError:
        require_separate(folder)  # to the node, that looks like a crash
        raise
    finally:
        originals.release()


def _require_no_collision(config: NodeConfig, originals: Originals, folder: Path) -> None:
    parameters = config.study.parameters if config.study else {}
    choices = [word for one in parameters.values() for word in one.choices if isinstance(word, str)]
    if file := foreseen_collision(originals, folder, [*parameters, *choices]):
        raise SeparationError(
            "collided",
            f"the script would save over {file}, which {originals.journal.author_of(file)} has written: let it save to "
            "a relative path, or in p2pcodistill.site().folder, and move that file away. If it is a cache, add its "
            "folder to group.shared_folders",
        )


def require_separate(folder: Path) -> None:
    """Raise SeparationError if the guard has ended a process of the run in `folder`."""
    if (note := folder / STOPPED_FILE).exists():
        raise SeparationError(*json.loads(note.read_bytes()))


def doubts_in(folder: Path) -> Iterator[tuple[str, str]]:
    """The cause and the words for each file of which only the user can know whether the run should have read it."""
    for cause, note in (("changed", folder / INHERITED_FILE), ("replaced", folder / REPLACED_FILE)):
        if note.exists() and (file := note.read_bytes()):  # the guard may be writing it
            yield cause, f"the script has read {os.fsdecode(file)}, {_DOUBTS[cause]}"
