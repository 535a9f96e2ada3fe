"""What a `Codistiller` refuses, because the keywords of `join`, the site's file and a saved state do not go together."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.errors import ConfigError, GroupError


def check_schedule(schedule: Sequence[Mapping[str, float]]) -> None:
    """Raise ValueError for a teacher's weight that cannot be used."""
    if not all(0 < weight < float("inf") for table in schedule for weight in table.values()):
        raise ValueError("the weights of teachers must be positive and finite")


def check_resumed_steps(lowest: int, highest: int, *, published_step: int) -> None:
    """Raise GroupError unless all ranks resume from one step, and ValueError if a later one has been published."""
    if lowest != highest:
        raise GroupError(
            f"the ranks resume from different steps, {lowest} and {highest}: let all load states of the same step, from "
            "a folder that all their machines see"
        )
    if published_step > highest:
        raise ValueError(
            f"step {published_step} has been published, and students accept nothing older: to go back to step "
            f"{highest}, end the script with an error; the node restarts it, and it can load that step"
        )


def check_for_shards(config: CodistillationConfig, *, has_predictions: bool) -> None:
    """Raise ConfigError for what only works if every rank has the whole model."""
    if has_predictions:
        raise ConfigError(
            "shared= needs the whole model on every rank: use DistributedDataParallel, or exchange weights"
        )
    if config.published_average_decay > 0:
        raise ConfigError(
            "codistillation.published_average_decay needs the whole model on every rank: remove the key"
        )


def check_teacher_models(models: Collection[str], teachers: Sequence[str], *, has_predictions: bool) -> None:
    """Raise ConfigError if there are models for others than the `teachers`, or for neighbours that only send predictions."""
    if models and has_predictions:
        raise ConfigError(
            "teacher_models= is for checkpoints, but with shared examples, neighbours only send predictions: leave it out, "
            "as models may differ anyway"
        )
    for name in models:
        if name not in teachers:
            listed = ", ".join(teachers) or "it has none"
            raise ConfigError(
                f"teacher_models= names {name!r}, who does not teach this site ({listed}): correct it"
            )
