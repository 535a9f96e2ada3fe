"""Protects the results of an earlier release. Its sums cannot be followed, so a start on them makes a new fit."""

from __future__ import annotations

import shutil
from pathlib import Path

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.core.files.private import make_folder
from p2pcodistill.core.runfolder import BASELINE_FOLDER, GLOBAL_MODEL_FILE, RECOMMENDATION_FILE, RunPaths
from p2pcodistill.core.words import named
from p2pcodistill.errors import ConfigError
from p2pcodistill.migrations.run_folder import name_of_earlier_fit
from p2pcodistill.training.tasks.model_folder import read_json
from p2pcodistill.training.tasks.table.exact_model import (
    COEFFICIENTS_FILE,
    SITE_INTERCEPTS_FILE,
    is_of_earlier_release,
)

_RESULTS = (
    "*model",
    "*predictions.*",
    "table1.*",
    BASELINE_FOLDER,
    RECOMMENDATION_FILE,
    SITE_INTERCEPTS_FILE,
)


def keep_earlier_fit(spec: GroupSpec) -> Path | None:
    """If the run folder has such results, copy them once, and return where to.

    Raises ConfigError if the new fit would lack a retired member's rows although nobody has asked for one, and OSError.
    """
    model = spec.model_path.with_suffix("")
    if not is_of_earlier_release(model):
        return None
    if spec.global_model is not None and (model / GLOBAL_MODEL_FILE).is_file():
        fitted = read_json(model / GLOBAL_MODEL_FILE)
        members = {*fitted.get("members", ())}
        stands = fitted.get("stage") == spec.global_model.stage and members.isdisjoint(spec.former.revoked)
        if stands and (retired := members.intersection(spec.former.retired)):
            raise ConfigError(
                f"the fit in {model} is finished, and stays as an earlier release made it. A new one would lack the rows "
                f"of {', '.join(map(named, sorted(retired)))}, and show their totals by difference: for that, see "
                "`p2pcodistill continue --help`"
            )
    kept = RunPaths(model.parent).aside / name_of_earlier_fit((model / COEFFICIENTS_FILE).read_bytes())
    if not kept.exists():
        partial = kept.with_name(f"{kept.name}.part")
        shutil.rmtree(partial, ignore_errors=True)
        make_folder(partial)
        for pattern in _RESULTS:
            for path in model.parent.glob(pattern):
                if path.is_dir():
                    shutil.copytree(path, partial / path.name)
                else:
                    shutil.copy(path, partial)
        partial.rename(kept)
    return kept
