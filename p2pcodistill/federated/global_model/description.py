"""The file beside a saved global model that says which contributions went into it."""

from __future__ import annotations

import json
from pathlib import Path

from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.core.runfolder import GLOBAL_MODEL_FILE
from p2pcodistill.federated.global_model.events import GlobalModelFinished


def describe_global_model(folder: Path, finished: GlobalModelFinished, *, has_steps: bool = True) -> None:
    """Write that file into `folder`. Unless the model `has_steps`, it is the head from sums alone. Raises OSError."""
    members = {
        name: {
            "step": step,
            "weight": finished.weights[name],
            "has_finished": name not in (*finished.unfinished, *finished.retired, *finished.refused),
        }
        for name, step in finished.steps.items()
    }
    description = {
        "digest": finished.digest,
        "members": members,
        "left_out": finished.left_out,
        "stage": finished.stage,
        "lineage": [{"stage": int(stage), "digest": digest} for stage, digest in finished.lineage.items()],
        "trained_again_without": finished.without,
        "retired": finished.retired,
        "capped": finished.capped,
        **({} if has_steps else {"steps_discarded": True}),
    }
    write_durably(folder / GLOBAL_MODEL_FILE, json.dumps(description, indent=2).encode() + b"\n")
