"""The commit of a model on the hub, which the lead signs into the run's file: a branch can move after a site has agreed."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from p2pcodistill.cli.accept import tell
from p2pcodistill.errors import UserError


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
    from p2pcodistill.tasks.fine_tuning.hub import commit_of  # late: it loads the readers of data

    revision = task.get("revision", "main")
    try:
        return commit_of(name, revision)
    except UserError as error:
        tell(f"Warning: {error}.")
        tell(
            f"So each site will load whatever revision {revision} of {name} is at its first start. To have all load the "
            "same, correct this and run `p2pcodistill invite` with the lead's file before you send the run's file."
        )
        return None
