"""What `[sums]` means for a site's task, and the settings that do not go with it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from p2pcodistill.assembly.config.tasks.base import DataSource
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.sums.config import SumsConfig
from p2pcodistill.training.config.common_keys import pretrained_of
from p2pcodistill.training.config.length import usual_passes
from p2pcodistill.training.config.table import TableConfig

if TYPE_CHECKING:
    from p2pcodistill.assembly.config import NodeConfig


def takes_head(task: DataSource) -> bool:
    """Whether `[sums]` gives this task's model its last layer: that of a pretrained classifier of texts or pictures."""
    is_pretrained = task.name in ("text-classification", "images") and pretrained_of(task)
    return bool(is_pretrained) and not task.exchanges_predictions


def is_of_use(task: DataSource) -> bool:
    """Whether this task makes anything of `[sums]`."""
    return takes_head(task) or is_regression(task) or usual_passes(task) > 0


def is_regression(task: DataSource) -> bool:
    """Whether this task is a table without a network."""
    return isinstance(task, TableConfig) and not task.hidden_sizes


def is_exact(task: DataSource, sums: SumsConfig | None) -> bool:
    """Whether this task is a regression that sums fit exactly: at a lone site, or as a global model."""
    return sums is not None and is_regression(task)


def fits_exactly(config: NodeConfig) -> bool:
    """Whether this site sets out to fit its task exactly, instead of training by steps."""
    codistils = config.global_model is None and bool(config.peers or config.consortium)
    return (
        config.uses_task and is_exact(config.task, config.sums) and config.privacy is None and not codistils
    )


def has_head(config: NodeConfig) -> bool:
    """Whether the reference loop computes a head from sums at this site."""
    return config.sums is not None and config.uses_task and takes_head(config.task)


def check_sums(config: NodeConfig) -> None:
    """Raise ConfigError if the rest of a site's file does not go with `[sums]`, or needs that table."""
    if has_head(config) and config.global_model and config.global_model.initial_weights_from is not None:
        raise ConfigError("[sums] gives this model its start: remove global_model.initial_weights_from")
    if config.codistillation.local and config.uses_task and config.sums is not None:
        raise ConfigError(
            "with [sums], a built-in task needs the same whole model at all sites: remove [sums] or codistillation.local"
        )
    if has_head(config) and any(peer.task is not None for peer in config.peers):
        raise ConfigError(
            "a head from sums needs the same model at all sites: remove [sums], or the task of a peer"
        )
    if config.uses_task and not config.training.num_steps:
        if not has_head(config):
            raise ConfigError(
                "training.num_steps = 0 is for a pretrained classifier of texts or pictures, whose head comes from sums: "
                + ("add the table [sums]" if takes_head(config.task) else "raise it")
            )
        if config.privacy is not None or config.codistillation.start == "teacher":
            other = "[privacy]" if config.privacy else 'codistillation.start = "teacher"'
            raise ConfigError(f"with {other}, a site adds nothing to sums: raise training.num_steps")
