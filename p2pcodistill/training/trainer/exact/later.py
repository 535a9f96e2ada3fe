"""Makes a site's own model from a saved exact regression, without a node: later, or at a site that has only received it."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import torch

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.errors import ConfigError, DataError
from p2pcodistill.own_model.choice import GLOBAL, LONE, OWN, compare_models
from p2pcodistill.own_model.recommendation import digest_in
from p2pcodistill.training.config.table import TableConfig
from p2pcodistill.training.regression.at_home import OtherSites
from p2pcodistill.training.tasks.table.exact_model import Regression
from p2pcodistill.training.tasks.table.exact_rows import ExactRows
from p2pcodistill.training.tasks.table.saved import SavedTableModel
from p2pcodistill.training.trainer.exact.home import ExactHome, read_other_sites
from p2pcodistill.training.trainer.home.verdict import announce


def pool_saved(spec: GroupSpec, model: Path, report: Callable[[Event], None], *, is_run: bool) -> None:
    """Save the own and the lone model of the regression `model` beside the `model_path` of `spec`, and recommend one.

    If that `is_run`, these are the models that its node would have made. Otherwise, only the site's rows tell how far it
    differs from the others. Raises UserError.
    """
    config, folder = spec.task, spec.model_path.parent
    if not isinstance(config, TableConfig):
        raise ConfigError(f"{model} has a regression, but names the task {config.name}: copy all of it again")
    saved = SavedTableModel(config, model, torch.device("cpu"))
    assert isinstance(saved.model, Regression)
    rows = ExactRows.of(config, saved.features)
    home, digest = ExactHome(rows, saved.model, folder), digest_in(model) if is_run else ""
    if not is_run:
        others = OtherSites.received(saved.model.parameters_KD.ravel(), saved.model.design, home.sample)
    elif (kept := read_other_sites(spec.training_folder, digest)) is None:
        raise ConfigError(
            f"{folder} has nothing of other sites beside its model: run its node again, or add DATA and --out"
        )
    elif kept[1] != rows.digest:
        raise DataError(
            "this site's rows have changed since the fit: restore them, or name the new ones as DATA, with --out"
        )
    else:
        others = kept[0]
    for _ in home.make(others, LONE, OWN):
        pass
    unknown = dict.fromkeys((OWN, GLOBAL, LONE), float("nan"))
    compared = home.compared[0] if home.compared else compare_models(unknown, loss_name="loss")
    announce(compared, folder, digest, report, global_model=model)
