"""The reference loop as a job that the user launches on any number of machines, and which attaches to the site's node."""

from __future__ import annotations

import json
import os
from pathlib import Path

from p2pcodistill.assembly.config import GroupSpec, NodeConfig, Place
from p2pcodistill.core.config.site import JOB_KEY_VARIABLE, NODE_VARIABLE
from p2pcodistill.core.config.strict import defaults_of
from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.core.files.private import FOLDER_MODE
from p2pcodistill.core.group.job.key import is_in_job
from p2pcodistill.core.runfolder import CONFIG_FILE, RunPaths, open_job_folder, require_own, require_same_run
from p2pcodistill.errors import ConfigError


def prepare_job(config: NodeConfig, base_folder: Path, folder: Path) -> GroupSpec:
    """What this rank trains, with `folder` for checkpoints and the model. Paths in `config` start from `base_folder`.

    Raises ConfigError if the site takes no job or no node is named, and RunFolderError if the folder is of another training.
    """
    if config.job.listen is None:
        raise ConfigError(
            f'{config.name} takes no job: add a table [job] with listen = "tcp://0.0.0.0:5610" to its file'
        )
    if not is_in_job():
        raise ConfigError(
            f"a job has to find its node: set {NODE_VARIABLE} to tcp://HOST:PORT, and {JOB_KEY_VARIABLE} to the file that "
            "`p2pcodistill node FILE --job-key` writes"
        )
    paths = RunPaths(folder.absolute())
    _claim_folder(config, paths)
    members = config.training_members
    return GroupSpec.without_node(  # the node tells the teachers when the job attaches
        config,
        paths,
        run=config.run,
        global_model=config.global_model,
        sums=config.sums,
        result=config.result_in(paths.path),
        task=config.task.located_in(base_folder).of_member(members.index(config.name), len(members)),
        place=Place.of(config),
    )


def _claim_folder(config: NodeConfig, paths: RunPaths) -> None:
    """Describe the training in its folder, so that no other resumes from its checkpoints."""
    description = config.model_dump(mode="json", include={"run", "name", "task", "training"})
    require_own(paths.path)
    is_news = require_same_run(
        paths.path,
        description,
        defaults={"task": defaults_of(config.task), "training": defaults_of(config.training)},
        may_change=[f"training.{key}" for key in description["training"] if key.endswith("_interval_steps")],
    )
    open_job_folder(paths.path)
    paths.training.mkdir(FOLDER_MODE, exist_ok=True)
    if is_news and os.environ.get("RANK", "0") == "0":
        write_durably(paths.path / CONFIG_FILE, (json.dumps(description, indent=2) + "\n").encode())
