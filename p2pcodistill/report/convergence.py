"""In words: whether the arms of a run were too short or too long."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from p2pcodistill.report.part import verdicts_of

if TYPE_CHECKING:
    from p2pcodistill.report.arms import ArmResult


def convergence_of_arms(arms: Sequence[ArmResult], *, is_simulated: bool = True) -> Iterator[str]:
    """A sentence for each codistilled one of the `arms`, and for a site's own run; for each site if they differ."""
    has_seeds = len({arm.seed for arm in arms}) > 1
    for arm in arms:
        told: dict[str, str] = {}
        for site, history in arm.sites.items() if arm.kind == "codistilled" or not is_simulated else ():
            if sentences := [words for _, words in verdicts_of(history.state, is_simulated=is_simulated)]:
                told.setdefault("; ".join(sentences), site)
        name = f"{arm.name}, seed {arm.seed}" if has_seeds else arm.name
        for words, site in told.items():
            yield f"{name}, {site}: {words}" if len(told) > 1 else f"{name}: {words}"
