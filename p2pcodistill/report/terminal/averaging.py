"""For whom a site waits, and what came of averaging weights, in words."""

from __future__ import annotations

from p2pcodistill.core.telemetry.state import waits
from p2pcodistill.core.telemetry.state.teachers import TeacherState
from p2pcodistill.core.telemetry.training_events import (
    FinalMeanAwaited,
    FinalMeanTried,
    TeachersAwaited,
    TensorsLeftOut,
    WaitEnded,
    WeightsAdopted,
)
from p2pcodistill.core.words import counted, named, printable


def wait_in_words(awaited: FinalMeanAwaited) -> str:
    """For whose last weights a site waits."""
    return printable(
        f"waits up to {awaited.wait_s:g} s for the last weights of {', '.join(map(named, awaited.teachers))}"
    )


def awaited_in_words(wait: TeachersAwaited) -> str:
    """For whom a site with `wait_s` waits, and why."""
    limit = f", or until {wait.wait_s:g} s pass without progress"
    return printable(waits.wait_in_words(wait.teachers, wait.reason) + limit)


def given_up_in_words(ended: WaitEnded) -> str | None:
    """Without whom a site goes on; None if all have come."""
    names = " and ".join(map(named, ended.given_up))
    return f"has waited {ended.waited_s:.0f} s, and goes on without {names}" if names else None


def left_out_in_words(left: TensorsLeftOut) -> str:
    """Which tensors keep the site's own values."""
    kinds = (
        left.untrained and f"the tensors that its updates do not change ({left.untrained})",
        left.local and f"its local tensors ({left.local})",
        "the running statistics of its norms" if left.has_statistics else "",
    )
    return printable(f"does not average {' or '.join(filter(None, kinds))}: these keep the site's own values")


def adoption_in_words(adopted: WeightsAdopted) -> str:
    """Why a site has taken a neighbour's weights."""
    loss, own = adopted.loss, adopted.student_loss
    why = "for a common initialisation"
    if loss is not None and own is not None and loss < own:
        why = f"whose loss is {loss:.3f} against its own {own:.3f}"
    elif loss is not None and own is not None and 0 < 2 * own < loss:
        why += f". Its loss rises from {own:.3f} to {loss:.3f}, which a common seed avoids"
    return f"replaces its weights with those of {named(adopted.teacher)}, {why}"


def partner_in_words(name: str, teacher: TeacherState) -> str | None:
    """How often a site has averaged with the neighbour `name` so far; None if it has not."""
    if not teacher.num_averaged:
        return None
    tried = counted(teacher.num_averaged + teacher.num_unmoved, "averaging step")
    where = "" if teacher.progress is None else f", which is at {teacher.progress:.0%} of its run"
    return f"averages with {named(name)}{where} ({teacher.num_averaged} of {tried} accepted)"


def final_mean_in_words(tried: FinalMeanTried) -> str:
    """Whether a site ended with the mean of several sites' weights, and why."""
    if tried.loss is None or tried.own_loss is None:
        why = printable(tried.why) or "no teacher's weights could be averaged with them"
        is_of_teacher = tried.why and not tried.is_skipped
        return f"did not average its weights after the last step: {'site ' if is_of_teacher else ''}{why}"
    how = f"with {', '.join(map(named, tried.teachers))} after the last step"
    losses = f"from {tried.own_loss:.3f} to {tried.loss:.3f}"
    if tried.is_kept:
        return f"averaged its weights {how}, which took its validation loss {losses}"
    if tried.loss < tried.own_loss:
        return f"took a neighbour's weights, which were better than the average {how}"
    return f"did not average its weights {how}: that would have taken its validation loss {losses}"
