"""The rule of `averaging_share = "auto"`: whether a site averages its weights with a neighbour's checkpoint.

    up to 70 % of the run: always average, with the full mixing coefficient
    after that:            average only if that lowers the validation loss

Validation is short-sighted: an averaging step first raises the loss, and most of all with the neighbour from which there
is most to learn. So the validation loss is only used once too little of the run is left to recover. That last part fits
the model to the site's own data. The final weights of a neighbour that has rolled back to an earlier epoch, such as its
best one, are validated too.

A neighbour whose initial weights are only similar to the site's may be a *newcomer*, which starts from the base model
that this site has already trained further. Full averaging would pull the site back to that base. So such a neighbour is
on *probation*, for its first checkpoints and until one averaging step with it has been accepted. These first steps have
to lower the loss, so a newcomer accepts them and a trained site does not. But non-IID sites would often reject each other
permanently. A newcomer would have moved towards the site by then, so the test is relaxed for a neighbour that has not.
"""

from __future__ import annotations

from enum import Enum, auto

FULL_MEANS_UNTIL = 0.7
"""Before this fraction of the run, averaging steps are normally applied without validation."""
YOUNG_UNTIL = 0.2
"""Up to this fraction of its run, a site may adopt weights that are worse than its own, so that all sites share one
initialisation."""
MIN_PROBATION = 3
"""The minimum number of checkpoints on probation. If only one of two sites averaged unconditionally from the beginning,
it would lose what its initial weights had learnt."""


class Action(Enum):
    """What a site does with a neighbour's checkpoint. To *adopt* is to replace its own weights with the neighbour's. To
    *probe* is to validate a short step towards them. A site without validation data uses the *gate* instead, which
    rejects a neighbour whose loss exceeds the site's by more than a margin."""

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
    """The action of a site that has completed the fraction `progress` of its run. All other arguments describe the
    neighbour. `probation` counts its earlier checkpoints on probation, and is None if it is not on probation. It
    `is_in_deadlock` if neither site seems to have averaged with the other.

    Averaging networks with different initial weights (*starts*) gives a useless model. So all starts have a fixed order,
    and sites adopt the weights of a neighbour whose start comes first (`has_first_start`), which thus spreads through the
    graph. A site that joins late adopts the weights of a neighbour that is far ahead.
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
    """Return the factor by which a probe scales the mixing coefficient, after `probation` checkpoints on probation."""
    return 0.5 ** min(probation, 4)
