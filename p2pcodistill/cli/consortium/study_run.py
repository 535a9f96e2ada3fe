"""What makes an entry of a study's queue an ordinary run: its configuration, and a mirror of the site's files."""

from __future__ import annotations

import contextlib
import math
import os
from collections.abc import Iterator
from pathlib import Path

from p2pcodistill.assembly.config import NodeConfig, identity_file_of, run_folder_of
from p2pcodistill.assembly.config.study import PartOfStudy
from p2pcodistill.assembly.mirror.folders import own_folder
from p2pcodistill.assembly.mirror.guard.p2pcodistill_guard.files import MODEL_SUFFIXES
from p2pcodistill.assembly.mirror.guard.p2pcodistill_guard.reads import INHERITED_FILE
from p2pcodistill.assembly.mirror.originals import Originals, entries, mirrored
from p2pcodistill.assembly.mirror.start_files import StartFiles
from p2pcodistill.cli.mirror import environment, hidden_folder, originals_of
from p2pcodistill.cli.output import tell
from p2pcodistill.consortium.study.documents import Entry, run_name
from p2pcodistill.core.runfolder import RunPaths
from p2pcodistill.errors import GroupError
from p2pcodistill.federated.privacy.config import ledger_of
from p2pcodistill.federated.privacy.ledger import charged_before


def config_of_run(config: NodeConfig, base_folder: Path, number: int, entry: Entry) -> NodeConfig:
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
    finally:
        originals.release()


def require_no_inheritance(folder: Path) -> None:
    """A mirror cannot hide what a script writes to an absolute path. Raises GroupError if the run in `folder` has read a
    model from the time of an earlier run. Other files only get a warning, as they may be prepared data."""
    if not (note := folder / INHERITED_FILE).exists():
        return
    path = os.fsdecode(note.read_bytes())
    why = (
        f"the script has read {path}, which was written during an earlier run: let it save to a relative path, or in "
        "p2pcodistill.site().folder. If all runs are meant to read that file, `touch` it between two runs"
    )
    if path.endswith(MODEL_SUFFIXES):
        raise GroupError(why)
    tell(f"p2pcodistill: {why}")
