"""The rule of `averaging_share = "auto"`: whether a site averages its weights with a neighbour's checkpoint.

    up to 70 % of the run: always average, with the full mixing coefficient
    after that:            average only if that lowers the validation loss

Validation is short-sighted: an averaging step first raises the loss, and most of all with the neighbour from which there
is most to learn. So validation only decides once too little of the run is left to recover. That last part fits the model
to the site's own data. Validation also decides on the last weights of a neighbour that has restored an earlier epoch.

A neighbour whose initial weights are only similar to the site's may have started from the untrained base of the site's
model, to which full averaging would pull it back. So such a neighbour is on *probation*, for its first checkpoints and
until one averaging step with it has been accepted. These first steps have to lower the loss, so a newcomer accepts them
and a trained site does not. But non-IID sites would often reject each other permanently. So the test is relaxed for a
neighbour that has not come closer by itself, as a newcomer does.
"""

from __future__ import annotations

from enum import Enum, auto

FULL_MEANS_UNTIL = 0.7
"""A fraction of the run."""
YOUNG_UNTIL = 0.2
"""Up to this fraction of its run, a site gives up what it has learnt for a common start."""
MIN_PROBATION = 3
"""Checkpoints. If only one of two sites took its means by rule at once, that one would lose all that it came with."""


class Action(Enum):
    """What a site does with a neighbour's checkpoint. To *adopt* is to replace its own weights with the neighbour's. To
    *probe* is to validate a short step towards them or, without a validation, to let the gate's margin decide on the
    average."""

    AVERAGE = auto()
    AVERAGE_IF_BETTER = auto()
    PROBE = auto()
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
    is_rolled_back: bool = False,
    probation: int | None = None,
    is_in_deadlock: bool = False,
) -> Action:
    """What a site with this `progress` does. All other arguments describe the neighbour. If that is on `probation`, so
    many of its checkpoints have come before, and it `is_in_deadlock` if neither site has taken a mean with the other.

    A mean of networks with different initial weights is no model. So the start that comes first in a fixed order spreads
    through the graph, and a latecomer takes the start of those that are ahead.
    """
    if has_same_start:
        if progress >= FULL_MEANS_UNTIL or is_far_behind or may_have_diverged or is_rolled_back:
            return Action.AVERAGE_IF_BETTER
        if probation is None:
            return Action.AVERAGE
        if probation == 0 or not is_in_deadlock:
            return Action.AVERAGE_IF_BETTER
        return Action.PROBE if probation + 1 >= MIN_PROBATION else Action.KEEP
    if is_far_ahead or (has_first_start and not is_far_behind):
        return Action.ADOPT if progress <= YOUNG_UNTIL else Action.ADOPT_IF_BETTER
    return Action.KEEP


def probe_share(probation: int) -> float:
    """The part of the usual share that the validation is asked about, after so many checkpoints on probation."""
    return 0.5 ** min(probation, 4)
