"""Queries on a site's state for display: which teachers are still being downloaded or are unused, which peers are
quarantined, the compression ratio, and whose weights the site has ended with. `ending` diagnoses a finished run."""

from __future__ import annotations

from p2pcodistill.core.telemetry.state.fetched import fp16_ratio
from p2pcodistill.core.telemetry.state.site import ENDED, CoreState
from p2pcodistill.core.telemetry.training_events import WeightsAdopted
from p2pcodistill.core.words import printable


def kept_neighbour(state: CoreState) -> WeightsAdopted | None:
    """If the site has ended with a teacher's weights in place of its own: whose, and why."""
    mean, adopted = state.final_mean, state.adopted
    if mean is None or adopted is None or mean.is_kept:
        return None
    return adopted if adopted.step == mean.step >= state.step else None


def frame_ratio(state: CoreState) -> float | None:
    """How many times smaller than as raw fp16 the checkpoints that the site has learnt from travelled; None before the
    first. The report has the same figure."""
    return fp16_ratio(state.num_fp16_bytes, state.fetched.values())


def arriving_teachers(state: CoreState) -> list[str]:
    """The teachers whose first checkpoint is on its way, while the site can still use it."""
    if state.has_finished or state.state in (*ENDED, "killed"):
        return []
    return [name for name, teacher in state.learning.teachers.items() if teacher.is_arriving]


def resting_teachers(state: CoreState) -> dict[str, str]:
    """The reason for each teacher from which the site learns nothing now: not by its predictions, its weights or its
    text."""
    return {
        name: printable(why)
        for name, of in state.learning.teachers.items()
        if (why := of.resting)
        and (of.expired or of.is_ruined or not (of.has_given_weights or of.has_written))
    }


def quarantined_peers(state: CoreState) -> dict[str, str]:
    """For how long and why, for each peer that is ignored now."""
    return {
        peer: printable(
            f"for {event.duration_s:g} s, after {event.num_refusals} refusals, the last of them {event.reason}"
        )
        for peer, (until_s, event) in state.peers.quarantines.items()
        if state.time_s < until_s
    }
