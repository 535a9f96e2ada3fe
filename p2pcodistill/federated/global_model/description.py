"""Writes the file beside a saved global model that lists the members' contributions in it."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.core.runfolder import GLOBAL_MODEL_FILE
from p2pcodistill.federated.global_model.events import GlobalModelFinished


def describe_global_model(folder: Path, finished: GlobalModelFinished, *, has_steps: bool = True) -> None:
    """Write the file into `folder`. Unless the model `has_steps`, it is the head from sums alone. Raises OSError."""
    members = {
        name: {
            "step": step,
            "weight": finished.weights[name],
            "has_finished": name not in (*finished.unfinished, *finished.retired, *finished.refused),
        }
        for name, step in finished.steps.items()
    }
    more: dict[str, Any] = {"capped": finished.capped}
    if not has_steps:
        more["steps_discarded"] = True
    _write(folder, finished, members, more)


def describe_summed_model(folder: Path, finished: GlobalModelFinished, num_rows: int) -> None:
    """Write the file for a model that comes from sums over `num_rows`. Masks hide the members' weights. Raises OSError."""
    members = {
        name: {"step": step, "weight": None, "has_finished": True} for name, step in finished.steps.items()
    }
    _write(folder, finished, members, {"num_rows": num_rows})


def _write(
    folder: Path, finished: GlobalModelFinished, members: dict[str, Any], more: dict[str, Any]
) -> None:
    description = {
        "digest": finished.digest,
        "members": members,
        "left_out": finished.left_out,
        "stage": finished.stage,
        "lineage": [{"stage": int(stage), "digest": digest} for stage, digest in finished.lineage.items()],
        "trained_again_without": finished.without,
        "retired": finished.retired,
        **more,
    }
    write_durably(folder / GLOBAL_MODEL_FILE, json.dumps(description, indent=2).encode() + b"\n")
