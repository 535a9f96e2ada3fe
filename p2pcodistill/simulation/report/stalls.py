"""Says where sites have stood still for one that had failed. The losses do not show that, and it can be most of a run."""

from __future__ import annotations

from collections.abc import Sequence

from p2pcodistill.report.arms import ArmResult
from p2pcodistill.report.verdict_text import sites_in_words

_MIN_WAITING_SHARE = 0.1
"""Sites that keep pace with each other also wait a little without any fault."""


def stall_lines(arms: Sequence[ArmResult]) -> list[str]:
    """A line for each arm with a site whose longest waits were for a peer whose link was lost."""
    lines = []
    for name in dict.fromkeys(arm.name for arm in arms):
        runs = [arm for arm in arms if arm.name == name]
        stalled = [
            (site, times.seconds["waiting"])
            for arm in runs
            for site, history in arm.sites.items()
            if (times := history.state.times).main_wait == "outage"
            and times.shares.get("waiting", 0.0) >= _MIN_WAITING_SHARE
        ]
        if stalled:
            sites, waits_s = zip(*stalled, strict=True)
            table = "global_model" if runs[0].has_global_model else "codistillation"
            lines.append(
                f"{name} stalled: {sites_in_words([*dict.fromkeys(sites)])} waited for up to {max(waits_s):,.0f} s for a "
                f"site that had failed or was cut off. {table}.wait_s limits such a wait."
            )
    return lines
