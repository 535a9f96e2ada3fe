"""Where a library's trainer has saved a site's models in its own format, which needs no p2pcodistill to load.

This is a file in the run folder, and no event, because a script may save its model when its link to the node has closed.
"""

from __future__ import annotations

import contextlib
import json
import os
from pathlib import Path
from typing import Literal

from p2pcodistill.core.config.site import RUN_FOLDER_VARIABLE
from p2pcodistill.core.files.atomic import write_whole

EXPORTS_FILE = "exports.json"
Export = Literal["kept", "script", "own"]
"""The run's model as the trainer has saved it, as the script has, and the site's own model."""


def note_export(which: Export, path: Path, step: int) -> None:
    """On rank 0: `path` has this model of the training that has ended after `step` updates."""
    if (folder := _run_folder()) is not None:
        places = read_exports(folder, step) | {which: path.resolve()}
        # The run folder may be moved.
        paths = {
            name: str(each.relative_to(folder) if each.is_relative_to(folder) else each)
            for name, each in places.items()
        }
        with contextlib.suppress(OSError):
            write_whole(
                folder / EXPORTS_FILE, json.dumps({"version": 1, "step": step, "paths": paths}).encode()
            )


def forget_exports() -> None:
    """On rank 0, when training begins."""
    if (folder := _run_folder()) is not None:
        with contextlib.suppress(OSError):
            (folder / EXPORTS_FILE).unlink()


def read_exports(run_folder: Path, step: int) -> dict[str, Path]:
    """Those of the training that has ended after `step` updates, as far as they are still there."""
    try:
        noted = json.loads((run_folder / EXPORTS_FILE).read_bytes())
        places = {name: run_folder / each for name, each in noted["paths"].items() if noted["step"] == step}
        return {name: each for name, each in places.items() if each.exists()}
    except OSError, ValueError, LookupError, TypeError, AttributeError, RecursionError:
        return {}


def _run_folder() -> Path | None:
    return Path(named).resolve() if (named := os.environ.get(RUN_FOLDER_VARIABLE)) else None
