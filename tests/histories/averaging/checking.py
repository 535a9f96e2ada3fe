"""What has to hold after any history of the README's path. The checks go by what scripts see and users are told."""

from __future__ import annotations

import itertools
import math
from collections import Counter
from collections.abc import Iterator
from typing import Any

from histories.averaging import attempts
from histories.averaging.drawing import ROUND_S
from histories.averaging.playing import OLD_FINAL_WAIT_S, POLL_S, Launch, Play

from p2pcodistill.errors import SecondTrainingError

_MIN_EXCHANGES, _MIN_EXCHANGES_ON_WEAK_LINKS = 30, 15
_MAX_LEAD_EXCHANGES = 2
_MIN_UPDATES = 4
_RECONNECT_S = 30.0
"""After a fault, a link may need so long to be open again."""

_Failures = Iterator[tuple[str, str]]


def broken(play: Play) -> dict[str, str]:
    """The checks that fail, each with its evidence."""
    found = {"ends": f"{sorted(play.unfinished)} never end"} if play.unfinished else {}
    for name, training, error in play.errors:
        if not (training and isinstance(error, SecondTrainingError)):
            found["fails"] = f"{name}: {error}"
    found |= _standstills(play)
    for launch in play.launches:
        checks = (_weights, _old_waits) if launch.site == play.history.old else (_weights, _waits, _pace)
        for check, evidence in itertools.chain(
            *(each(play, launch) for each in (*checks, _batches, attempts.failures))
        ):
            found.setdefault(check, f"{launch.site}, launched at {launch.begin_s:.1f} s, {evidence}")
    return found


def notes(play: Play) -> set[str]:
    """What is worth counting, so that a soak shows what its histories have reached."""
    events = [event for launch in play.launches for _, event in launch.events]
    found = {event.name for event in events} & {"weights-averaged", "weights-adopted"}
    found |= {f"waited: {event.phase}" for event in events if event.name == "teachers-awaited"}
    found |= {"gave up" for event in events if event.name == "wait-ended" and event.given_up}
    found |= {"inherited as a latecomer" for each in play.launches if each.training and each.first_mark}
    found |= {"second training" for launch in play.launches if launch.training}
    found |= {f"large starts: {len({*play.history.bodies})}" for _ in play.history.bodies}
    found |= {"thin link" for _ in play.history.thin}
    found |= attempts.notes(play)
    return found | {"refused" for _ in play.errors} | {"member that never waits" for _ in play.history.old}


def _weights(play: Play, launch: Launch) -> _Failures:
    # The manual states this limit: a site of which a peer knows nothing learns from it, as a latecomer does.
    if launch.training and launch.first_mark > 0 and launch.site not in play.strangers:
        yield "crossed", f"holds {launch.first_mark:.2g} updates of the first training"
    for _, event in launch.events:
        if event.name == "teacher-refused" or (event.name == "teacher-swapped" and not event.teacher_step):
            yield "start", f"has been offered a wrong or an untrained model: {event}"
    if launch.num_untold_moves:
        yield "untold", f"has had its weights changed {launch.num_untold_moves} times without an event"
    for checkpoint, count in Counter(launch.counted).items():
        # A site that does not wait is meant to go on averaging with the last weights of a faster one.
        if count > 1 and not (launch.site == play.history.old and _is_last(play, *checkpoint)):
            yield "once", f"has taken {checkpoint} {count} times"


def _batches(play: Play, launch: Launch) -> _Failures:
    """No checkpoint but the last may show fewer updates than the site's file has asked for."""
    history, first = play.history, launch.updates[0][1] - 1 if launch.updates else 0
    sent = {event.step for _, event in launch.events if event.name == "frame-published"}
    steps = sorted(step for step in sent if first < step < history.site(launch.site).num_steps)
    for earlier, later in itertools.pairwise([first, *steps]):
        if later - earlier < min(_MIN_UPDATES, history.interval_steps or _MIN_UPDATES):
            yield "batch", f"sends step {later} right after step {earlier}"


def _is_last(play: Play, teacher: str, _incarnation: int, step: int) -> bool:
    return step >= play.history.site(teacher).num_steps


def _slack_s(play: Play) -> float:
    """A site has to look three times: to find a checkpoint, to load it, and to see that time is up. That checkpoint needs
    an announcement, a request and an answer, and may need a keyframe. A start adds three round trips: for the path, the
    footer, and the chunks that differ."""
    history = play.history
    num_trips = 5 + 6 * bool(history.bodies)
    return 3 * POLL_S + num_trips * history.latency_ms / 1000 + 2 * history.frame_s * bool(history.thin)


def _old_waits(play: Play, launch: Launch) -> _Failures:
    for begin_s, end_s in launch.holds:
        is_at_end = not launch.updates or begin_s >= launch.updates[-1][0]
        if not is_at_end or end_s - begin_s > OLD_FINAL_WAIT_S + _slack_s(play):
            yield "limit", f"waits from {begin_s:.1f} to {end_s:.1f} s without wait_s"


def _waits(play: Play, launch: Launch) -> _Failures:
    told = [
        (at_s, event) for at_s, event in launch.events if event.name in ("teachers-awaited", "wait-ended")
    ]
    last_s = launch.holds[-1].end_s if launch.holds else launch.begin_s
    spans = [
        (begin_s, max(begin_s, end_s), event.teachers, _is_completed_transfer(event, following))
        for (begin_s, event), (end_s, following) in itertools.pairwise([*told, (last_s, None)])
        if event.name == "teachers-awaited"
    ]
    slack_s = _slack_s(play)
    for hold in launch.holds:
        if hold.end_s - hold.begin_s - sum(_overlap_s(*hold, *span[:2]) for span in spans) > slack_s:
            yield "untold", f"waits from {hold.begin_s:.1f} to {hold.end_s:.1f} s without saying for whom"
    # However many waits there are between two signs of progress, they share one limit. A slow link is no stall.
    for teacher in play.topology.teachers_of(launch.site):
        for quiet in itertools.pairwise([0.0, *sorted(_signs_s(play, launch, teacher)), math.inf]):
            waited_s = sum(
                _overlap_s(*quiet, *span[:2]) for span in spans if teacher in span[2] and not span[3]
            )
            if waited_s > play.history.wait_s + slack_s:
                yield "limit", f"waits {waited_s:.1f} s for {teacher}, with no sign since {quiet[0]:.1f} s"
    # The limit would also end a deadlock.
    for at_s, event in told:
        if event.name != "wait-ended" or _is_troubled(play, at_s):
            continue
        if names := [name for name in event.given_up if not _is_held_by_a_third(play, launch, name, at_s)]:
            yield "deadlock", f"gives up {names} at {at_s:.1f} s, although all are there"


def _is_completed_transfer(awaited: Any, following: Any) -> bool:
    has_ended_well = following is not None and not getattr(following, "given_up", ())
    return awaited.phase in ("link", "host") and has_ended_well


def _is_held_by_a_third(play: Play, launch: Launch, name: str, at_s: float) -> bool:
    """Whether the site `name` is waiting, and has made no step for all of `wait_s`, while a third site has trained on. It
    has so few steps that one takes the run longer than the limit: see the limits of the exchange in the manual."""
    since_s = at_s - play.history.wait_s
    trained = {
        each.site for each in play.launches if any(since_s + POLL_S < s < at_s for s, _ in each.updates)
    }
    holds = (hold for each in play.launches if each.site == name for hold in each.holds)
    is_waiting = any(hold.begin_s < at_s <= hold.end_s for hold in holds)
    return is_waiting and name not in trained and bool(trained - {launch.site})


def _signs_s(play: Play, launch: Launch, teacher: str) -> Iterator[float]:
    """When a higher step of `teacher` than before was told or announced to the site, or loaded. The site cannot know when
    that step was made, since a third site may pass it on much later. After an abort, it may not have noticed how far
    the teacher had come."""
    furthest = 0.0
    for at_s, name, progress in launch.paces:
        if name == teacher and progress > furthest:
            furthest = progress
            yield at_s
    highest: Counter[tuple[str, int]] = Counter()
    for at_s, event in launch.events:
        if event.name == "version-announced" and event.origin == teacher:
            step = event.step
        elif event.name == "teacher-swapped" and event.teacher == teacher:
            step = event.teacher_step
        else:
            continue
        if step > highest[key := (event.name, event.incarnation if play.history.aborts else 0)]:
            highest[key] = step
            yield at_s


def _standstills(play: Play) -> _Failures:
    """Nor may signs of life hide a deadlock: while all are there, some site is not held."""
    holds = [hold for launch in play.launches for hold in launch.holds]
    for begin_s, _ in holds:
        end_s = begin_s + 2 * _slack_s(play)  # there and back
        running = {each.site for each in play.launches} - {
            each.site for each in play.launches if each.end_s is not None and each.end_s <= begin_s
        }
        num_held = sum(hold.begin_s <= begin_s and end_s <= hold.end_s for hold in holds)
        if 0 < len(running) <= num_held and not _is_troubled(play, end_s):
            yield "deadlock", f"all sites wait from {begin_s:.1f} to {end_s:.1f} s"


def _overlap_s(begin_s: float, end_s: float, other_begin_s: float, other_end_s: float) -> float:
    return max(0.0, min(end_s, other_end_s) - max(begin_s, other_begin_s))


def _is_troubled(play: Play, at_s: float) -> bool:
    """Whether a site or a link has been down during a wait that ends then."""
    history = play.history
    if any(each <= at_s for each in play.again_s + (play.off_s if history.all_faults else [])):
        return True
    return any(
        fault.at * ROUND_S <= at_s
        and (
            fault.kind == "leave"
            or at_s
            <= (fault.at + fault.length) * ROUND_S + history.wait_s + _RECONNECT_S * (fault.kind == "hole")
        )
        for fault in history.all_faults
    )


def _pace(play: Play, launch: Launch) -> _Failures:
    """Or a site that never waits would pass."""
    history = play.history
    if history.all_faults or history.old or history.again:
        return
    lengths = {name: site.num_steps for name, site in zip(history.names, history.sites, strict=True)}
    fewest = _MIN_EXCHANGES_ON_WEAK_LINKS if history.thin or history.latency_ms > 100 else _MIN_EXCHANGES
    interval = max(1 / fewest, (history.interval_steps or _MIN_UPDATES) / min(lengths.values()))
    for theirs in (each for each in play.launches if each.site in play.topology.teachers_of(launch.site)):
        for at_s, step in launch.updates:
            num_theirs = sum(then_s <= at_s for then_s, _ in theirs.updates)
            lead = (step - 1) / lengths[launch.site] - num_theirs / lengths[theirs.site]
            if step > _MIN_UPDATES and lead > _MAX_LEAD_EXCHANGES * interval:
                yield "pace", f"is {lead:.0%} of the run ahead of {theirs.site} at {at_s:.1f} s"
        if launch.end_s is not None and launch.end_s < theirs.updates[-1][0] and not history.has_own_seeds:
            yield "pace", f"ends before the last update of {theirs.site}"
