"""The rule of `averaging_share = "auto"`: what a site does with a neighbour's checkpoint.

    up to 70 % of the run: take the full mean
    after that:            take it only if it lowers the validation loss

Validation is short-sighted: a mean first raises the loss, and most of all with the neighbour who has most to teach. So it
is only asked once too little of the run is left to recover. The rest of the run fits the model to the site's own data.
"""

from __future__ import annotations

from enum import Enum, auto

FULL_MEANS_UNTIL = 0.7
"""A fraction of the run."""
YOUNG_UNTIL = 0.2
"""Up to this fraction of its run, a site gives up what it has learnt for a common start."""


class Action(Enum):
    """To adopt is to take the neighbour's weights in place of one's own."""

    AVERAGE = auto()
    AVERAGE_IF_BETTER = auto()
    ADOPT = auto()
    ADOPT_IF_BETTER = auto()
    KEEP = auto()


def decide(
    progress: float,
    *,
    has_same_start: bool,
    has_first_start: bool,
    is_far_behind: bool,
    is_far_ahead: bool,
    may_have_diverged: bool,
) -> Action:
    """What a site with this `progress` does. All other arguments describe the neighbour.

    A mean of networks with different initial weights is no model. So the start that comes first in a fixed order spreads
    through the graph, and a latecomer takes the start of those that are ahead.
    """
    if has_same_start:
        is_trusted = progress < FULL_MEANS_UNTIL and not (is_far_behind or may_have_diverged)
        return Action.AVERAGE if is_trusted else Action.AVERAGE_IF_BETTER
    if is_far_ahead or (has_first_start and not is_far_behind):
        return Action.ADOPT if progress <= YOUNG_UNTIL else Action.ADOPT_IF_BETTER
    return Action.KEEP
