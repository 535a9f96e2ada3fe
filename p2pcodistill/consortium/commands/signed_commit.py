"""The commit of a model on the hub, which the lead signs into the run's file: a branch can move after a site has agreed."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Any

from p2pcodistill.cli.output import tell
from p2pcodistill.consortium.commands.signing import Signing
from p2pcodistill.consortium.site_file import set_key
from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.errors import ConfigError, UserError


def commit_to_sign(settings: Mapping[str, Any]) -> str | None:
    """Ask the hub, or else its cache, what the model of a run is now.

    Args:
        settings: The run's settings, which have been checked.

    Returns:
        The commit for `task.revision`. None if the run takes no model from the hub, or if the commit cannot be found
        out: the lead is then told so, and may be working without a network.
    """
    task = settings.get("task", {})
    if (name := task.get("pretrained")) is None:
        return None
    from p2pcodistill.training.tasks.fine_tuning.hub import commit_of  # late: it loads the readers of data

    revision = task.get("revision", "main")
    try:
        return commit_of(name, revision)
    except UserError as error:
        tell(f"Warning: {error}.")
        tell(
            f"So the commit of {name} is not confirmed, and each site loads what revision {revision} is at its first start. "
            "Correct this, and run `p2pcodistill invite` with the lead's file before you send the run's file."
        )
        return None


def sign_new_commit(lead: Signing) -> bool:
    """Sign the next list, with the commit in place of a branch, unless that would disturb a run.

    A run folder holds on to its revision, and members would have to accept again. So this is for a run that has not begun,
    and that has no other member yet, or new settings anyway.

    Args:
        lead: At work on the run's file, as it has been edited.

    Returns:
        Whether a list has been signed.

    Raises:
        UserError: As `Signing.sign`.
    """
    config, settings = lead.config, lead.run_file.settings
    is_new = config is not None and config.consortium and config.consortium.agreed != lead.former.settings
    has_begun = lead.run_folder is not None and lead.run_folder.exists()
    if has_begun or not (is_new or len(lead.former.members) == 1):
        return False
    commit = commit_to_sign(settings)
    if commit is None or commit == settings["task"].get("revision"):
        return False
    before = lead.run_path.read_bytes()
    with contextlib.suppress(
        ConfigError
    ):  # signing keeps the comments of a file that has these settings already
        set_key(lead.run_path, "task.revision", commit)
    try:
        lead.sign(settings={**settings, "task": settings["task"] | {"revision": commit}})
    except UserError:
        write_durably(lead.run_path, before, mode=0o666)
        raise
    return True
