"""What `[privacy]` means for a built-in task: the defaults that it brings, and the settings that it refuses."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from p2pcodistill.assembly.config.tasks.table_format import simplified
from p2pcodistill.core.config.strict import with_defaults
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.privacy.config import (
    PrivacyConfig,
)
from p2pcodistill.training.config.common_keys import ReadsTables
from p2pcodistill.training.config.fine_tuning import SequenceTaskConfig
from p2pcodistill.training.config.images import ImagesConfig
from p2pcodistill.training.config.table import TableConfig
from p2pcodistill.training.config.text_classification import TextClassificationConfig

if TYPE_CHECKING:
    from p2pcodistill.assembly.config import NodeConfig

_TASK_DEFAULTS: dict[str, dict[str, Any]] = {
    "table": {"clip_norm": 2.0},
    "text-classification": {},
    "token-classification": {"clip_norm": 2.0},
    "chat": {"clip_norm": 1.0, "max_rows_at_once": 1},
    "images": {"max_rows_at_once": 16},
}
"""The tasks that are covered, each with its own defaults for the table."""


def fit_to_privacy(config: NodeConfig) -> None:
    """Give the task of a site with `[privacy]` its defaults. Raises ConfigError for what the guarantee would not cover."""
    if (privacy := config.privacy) is None or not config.uses_task:
        return
    task, tables = config.task, config.__dict__
    if task.name == "chat":  # at the rate of the others, the noise ruins a language model
        tables["training"] = with_defaults(config.training, {"learning_rate": 0.002})
    elif isinstance(task, TableConfig) and not task.hidden_sizes:
        tables["training"] = with_defaults(config.training, {"learning_rate": 0.05})
    tables["privacy"] = with_defaults(privacy, _TASK_DEFAULTS.get(task.name, {}))
    if privacy.unit_column and isinstance(task, ReadsTables):
        tables["task"] = with_defaults(task, {"group_column": privacy.unit_column})
    if why := next(_uncovered(config, privacy), None):
        raise ConfigError(f"with [privacy], {why}")


def _uncovered(config: NodeConfig, privacy: PrivacyConfig) -> Iterator[str]:
    training, task = config.training, config.task
    if not isinstance(task, TableConfig | TextClassificationConfig | SequenceTaskConfig | ImagesConfig):
        yield f"the task {task.name} is not covered: use {', '.join(_TASK_DEFAULTS)}, or a script of your own"
        return
    if not task.data or not task.held_out:
        yield (
            "task.data and task.held_out both have to name files: a split that is made here would let one row decide "
            "whether others are trained on"
        )
    for key in ("shards", "max_examples"):
        if getattr(task, key):
            yield f"task.{key} would let one row decide whether others are trained on: remove it"
    if task.num_shards > 1:
        yield "task.num_shards would let one row decide whether others are trained on: remove it"
    if training.label_smoothing:
        yield "training.label_smoothing is not covered: remove it"
    if training.precision == "bfloat16":
        yield "gradients are computed in float32: remove training.precision"
    if privacy.unit_column and simplified(task.group_column or "") != simplified(privacy.unit_column):
        yield "task.group_column has to be privacy.unit_column: remove it"
    if privacy.unit and task.group_column:
        yield f'unit = "row" would not protect a whole {task.group_column!r}: set privacy.unit_column to it instead'
    if isinstance(task, TableConfig):
        yield from _uncovered_of_table(task)
        return
    if task.shared is not None:
        yield "task.shared is not covered: remove it"
    if isinstance(task, TextClassificationConfig) and task.balances_classes:
        yield "task.balances_classes would pass on how frequent the classes are: remove it"
    if isinstance(task, ImagesConfig):
        yield from _uncovered_of_images(task)
    if not task.adapter_rank and not (isinstance(task, ImagesConfig) and task.head_only):
        yield "only adapters can be trained: remove task.adapter_rank = 0"


def _uncovered_of_images(task: ImagesConfig) -> Iterator[str]:
    if task.pretrained is None:
        yield (
            f"the new model {task.model} is not covered, since its batch norm mixes the pictures of a batch: at all sites, "
            'set task.pretrained in place of task.model, such as "microsoft/resnet-18"'
        )
    if not task.classes:
        yield "the classes must not follow from the data: list them in task.classes"
    for key in ("crop_padding", "flip"):
        if getattr(task, key):
            yield f"task.{key} is not covered, since one picture would change how the others are augmented: remove it"


def _uncovered_of_table(task: TableConfig) -> Iterator[str]:
    if (measured := task.measured_columns) is None:
        yield "the columns must not follow from the data: list them in task.features"
    elif measured:
        yield (
            f"nothing may be measured on the data: at all sites, give {', '.join(map(repr, measured))} a rough mean and "
            "standard deviation in task.scales, or all their values in task.categories"
        )
    if task.group_column and simplified(task.group_column) in map(
        simplified, (*task.features, task.label_column)
    ):
        yield "privacy.unit_column can be neither a feature nor the label: correct one of the two"
