"""Says where a script's textbook baselines ran at a disadvantage, which their rows in the table do not show."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean

from p2pcodistill.core.words import counted
from p2pcodistill.report.arms import ArmResult

_MIN_ROUNDS_RATIO = 2
"""Arms with the same interval also differ somewhat, by their first and last exchanges."""


def handicap_lines(arms: Sequence[ArmResult]) -> list[str]:
    """For the `arms` of a script: at most one line on the number of rounds, and one for each synchronous arm."""
    finished = [arm for arm in arms if arm.is_finished]
    return [*_fewer_rounds(finished), *_unequal_lengths(finished)]


def _fewer_rounds(arms: Sequence[ArmResult]) -> list[str]:
    def rounds_of(*kinds: str) -> list[tuple[int, str]]:
        return [
            (round(fmean(history.num_rounds for history in arm.sites.values())), arm.name)
            for arm in arms
            if arm.kind in kinds and arm.sites
        ]

    fewest, baseline = min(rounds_of("fedavg", "gossip-averaging"), default=(0, ""))
    most, mode = max(rounds_of("codistilled"), default=(0, ""))
    if not baseline or most <= _MIN_ROUNDS_RATIO * fewest + 1:
        return []
    return [
        f"{baseline} had only {counted(fewest, 'round')}, and {mode} had {most}. For the same interval in all arms, set "
        "codistillation.exchange_interval_steps."
    ]


def _unequal_lengths(arms: Sequence[ArmResult]) -> list[str]:
    lines = {}
    for arm in arms:
        lengths = {history.num_steps for history in arm.sites.values() if history.reached_end}
        if arm.kind == "synchronous" and len(lengths) > 1:
            lines[arm.name] = (
                f"The sites of {arm.name} ended after {min(lengths)} to {max(lengths)} steps, so their models differ, and "
                "the longest runs went on without the others. For a stand-in for pooled data, give all the same length."
            )
    return [*lines.values()]
