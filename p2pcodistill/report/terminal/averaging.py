"""What came of averaging weights, in words."""

from __future__ import annotations

from p2pcodistill.core.telemetry.state.site import printable
from p2pcodistill.core.telemetry.training_events import FinalMeanAwaited, FinalMeanTried


def wait_in_words(awaited: FinalMeanAwaited) -> str:
    """For whose last weights a site waits."""
    return printable(
        f"waits up to {awaited.wait_s:g} s for the last weights of {', '.join(awaited.teachers)}"
    )


def final_mean_in_words(tried: FinalMeanTried) -> str:
    """Whether a site ended with the mean of several sites' weights, and why."""
    if tried.loss is None or tried.own_loss is None:
        why = printable(tried.why) or "no teacher's weights could be averaged with them"
        return f"ended with its own weights: {why}"
    whose = f"the mean of its own weights and those of {', '.join(tried.teachers)}"
    if tried.is_kept:
        return f"ended with {whose}: held-out loss {tried.loss:.3f} instead of {tried.own_loss:.3f}"
    return f"ended with its own weights: held-out loss {tried.own_loss:.3f}; of {whose}, {tried.loss:.3f}"
