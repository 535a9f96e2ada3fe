"""What came of averaging weights, in words."""

from __future__ import annotations

from p2pcodistill.core.telemetry.state.site import printable
from p2pcodistill.core.telemetry.state.teachers import TeacherState
from p2pcodistill.core.telemetry.training_events import FinalMeanAwaited, FinalMeanTried
from p2pcodistill.core.words import counted, named


def wait_in_words(awaited: FinalMeanAwaited) -> str:
    """For whose last weights a site waits."""
    return printable(
        f"waits up to {awaited.wait_s:g} s for the last weights of {', '.join(map(named, awaited.teachers))}"
    )


def partner_in_words(name: str, teacher: TeacherState) -> str | None:
    """How often a site has averaged with the neighbour `name` so far; None if it has not."""
    if not teacher.num_averaged:
        return None
    num_tried = teacher.num_averaged + teacher.num_unmoved
    return f"averages with {named(name)}: {teacher.num_averaged} of {counted(num_tried, 'mean')} taken"


def final_mean_in_words(tried: FinalMeanTried) -> str:
    """Whether a site ended with the mean of several sites' weights, and why."""
    if tried.loss is None or tried.own_loss is None:
        why = printable(tried.why) or "no teacher's weights could be averaged with them"
        return f"did not average its weights after the last step: {'site ' if tried.why else ''}{why}"
    how = f"with {', '.join(map(named, tried.teachers))} after the last step"
    losses = f"from {tried.own_loss:.3f} to {tried.loss:.3f}"
    if tried.is_kept:
        return f"averaged its weights {how}, which took its held-out loss {losses}"
    return f"did not average its weights {how}: that would have taken its held-out loss {losses}"
