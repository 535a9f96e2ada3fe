"""What has to hold when sites abort and start again. The marks in the weights show whose training a result contains."""

from __future__ import annotations

import math
from collections.abc import Iterator

from histories.averaging.playing import POLL_S, Launch, Play

from p2pcodistill.errors import AbortedAttemptError

_DEAD_LINK_S = 60.0
"""A session may outlive its peer for so long if the link swallows everything."""


def failures(play: Play, launch: Launch) -> Iterator[tuple[str, str]]:
    """With a member that tells no progress, nothing is promised."""
    if play.history.aborts and not play.history.old:
        yield from _aborted(play, launch)
        if launch.end_s is not None:
            yield from _told(play, launch)


def broken_in_global_model(play: Play) -> dict[str, str]:
    """No member goes on from what it has given up, and none is refused after a mere crash or with a checkpoint."""
    found = {}
    for launch in play.launches:
        earlier = [
            each for each in play.launches[: launch.number] if each.site == launch.site and _has_begun(each)
        ]
        is_anew = bool(earlier) and launch.attempt == launch.number
        is_changed, is_stopped = (
            is_anew and earlier[-1].program != launch.program,
            is_anew and earlier[-1].is_stopped,
        )
        who = f"{launch.site}, launched at {launch.begin_s:.1f} s,"
        if launch.error and not (
            isinstance(launch.error, AbortedAttemptError) and (is_changed or is_stopped)
        ):
            found["fails"] = f"{who} {launch.error}"
        has_own_past = any(each.number in launch.contained for each in earlier)
        if has_own_past and _has_begun(launch) and (is_changed or is_stopped):
            others = [
                each
                for each in play.launches
                if each.site != launch.site
                and _begun_s(each) < _begun_s(launch)
                and (each.end_s is not None or each.seen_s >= launch.begin_s - _slack_s(play, each))
            ]
            if (is_changed and is_stopped) or not others:
                found["aborted"] = f"{who} goes on from what it has given up"
    if play.unfinished - {name for name, *_ in play.errors}:
        found["ends"] = f"{sorted(play.unfinished)} never end"
    return found


def _has_begun(launch: Launch) -> bool:
    return _begun_s(launch) < math.inf


def _begun_s(launch: Launch) -> float:
    return next((at_s for at_s, event in launch.events if event.name == "attempt-begun"), math.inf)


def _slack_s(play: Play, maker: Launch) -> float:
    """For so long, a launch that has ended may seem to run."""
    history = play.history
    slack_s = 2 * len(history.sites) * history.latency_ms / 1000 + POLL_S + history.site(maker.site).step_s
    return slack_s + _DEAD_LINK_S * any(fault.kind == "hole" for fault in history.faults)


def notes_of_global_model(play: Play) -> set[str]:
    """What is worth counting."""
    refusals = {f"refused: {str(error).partition(',')[0]}" for *_, error in play.errors}
    return refusals | {
        "rejoined" for each in play.launches[len(play.history.sites) :] if each.end_s is not None
    }


def notes(play: Play) -> set[str]:
    """What is worth counting."""
    found = [each.found for each in play.launches if each.found and each.end_s is not None]
    return {"told: changed" for each in found if each.changed} | {
        "told: abandoned" for each in found if each.is_abandoned
    }


def loaded(play: Play, launch: Launch) -> list[tuple[float, Launch]]:
    """When it has loaded checkpoints of which launch."""
    makers = {(each.site, each.incarnation): each for each in play.launches}
    swaps = ((at_s, event) for at_s, event in launch.events if event.name == "teacher-swapped")
    return [(at_s, makers[event.teacher, event.incarnation]) for at_s, event in swaps]


def is_aborted(play: Play, maker: Launch, launch: Launch, at_s: float) -> bool:
    """Whether the attempt of the `maker` has neither finished nor run between the beginning of the `launch` and `at_s`."""
    since_s = launch.begin_s - _slack_s(play, maker)
    return not any(
        each.begin_s <= at_s and (each.end_s is not None or each.seen_s >= since_s)
        for each in play.launches[maker.number :]
        if each.attempt == maker.attempt
    )


def _aborted(play: Play, launch: Launch) -> Iterator[tuple[str, str]]:
    for at_s, maker in loaded(play, launch) if launch.attempt == launch.number else ():
        if is_aborted(play, maker, launch, at_s):
            yield "aborted", f"loads at {at_s:.1f} s what {maker.site} has aborted at {maker.seen_s:.1f} s"


def _told(play: Play, launch: Launch) -> Iterator[tuple[str, str]]:
    """A site has to know what it has done itself, and whatever has come with a checkpoint."""
    contained = [play.launches[number] for number in launch.contained]
    known = [launch, *contained, *(maker for _, maker in loaded(play, launch))]
    pairs = [
        (old, new) for old in contained for new in known if old.site == new.site and old.number < new.number
    ]
    told = {*launch.found.changed} if launch.found else set()
    if untold := {old.site for old, new in pairs if old.program != new.program} - told:
        yield (
            "earlier",
            f"does not say that it has training from before {sorted(untold)} changed their scripts",
        )
    abandoned = {old.site for old, new in pairs if old.attempt != new.attempt}
    is_abandoned = launch.found is not None and launch.found.is_abandoned
    if abandoned == {*play.history.names} and not is_abandoned:
        yield "earlier", "does not say that it has training of an attempt that all have abandoned"
    # A site cannot tell how much a checkpoint has left in its weights, so all that it may have learnt from counts.
    reached = [launch]
    for each in reached:
        resumed = [other for other in play.launches[: each.number] if other.attempt == each.attempt]
        makers = [maker for _, maker in loaded(play, each)]
        heirs = [other for other in play.launches for maker in makers if other.attempt == maker.attempt]
        reached += {other.number: other for other in (*resumed, *heirs) if other not in reached}.values()
    last = {each.site: each for each in play.launches}
    if wrong := told - {each.site for each in reached if each.program != last[each.site].program}:
        yield "false alarm", f"says that it has earlier training of {sorted(wrong)}"
    if is_abandoned and any(
        all(each.attempt == last[site].attempt for each in reached if each.site == site)
        for site in {each.site for each in contained}
    ):
        yield "false alarm", "says that all have abandoned an attempt"
