"""Says if the sites of a synchronous arm differed in length, so that its row does not stand for pooled training."""

from __future__ import annotations

from collections.abc import Sequence

from p2pcodistill.report.arms import ArmResult


def unequal_length_lines(arms: Sequence[ArmResult]) -> list[str]:
    """One line for each synchronous arm whose sites have ended after different numbers of steps."""
    lines = {}
    for arm in arms:
        lengths = {history.num_steps for history in arm.sites.values() if history.reached_end}
        if arm.is_finished and arm.kind == "synchronous" and len(lengths) > 1:
            lines[arm.name] = (
                f"The sites of {arm.name} ended after {min(lengths)} to {max(lengths)} steps, so their models differ, and "
                "the longest runs went on without the others. For a stand-in for pooled data, give all the same length."
            )
    return [*lines.values()]
