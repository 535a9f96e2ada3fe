"""How long a run is whose file does not say: long enough for some passes over the rows of all members."""

from __future__ import annotations

import math
from typing import Any

from p2pcodistill.assembly.config.tasks.base import DataSource
from p2pcodistill.assembly.config.training import TrainingConfig
from p2pcodistill.core.config.strict import StrictModel, with_defaults
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.training.config.common_keys import pretrained_of
from p2pcodistill.training.config.table import TableConfig

_PASSES_OF_PRETRAINED = {
    "text-classification": 5.0,
    "token-classification": 5.0,
    "images": 5.0,
    "chat": 3.0,
    "language-model": 1.0,
}
_PASSES_OF_NEW_NETWORKS = 10.0


def budget_of(table: GlobalModelConfig | None) -> int:
    """The tokens after which a run with this `[global_model]` ends; 0 if its length is given in steps."""
    return (table and table.num_tokens) or 0


def choose_passes[Tables: StrictModel](tables: Tables) -> Tables:
    """A validator for a site's file and a scenario: set `training.num_passes` to what counts. Raises ConfigError."""
    found: dict[str, Any] = tables.__dict__
    training: TrainingConfig = found["training"]
    if found.get("privacy") is not None:  # its noise and its ledger are made for `num_steps`
        found["training"] = training.model_copy(update={"num_passes": 0.0} if training.num_passes else {})
    elif budget_of(found.get("global_model")):
        if training.num_passes or not training.num_steps:
            key = "num_passes" if training.num_passes else "num_steps = 0"
            raise ConfigError(
                f"global_model.num_tokens is the length of the run: remove it, or training.{key}"
            )
    elif training.num_passes and found["sums"] is None:
        raise ConfigError(
            "training.num_passes needs the number of rows of all members: add the table [sums] at all sites, or give "
            "training.num_steps instead"
        )
    elif training.num_passes and not training.num_steps:
        raise ConfigError(
            "training.num_steps = 0 makes no pass over the rows: remove it, or training.num_passes"
        )
    elif found["sums"] is not None and "num_steps" not in training.model_fields_set:
        found["training"] = with_defaults(training, {"num_passes": usual_passes(found["task"])})
    return tables


def steps_for(training: TrainingConfig, num_rows: float, num_step_rows: float, interval_steps: int) -> int:
    """The steps in which `training` makes its passes over `num_rows`, of which all members together read `num_step_rows`
    in a step. They are at least `training.num_steps`; more than that are rounded up to whole exchange intervals."""
    needed = training.num_passes * num_rows / num_step_rows if num_step_rows else 0.0
    if needed <= training.num_steps:
        return training.num_steps
    return math.ceil(needed / interval_steps) * interval_steps


def steps_in_words(training: TrainingConfig) -> str:
    """The steps of `training` that are certain before the members have summed their rows."""
    steps = f"{training.num_steps} steps"
    return f"the first {steps}" if training.num_passes else steps


def of_length(training: TrainingConfig, num_steps: int) -> TrainingConfig:
    """`training` with exactly so many steps."""
    return training.model_copy(update={"num_steps": num_steps, "num_passes": 0.0})


def usual_passes(task: DataSource) -> float:
    """The default of `training.num_passes` with `[sums]`; 0 for a task that has none."""
    if pretrained_of(task):
        return _PASSES_OF_PRETRAINED.get(task.name, 0.0)
    is_network = task.name == "images" or (isinstance(task, TableConfig) and task.hidden_sizes)
    return _PASSES_OF_NEW_NETWORKS if is_network else 0.0
