"""When a site with `averaging_share = "auto"` takes a neighbour's weights in place of its own.

A latecomer catches up in that way. And sites with seeds of their own agree on one start, without which a mean of their
weights would be no model: the first start in a fixed order spreads through the graph.
"""

from __future__ import annotations

from torch import Tensor

YOUNG_STEPS = 50
"""Up to here, a site has little to lose, and steps tell more about lateness than about who is ahead."""
YOUNG_MARGIN = 0.5
"""By this share, the loss of a young site may rise for a common start. Later, the margin falls in step with its age."""
CATCH_UP_GAIN = 0.1
"""Weights with the same start have to lower the loss by this share, since a mean would keep the site's own work."""


def margin_of_adoption(
    step: int, their_step: int, interval_steps: int, other_starts: tuple[Tensor, Tensor] | None
) -> float | None:
    """By which share a neighbour's weights may raise the site's loss; None if they are not worth a trial.

    `other_starts` are what the site and the neighbour tell of their starts, unless these are the same."""
    slack = max(2 * interval_steps, YOUNG_STEPS)
    if other_starts is not None:
        is_far_ahead = their_step - step > max(step, slack)
        is_far_behind = step - their_step > max(their_step, slack)
        if is_far_ahead or (not is_far_behind and _comes_first(other_starts[1], other_starts[0])):
            return YOUNG_MARGIN * YOUNG_STEPS / max(step, YOUNG_STEPS)
    return -CATCH_UP_GAIN if their_step - step > slack else None


def _comes_first(start: Tensor, other: Tensor) -> bool:
    return float(start.double().sum()) < float(other.double().sum())
