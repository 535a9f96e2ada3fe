"""One site's state in words, for lines of a log."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from enum import IntEnum, auto

from p2pcodistill.assembly.simulation_events import SyntheticMeasured
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.cards.advice import Advice
from p2pcodistill.cards.card import full_card
from p2pcodistill.cards.overview import MemberOverview, metric_in_words
from p2pcodistill.core.telemetry.node_events import ConfigReloaded, GroupStalled, Refused
from p2pcodistill.core.telemetry.state.diagnosis import arriving_teachers, frame_ratio
from p2pcodistill.core.telemetry.state.scores import LOSS, ROWS_METRIC
from p2pcodistill.core.telemetry.state.site import ENDED
from p2pcodistill.core.telemetry.state.teachers import TeacherState
from p2pcodistill.core.telemetry.state.throughput import (
    Throughput,
    blocking_wait,
    current_wait,
    throughput_of,
)
from p2pcodistill.core.telemetry.state.waits import wait_in_words
from p2pcodistill.core.words import counted, duration, named, printable
from p2pcodistill.metrics.scores import few_rows_caveat, show
from p2pcodistill.report.figure_words import ABSENT, against_fp16, byte_count, speed
from p2pcodistill.report.sample import sample_in_words

_MAX_NAMED_PEERS = 3
_SERVING = "serving its result to its peers"
_IDLE_ROLES = {"adoption": "has another initialisation", "memory": "does not fit on the device"}
_LATER = {"own model": "trains its personalised model", "baseline": "trains its local-only baseline"}


def main_metric_in_words(progress: SiteState) -> str | None:
    """The task's own metric at the last evaluation, with the caveat for few rows; else the first that a script has
    logged without a loss, or None."""
    scores = progress.scores
    if scores.metric is None or scores.metric == LOSS or scores.is_outdated:
        logged = (
            (name, value)
            for name, value in scores.logged.items()
            if value is not None and name != ROWS_METRIC
        )
        return next((f"{metric_in_words(name)} {show(value)}" for name, value in logged), None)
    caveat = scores.num_rows and few_rows_caveat(scores.num_rows)
    return f"{metric_in_words(scores.metric)} {show(scores.figures[scores.metric])}{f' ({caveat})' if caveat else ''}"


def gain_in_words(progress: SiteState) -> str | None:
    """How the model compares with one that the site has trained alone; None if there is no such one."""
    compared, of_script = progress.scores.compared, progress.script_compared
    if of_script is not None and of_script.why:
        return printable(f"against training alone: cannot tell, because {of_script.why}")
    if not of_script and (compared is None or "lone" not in compared.losses):
        return None
    here = MemberOverview(progress.site, True, full_card(progress, 0), "", 0)
    if not here.verdict:
        return "one of its models has diverged, so the gain cannot be measured"
    counted = (
        None if of_script is None or progress.scores.num_rows else of_script.sample
    )  # no card tells that
    sample = f", on {sample_in_words(counted)}" if counted else ""
    return f"against training alone: {here.verdict}: {here.evidence}{sample}"


def advice_in_words(progress: SiteState) -> str | None:
    """Which model the site should use; None if it has compared none."""
    advice = Advice.of(progress)
    return None if advice is None else advice.in_words


def published_in_words(progress: SiteState) -> str:
    """What the sites of this run send each other, in the singular."""
    if progress.is_exact:
        return "sum"
    return "contribution" if progress.has_global_model else "checkpoint"


def arriving_in_words(progress: SiteState) -> list[str]:
    """Whose first frame is on its way, in one phrase; none if nobody's is."""
    if not (names := arriving_teachers(progress)):
        return []
    whose = " and ".join(map(named, names)) if len(names) <= _MAX_NAMED_PEERS else f"{len(names)} sites"
    what = published_in_words(progress)
    if len(names) == 1:
        return [f"the first {what} of {whose} is on its way"]
    return [f"the first {what}s of {whose} are on their way"]


def _listed(names: Sequence[str], plural: str) -> str:
    if len(names) > _MAX_NAMED_PEERS:
        return f"{len(names)} {plural}"
    *first, last = map(named, names)
    return " and ".join(filter(None, [", ".join(first), last]))


def _others_in_words(progress: SiteState) -> list[str]:
    teachers = progress.learning.teachers
    if progress.has_global_model:
        held = [name for name, of in teachers.items() if of.in_use]
        return [f"with the contributions of {_listed(held, 'members')}"] if held else []
    averaged = sorted(name for name, of in teachers.items() if of.has_given_weights and not of.expired)
    by_verb = {
        "averaged with" if progress.has_finished else "averages with": [
            name for name in averaged if teachers[name].num_averaged
        ],
        "has copied the weights of": [name for name in averaged if not teachers[name].num_averaged],
    }
    return [f"{verb} {_listed(names, 'sites')}" for verb, names in by_verb.items() if names] + [
        f"{'neighbour' if teachers[name].idle else 'teacher'} {name} {_role(teachers[name])}"
        + (f" (its copy here is {counted(steps, 'step')} behind)" if steps else "")
        for name, steps in progress.staleness_steps.items()
        if name not in averaged
    ]


def _role(teacher: TeacherState) -> str:
    if teacher.expired:
        return "has expired"
    if teacher.idle:
        return _IDLE_ROLES.get(teacher.idle, "is not averaged so far")
    if not teacher.resting:
        return f"has weight {teacher.weight:.2f}" if teacher.weight else "is loaded"
    if teacher.has_written and not teacher.is_ruined:
        return "only generates text"
    if teacher.is_waiting and not teacher.is_ruined:
        return "is not needed so far" if teacher.is_needless else "is not used during burn-in"
    return "has no fitted weight yet" if teacher.is_unmeasured else "is not used for now"


class _Need(IntEnum):
    """A line that lacks room keeps the parts that are needed most."""

    ALWAYS = auto()
    TROUBLE = auto()
    RESULT = auto()
    OTHERS = auto()
    TRAINING = auto()
    TRAFFIC = auto()


def describe(progress: SiteState, max_characters: float = math.inf, *, now_s: float | None = None) -> str:
    """One line about a site, with as much of what is known as fits into `max_characters`."""
    parts = [*_parts_of(progress, now_s)]
    kept, room = set(), max_characters + len(", ")
    for index, (need, words) in sorted(enumerate(parts), key=lambda part: part[1][0]):
        if need is _Need.ALWAYS or len(words) + len(", ") <= room:
            kept.add(index)
            room -= len(words) + len(", ")
    return ", ".join(parts[index][1] for index in sorted(kept))


def _parts_of(progress: SiteState, now_s: float | None) -> Iterator[tuple[_Need, str]]:
    if progress.state in _LATER and (later := progress.later_progress):
        yield (
            _Need.ALWAYS,
            _LATER[progress.state] + (f", step {later.step}/{later.num_steps}" if later.num_steps else ""),
        )
        return
    if blocked := blocked_in_words(progress, now_s):
        yield _Need.ALWAYS, blocked
    else:
        yield _Need.ALWAYS, _SERVING if progress.state == "serving" else progress.state_in_words
    if progress.num_steps is not None:
        yield _Need.ALWAYS, f"step {progress.step}/{progress.num_steps}"
    elif progress.is_exact:
        yield _Need.ALWAYS, "exact fit"
    elif progress.step:
        yield _Need.ALWAYS, f"step {progress.step}"
    if progress.sums and (lacking := progress.sums.rows_lacking) and progress.sums.lacking_in_words:
        names = " and ".join(map(named, [*lacking.members, *lacking.retired]))
        yield _Need.ALWAYS, printable(f"without the rows of {names}")
    if progress.budget is not None:
        yield _Need.TROUBLE, progress.budget.in_words
    if not blocked and (wait := current_wait(progress)):
        yield _Need.TROUBLE, printable(wait_in_words(wait.members, wait.reason))
    if progress.loss is not None:
        yield _Need.TRAINING if progress.val_loss is not None else _Need.RESULT, f"loss {progress.loss:.3f}"
    if progress.val_loss is not None:
        is_ending = progress.step == progress.num_steps and not progress.has_finished
        yield _Need.RESULT, f"val loss {progress.val_loss:.3f}{' so far' if is_ending else ''}"
    if metric := main_metric_in_words(progress):
        yield _Need.OTHERS, metric
    if progress.neighbours and progress.state not in ENDED:
        yield from ((_Need.OTHERS, told) for told in _others_in_words(progress) + arriving_in_words(progress))
        absent = {
            "without": [peer for peer in progress.missing_neighbours if peer not in progress.peers.relays],
            "relayed:": [peer for peer in progress.missing_neighbours if peer in progress.peers.relays],
            "finished:": sorted(progress.peers.finished),
        }
        notes = [
            f" ({how} {', '.join(map(named, of))})"
            for how, of in absent.items()
            if 0 < len(of) <= _MAX_NAMED_PEERS
        ]
        need = _Need.TROUBLE if absent["without"] else _Need.TRAINING
        yield need, f"{connected_in_words(progress)} peers{''.join(notes)}"
    if progress.synthetic is not None:
        if progress.synthetic.mean_staleness_steps is not None:
            yield _Need.RESULT, f"steps behind: {synthetic_steps_behind(progress.synthetic)}"
        yield from ((_Need.RESULT, told) for told in describe_synthetic(progress.synthetic))
    if progress.num_bytes_sent or progress.num_bytes_received:
        yield _Need.TRAFFIC, f"sent {byte_count(progress.num_bytes_sent)}"
        if progress.synthetic is None:
            yield _Need.TRAFFIC, f"received {byte_count(progress.num_bytes_received)}"
    if (ratio := frame_ratio(progress)) is not None:
        yield _Need.TRAFFIC, against_fp16(ratio)
    throughput = throughput_of(progress, now_s)
    yield from ((_Need.TRAINING, told) for told in speed_in_words(throughput))
    if throughput.time_left_s is not None:
        yield _Need.RESULT, f"{duration(throughput.time_left_s)} left"


def blocked_in_words(progress: SiteState, now_s: float | None = None) -> str | None:
    """For whom a blocked site waits and when it gives up; None unless it is blocked. See `blocking_wait` for `now_s`."""
    now_s = now_s or progress.time_s
    if (wait := blocking_wait(progress, now_s)) is None:
        return None
    left_s = wait.left_s(now_s)
    limit = " with no timeout" if left_s is None else f", gives up in {duration(left_s)}"
    whom = printable(wait_in_words(wait.members, wait.reason))
    return f"blocked for {duration(wait.waited_s(now_s))}: {whom}{limit}"


def speed_in_words(throughput: Throughput) -> list[str]:
    """How fast a site trains, as far as that is known. Waiting that rounds to nothing is left out."""
    if not throughput.steps_per_s:
        return []
    parts = [f"{speed(throughput.steps_per_s)} steps/s"]
    if throughput.tokens_per_s:
        parts.append(f"{throughput.tokens_per_s:,.0f} tokens/s")
    if (share := throughput.waiting_share) is not None and share >= 0.005:
        parts.append(f"waits {share:.0%} of the time")
    return parts


def connected_in_words(progress: SiteState) -> str:
    """How many of its neighbours are connected."""
    return f"{len(progress.peers.connected.intersection(progress.neighbours))}/{len(progress.neighbours)}"


def describe_synthetic(measured: SyntheticMeasured) -> list[str]:
    """How far knowledge and checkpoints have spread in a simulation without training."""
    parts = []
    if measured.num_sites_up < measured.num_sites:
        parts.append(f"{measured.num_sites_up} sites up")
    parts.append(f"{100 * measured.known_ratio:.0f}% of all pairs of sites know of each other")
    parts.append(f"{measured.num_deliveries:,} versions delivered")
    return parts


def synthetic_steps_behind(measured: SyntheticMeasured) -> str:
    """How far students are behind their teachers: mean and maximum over edges; a dash if there is none."""
    if measured.mean_staleness_steps is None:
        return ABSENT
    return f"{measured.mean_staleness_steps:.0f}, at most {measured.max_staleness_steps}"


def reload_in_words(event: ConfigReloaded | Refused) -> str:
    """What came of reading the site's file again: what is in force now, and what was refused."""
    if isinstance(event, Refused):
        return event.why
    told = (
        f"now in force: {', '.join(event.changed)}"
        if event.changed
        else "nothing that can change at once has"
    )
    ignored = f"; ignored until a restart: {', '.join(event.needs_restart)}" if event.needs_restart else ""
    return f"its file was read again; {told}{ignored}"


def stall_in_words(event: GroupStalled) -> str:
    """That the workers make no steps, and what they said last."""
    return f"its workers have made no step for {event.silent_s:,.0f} s{event.last_words}"


def next_start_in_words(progress: SiteState) -> str:
    """Where training goes on if the workers end now."""
    if progress.has_checkpoints:
        return "the next start resumes from their last checkpoint"
    kept = "what the site has contributed is kept, but " if progress.has_global_model else ""
    return f"{kept}the node knows of no training checkpoint: the workers only resume if they have saved one of their own"


def refusals_in_words(refusals: Counter[str]) -> str:
    """The number of refusals, and their reasons if there are several."""
    if len(refusals) < 2:
        return str(refusals.total())
    reasons = ", ".join(f"{count} {reason}" for reason, count in refusals.most_common())
    return printable(f"{refusals.total()} ({reasons})")
