"""What `[privacy]` means for the rest of a site's file: the defaults that it brings, and the settings that it refuses."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pcodistill.assembly.config.tasks.common_keys import ReadsTables
from p2pcodistill.assembly.config.tasks.fine_tuning import SequenceTaskConfig
from p2pcodistill.assembly.config.tasks.images import ImagesConfig
from p2pcodistill.assembly.config.tasks.table import TableConfig
from p2pcodistill.assembly.config.tasks.table_format import simplified
from p2pcodistill.assembly.config.tasks.text_classification import TextClassificationConfig
from p2pcodistill.core.config.strict import with_defaults
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.privacy.config import (
    MAX_STEPS,
    PrivacyConfig,
    PrivacyPlan,
    PrivacySpec,
    ledger_of,
    without_private_paths,
)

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


def privacy_spec_of(config: NodeConfig, identity_file: Path) -> PrivacySpec | None:
    """What follows from the site's `[privacy]`; None if it has none."""
    if (table := config.privacy) is None:
        return None
    plan = PrivacyPlan(
        **table.model_dump(exclude={"unit", "max_rows_at_once"}),
        batch_size=config.training.step_batch_size,
        num_steps=_num_steps_of(config),
    )
    ledger = ledger_of(identity_file, config.name, config.hello_run)
    num_charged = config.part_of_study.num_charged if config.part_of_study else 0
    share = (num_charged, config.training.num_steps) if config.study else None
    return PrivacySpec(plan=plan, ledger=ledger, max_rows_at_once=table.max_rows_at_once, share=share)


def _num_steps_of(config: NodeConfig) -> int:
    """The noise of a study is made for the steps of all its runs."""
    return config.training.num_steps * (config.study.max_runs if config.study else 1)


def fit_to_privacy(config: NodeConfig) -> NodeConfig:
    """A validator: give a site with `[privacy]` its defaults. Raises ConfigError for what the guarantee would not cover."""
    if (privacy := config.privacy) is None:
        return config
    if config.global_model is None:
        raise ConfigError(
            "[privacy] needs the table [global_model] at all sites, since teachers are judged and run on private data"
        )
    training = {
        "num_steps": 100,
        "batch_size": max(1, round(privacy.num_units / 10 / config.training.gradient_accumulation_steps)),
        "learning_rate": _learning_rate_of(config),
        "warmup_steps": 0,
        "checkpoint_interval_steps": 10,
        "precision": "float32",
    }
    tables: dict[str, Any] = config.__dict__
    tables["training"] = with_defaults(config.training, training)
    tables["codistillation"] = with_defaults(config.codistillation, {"exchange_interval_steps": 10})
    tables["global_model"] = without_private_paths(config.global_model, privacy.num_units)
    if config.uses_task:
        tables["privacy"] = with_defaults(privacy, _TASK_DEFAULTS.get(config.task.name, {}))
    if config.uses_task and privacy.unit_column and isinstance(config.task, ReadsTables):
        tables["task"] = with_defaults(config.task, {"group_column": privacy.unit_column})
    if why := next(_uncovered(config, privacy), None):
        raise ConfigError(f"with [privacy], {why}")
    return config


def _learning_rate_of(config: NodeConfig) -> float:
    if config.uses_task and config.task.name == "chat":
        return 0.002  # at the rate of the others, the noise ruins a language model
    is_linear = config.uses_task and isinstance(config.task, TableConfig) and not config.task.hidden_sizes
    return 0.05 if is_linear else 0.02


def _uncovered(config: NodeConfig, privacy: PrivacyConfig) -> Iterator[str]:
    training = config.training
    if config.only_relays:
        yield "a site protects what it trains on, but this one only relays: remove the table"
    if config.global_model is not None and config.global_model.num_tokens:
        yield "the noise is made for a fixed number of steps: remove global_model.num_tokens"
    if config.job.listen is not None:
        yield "a job cannot be charged to the ledger: remove [job], and let the node launch group.script"
    if config.group.num_ranks > 1:
        yield "a site has one rank: remove group.num_ranks"
    if training.step_batch_size > privacy.num_units:
        yield f"a batch is drawn from {privacy.num_units} units: lower training.batch_size, or remove it"
    if _num_steps_of(config) > MAX_STEPS:
        times = " times study.max_runs" if config.study else ""
        yield f"training.num_steps{times} can be at most {MAX_STEPS}: make fewer steps with larger batches"
    if not config.uses_task:
        return
    task = config.task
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
