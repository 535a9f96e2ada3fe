"""The step schedule of codistillation: when the student distils from its teachers, and when it publishes a checkpoint
(Anil et al. 2018, Algorithm 1).

`num_steps` is always the number of completed updates, and `burn_in_steps` the configured burn-in as `RunClock` has
resolved it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from p2pcodistill.core.config.codistillation import CodistillationConfig


def distillation_weight(config: CodistillationConfig, num_steps: int, burn_in_steps: int) -> float:
    """The weight of the distillation loss in the update after `num_steps`: 0 during burn-in, then ramped up to `weight`."""
    num_steps_after_burn_in = num_steps + 1 - burn_in_steps
    if num_steps_after_burn_in <= 0:
        return 0.0
    return config.fixed_weight * min(1.0, num_steps_after_burn_in / max(1, config.ramp_steps))


def teachers_due(
    config: CodistillationConfig, teachers: Sequence[Mapping[str, float]], num_steps: int
) -> Mapping[str, float]:
    """Return the teachers of the update after `num_steps`, with their weights.

    `teachers` has one table per exchange interval; they are used in turn. The result is empty if there are none.
    """
    return teachers[num_steps // config.exchange_interval_steps % len(teachers)] if teachers else {}


def round_robin_teacher(shares: Mapping[str, float], num_steps: int) -> dict[str, float]:
    """Select the one teacher that runs in the update after `num_steps`. Each teacher is selected in its share of the
    updates, spread evenly by a golden-ratio sequence."""
    position = num_steps * (5**0.5 - 1) / 2 % 1
    for name, share in shares.items():
        if (position := position - share) < 0:
            return {name: 1.0}
    return {}


def exchange_is_due(config: CodistillationConfig, num_steps: int, burn_in_steps: int) -> bool:
    """Whether to publish the student after `num_steps`: at the end of its burn-in, and then at every multiple of the
    interval. So a long interval does not delay the first teachers.

    Before that, the student would be a harmful teacher for other sites (Anil et al. 2018, section 2.1), whatever their
    progress: this site may have started late, or restarted.
    """
    if num_steps <= burn_in_steps:
        return num_steps == burn_in_steps > 0
    return num_steps % config.exchange_interval_steps == 0


def averaging_is_due(config: CodistillationConfig, num_steps: int, burn_in_steps: int) -> bool:
    """Whether the student after `num_steps` counts towards the published average. It does from one interval before the end
    of burn-in, so that the first published model is already an average."""
    return config.published_average_decay > 0 and num_steps > burn_in_steps - config.exchange_interval_steps


def agreement_is_due(config: CodistillationConfig, num_steps: int) -> bool:
    """Whether the ranks should begin a vote on new teachers and on stopping after `num_steps`."""
    return num_steps % config.agreement_interval_steps == 0
