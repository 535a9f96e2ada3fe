"""What holds a site up, in words that all views in a terminal share."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.telemetry.state.diagnosis import resting_teachers
from p2pcodistill.core.telemetry.state.ending import cautions_of
from p2pcodistill.core.telemetry.state.throughput import current_wait
from p2pcodistill.core.telemetry.training_events import FinalMeanAwaited, TeachersAwaited
from p2pcodistill.core.words import named, printable
from p2pcodistill.report.part import model_lines_of
from p2pcodistill.report.terminal.averaging import awaited_in_words, wait_in_words
from p2pcodistill.report.terminal.progress import next_start_in_words, reload_in_words, stall_in_words
from p2pcodistill.results.status import result_news

KINDS = (
    "publishing",
    "teacher",
    "alone",
    "warning",
    "sum",
    "crash",
    "job",
    "members",
    "weights",
    "waiting",
    "model",
    "stall",
    "reload",
    "stop",
)
"""In the order in which they are shown. A screen that lacks room keeps the last."""


class Trouble(NamedTuple):
    """One of `KINDS`, in words. `lead` stands between the site's name and these."""

    kind: str
    words: str
    lead: str = ""


def troubles_of(state: SiteState, *, names_wait: bool = True) -> Iterator[Trouble]:
    """All that holds the site up, or did so when it ended. A view that has said that the site is blocked need not name
    the wait for its neighbours again."""
    if words := failed_publishing(state):
        yield Trouble("publishing", words)
    for teacher, why in resting_teachers(state).items():
        if (of := state.learning.teachers[teacher]).gated or of.expired or of.is_unused:
            yield Trouble("teacher", f"does not learn from {named(teacher)}: {why}")
    if (
        state.state == "training"
        and state.is_cut_off
        and state.num_lone_steps > 1
        and not state.has_global_model
    ):
        yield Trouble(
            "alone", f"can reach no neighbour, and has made {state.num_lone_steps} steps without any"
        )
    for warning in warnings_of(state):
        yield Trouble("warning", warning, " warns:")
    if state.sums and (words := state.sums.wait_in_words(state)):
        yield Trouble("sum", words, " warns:")
    if (crash := state.last_crash) is not None:
        yield Trouble("crash", f"its workers {crash.how}{crash.last_words}", ":")
    if state.state == "no job" and state.awaited is not None:
        yield Trouble("job", printable(state.awaited.in_words))
    if state.state == "admission" and state.admission_awaited:
        yield Trouble("members", state.admission_awaited)
    awaited = wait.event if names_wait and (wait := current_wait(state)) else None
    if isinstance(awaited, FinalMeanAwaited):
        yield Trouble("weights", wait_in_words(awaited))
    if names_wait and state.cross_site and state.cross_site.kept_awaited:
        yield Trouble("weights", state.cross_site.kept_awaited.in_words)
    if state.figures_awaited is not None:
        yield Trouble("waiting", state.figures_awaited.in_words)
    if isinstance(awaited, TeachersAwaited):
        yield Trouble("waiting", awaited_in_words(awaited))
    yield from (Trouble("model", words) for words in model_lines_of(state, is_final=False))
    if state.stalled is not None:
        yield Trouble("stall", stall_in_words(state.stalled), ":")
    if state.reloaded is not None:
        yield Trouble("reload", reload_in_words(state.reloaded), ":")
    if state.state in ("stopping", "stopped") and (words := unsaved_stop(state)):
        yield Trouble("stop", words, ":")


def warnings_of(state: SiteState) -> list[str]:
    """What still matters once the site has ended. A short screen shows the last ones."""
    untested = map(result_news, state.untested.values())
    return [*cautions_of(state), *state.notices.values(), *untested, *state.warnings]


def unsaved_stop(state: SiteState, *, is_by_keys: bool = False) -> str | None:
    """What follows from stopping a script that has not shown the node a training checkpoint. `is_by_keys`: Ctrl-C has
    just been pressed."""
    is_trained = state.has_finished or state.is_final_average_due or state.step == state.num_steps
    if state.has_checkpoints or is_trained or state.abandoned or not state.counts_steps:
        return None
    return (
        f"{next_start_in_words(state)}. A script should save codistiller.state_dict() with its model once "
        "stop_requested (docs/how-to/training-loop.md)"
    ) + ". A second Ctrl-C stops at once" * is_by_keys


def failed_publishing(state: SiteState) -> str | None:
    """Why the site's last checkpoint was not published."""
    return None if state.unpublished is None else f"could not publish {state.unpublished}"
