"""The terminal view of all sites: pure functions from their progress to lines of text."""

from __future__ import annotations

import functools
import math
import textwrap
from collections.abc import Iterable, Mapping, Sequence
from typing import TypeAlias

from rich.text import Text

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.cards.overview import metric_in_words
from p2pcodistill.core.telemetry.state.diagnosis import frame_ratio, quarantined_peers
from p2pcodistill.core.telemetry.state.scores import LOSS, ScoreState
from p2pcodistill.core.telemetry.state.site import ENDED, State
from p2pcodistill.core.telemetry.state.throughput import blocking_wait, current_wait, throughput_of
from p2pcodistill.core.telemetry.training_events import TeachersAwaited
from p2pcodistill.core.words import counted, duration, named, printable
from p2pcodistill.metrics.scores import FEW_ROWS, show
from p2pcodistill.report.figure_words import ABSENT, byte_count, number, speed, times
from p2pcodistill.report.link_words import link_sentence, rate_mbit
from p2pcodistill.report.part import estimates_of, model_lines_of
from p2pcodistill.report.terminal import troubles
from p2pcodistill.report.terminal.averaging import awaited_in_words, partner_in_words
from p2pcodistill.report.terminal.progress import (
    advice_in_words,
    arriving_in_words,
    blocked_in_words,
    connected_in_words,
    describe_synthetic,
    gain_in_words,
    refusals_in_words,
    synthetic_steps_behind,
)
from p2pcodistill.report.terminal.run_progress import RunProgress

Groups: TypeAlias = dict[str, dict[str, SiteState]]
"""The sites' progress, by group and site, in the order in which they were first heard of."""

_STATE_STYLES: dict[State, str] = {
    "training": "green",
    "evaluating": "green",
    "averaging": "green",
    "own model": "green",
    "baseline": "green",
    "serving": "green",
    "relaying": "green",
    "simulating": "green",
    "finished": "bold green",
    "restarting": "bold yellow",
    "no job": "yellow",
    "admission": "yellow",
    "stopping": "yellow",
    "stopped": "yellow",
    "killed": "bold red",
    "failed": "bold red",
}
MAX_SITE_CHARACTERS = 16
MAX_BAR_CHARACTERS = 24
MIN_BAR_CHARACTERS = 10
MAX_REFUSAL_LINES = 4
MAX_FAULT_LINES = 4
MAX_WARNING_LINES = 4
MAX_PEER_LINES = 4
MAX_LINK_LINES = 6
MAX_LINES_PER_NOTICE = 4
"""The advice in a notice often comes last, so a notice may take this many lines."""


def screen(
    title: str,
    groups: Groups,
    num_columns: int,
    num_rows: int,
    *,
    jobs: RunProgress | None = None,
    now_s: float | None = None,
) -> list[Text]:
    """The view of all sites, in lines of at most `num_columns`. There are at most `num_rows - 1`, as the cursor takes the
    last.

    If the height does not suffice, groups that have ended are folded into a line each, then those that wait, then the rest.
    `jobs` are those that the sites belong to. Without the Unix time `now_s`, each site is shown as of its last event.
    """
    blocked = _blocked_lines(groups, now_s)
    lines = [*_wrap(blocked, num_columns, num_rows // 6), Text(printable(title), style="bold")]
    lines += _wrap(_lacking_lines(groups), num_columns, num_rows // 6)
    if jobs is not None:
        lines.append(Text(jobs.describe()))
        if waiting := jobs.waiting():
            lines.append(Text(f"waiting: {', '.join(waiting)}", style="dim"))
    notices = [
        line
        for lines_of in (
            _synthetic_lines,
            _fact_lines,
            _result_lines,
            _fault_lines,
            functools.partial(_warning_lines, names_waits=not blocked),
            _peer_lines,
            _arriving_lines,
            _refusal_lines,
        )
        for line in lines_of(groups)
    ]
    notices = _wrap(notices, num_columns, num_rows // 2)
    max_body_lines = num_rows - 1 - len(lines) - NUM_HEADING_LINES - len(notices)
    folded = _groups_to_fold(groups, max_body_lines)
    shown = [(site, p) for group, sites in groups.items() if group not in folded for site, p in sites.items()]
    headings, rows = _lay_out(shown, num_columns, now_s)
    lines += headings
    body: list[Text] = []
    for group, sites in groups.items():
        if group in folded:
            body.append(Text(f"{group}  ", style="bold cyan").append(_fold(sites), style="not bold default"))
        else:
            is_titled = len(groups) == 1 and title.startswith(f"{group}: ")
            body += [] if is_titled else [Text(group, style="bold cyan")]
            body += [rows.pop(0) for _ in sites]
    # The last groups are the ones at work, so lines that do not fit are dropped at the top.
    lines += body[max(0, len(body) - max_body_lines) :] + notices
    room = max(0, max_body_lines - len(body))
    estimates = _estimate_lines(groups, room)
    lines, room = lines + estimates, room - len(estimates)
    further = [
        *_averaging_lines(groups, names_waits=not blocked),
        *_link_lines(groups),
        *_weight_lines(groups),
    ]
    lines += _wrap(further[:room], num_columns, room)[:room]
    for line in lines:
        line.no_wrap = True
        line.truncate(num_columns, overflow="ellipsis")
    return lines


def _wrap(notices: Sequence[Text], num_columns: int, max_lines: int) -> list[Text]:
    """`notices`, broken between words into at most MAX_LINES_PER_NOTICE lines each. If together they would exceed
    `max_lines`, each gets fewer, but at least one."""
    for max_lines_each in range(MAX_LINES_PER_NOTICE, 0, -1):
        wrapped = [
            Text(line, style=notice.style)
            for notice in notices
            for line in textwrap.wrap(
                notice.plain,
                max(num_columns, 2 * len(_NOTICE_INDENT)),
                subsequent_indent=_NOTICE_INDENT,
                max_lines=max_lines_each,
                placeholder="…",
                break_on_hyphens=False,
            )
        ]
        if len(wrapped) <= max_lines:
            break
    return wrapped


_NOTICE_INDENT = "  "
NUM_HEADING_LINES = 2
_HEADINGS = {
    "site": ("", "site"),
    "state": ("", "state"),
    "step": ("", "step"),
    "loss": ("", "loss"),
    "val_loss": ("val", "loss"),
    "metric": ("", ""),
    "stale": ("stale", "steps"),
    "peers": ("", "peers"),
    "sent": ("", "sent"),
    "received": ("", "received"),
    "frame_ratio": ("vs", "fp16"),
    "speed": ("steps", "/s"),
    "tokens": ("tokens", "/s"),
    "waiting": ("", "waits"),
    "time_left": ("time", "left"),
}
_LEFT_ALIGNED = frozenset({"site", "state"})
_DISPENSABLE = ("peers", "loss", "received", "frame_ratio", "speed", "waiting", "tokens", "metric")
"""Columns that a narrow screen drops, the most dispensable first."""
_OF_STEPS = ("step", "loss", "stale", "frame_ratio", "speed", "tokens", "waiting", "time_left")
"""Columns that a model from sums has no use for."""
_HEADINGS_WITHOUT_TRAINING = {
    name: _HEADINGS[name] for name in ("site", "state", "step", "stale", "sent")
} | {"stale": ("steps", "behind")}
"""Of simulations without training."""


def _lay_out(
    sites: Sequence[tuple[str, SiteState]], num_columns: int, now_s: float | None = None
) -> tuple[list[Text], list[Text]]:
    """The two lines of headings and a line per site, in columns as wide as their contents."""
    rows = [_cells(site, progress, now_s) for site, progress in sites]
    is_trained = not sites or any(progress.synthetic is None for _, progress in sites)
    words = dict(_HEADINGS if is_trained else _HEADINGS_WITHOUT_TRAINING)
    metrics = {progress.scores.metric or LOSS for _, progress in sites} - {LOSS}
    if is_trained and metrics:
        first, _, last = (metric_in_words(*metrics) if len(metrics) == 1 else "main metric").rpartition(" ")
        words["metric"] = first, last
    else:
        words.pop("metric", None)
    if sites and all(progress.counts_steps and progress.loss is None for _, progress in sites):
        words.pop("loss", None)
    if not any(progress.tokens_per_s for _, progress in sites):
        words.pop("tokens", None)
    if not any(progress.recent_waiting_s and progress.neighbours for _, progress in sites):
        words.pop("waiting", None)
    if any(progress.has_global_model for _, progress in sites):
        words["stale"] = "steps", "to fetch"
    if sites and not any(progress.shows_steps for _, progress in sites):
        words = {name: heading for name, heading in words.items() if name not in _OF_STEPS}
    widths = {
        name: max([len(word) for word in heading] + [len(row[name]) for row in rows])
        for name, heading in words.items()
    }
    gap = 2
    if _total(widths, gap) + MIN_BAR_CHARACTERS - widths["state"] > num_columns:
        gap = 1
    for name in _DISPENSABLE:
        if name in widths and _total(widths, gap) > num_columns:
            del widths[name]
    # The remaining width is for progress bars.
    room = num_columns - _total(widths, gap) + widths["state"]
    if room >= MIN_BAR_CHARACTERS:
        widths["state"] = max(widths["state"], min(room, MAX_BAR_CHARACTERS))
        for row, (_, progress) in zip(rows, sites, strict=True):
            is_moving = progress.state in ("training", "simulating") and not blocking_wait(progress, now_s)
            if is_moving and progress.done_share is not None:
                row["state"] = bar(progress.done_share, widths["state"])
    headings = [
        _line({name: Text(words[name][index], style="dim") for name in widths}, widths, gap)
        for index in range(NUM_HEADING_LINES)
    ]
    return headings, [_line(row, widths, gap) for row in rows]


def _total(widths: Mapping[str, int], gap: int) -> int:
    return sum(widths.values()) + gap * (len(widths) - 1)


def _line(cells: Mapping[str, Text], widths: Mapping[str, int], gap: int) -> Text:
    line = Text()
    for name, width in widths.items():
        cell = cells[name].copy()
        cell.align("left" if name in _LEFT_ALIGNED else "right", width)
        line.append(cell).append(" " * gap)
    line.rstrip()
    return line


def _cells(site: str, progress: SiteState, now_s: float | None) -> dict[str, Text]:
    is_cut_off = progress.state not in ENDED and not progress.peers.relays.keys() >= {
        *progress.missing_neighbours
    }
    name = Text(f"  {named(site)}", style="bold red" if progress.refusals.last_open else "")
    name.truncate(MAX_SITE_CHARACTERS, overflow="ellipsis")
    peers = connected_in_words(progress) if progress.neighbours else ABSENT
    now = throughput_of(progress, now_s)
    state = Text(progress.state_in_words, style=_STATE_STYLES.get(progress.state, ""))
    shown = (progress.state in ("own model", "baseline") and progress.later_progress) or progress
    return {
        "site": name,
        "state": Text("blocked", style="bold yellow") if blocking_wait(progress, now_s) else state,
        "step": Text(ABSENT if progress.is_exact else _of(shown.step, shown.num_steps or None)),
        "loss": Text(number(progress.loss, 3)),
        "val_loss": Text(number(progress.val_loss, 3), style="bold"),
        "metric": Text(_metric(progress.scores), style="bold"),
        "stale": Text(_stale(progress), style="yellow" if is_cut_off else ""),
        "peers": Text(peers, style="bold yellow" if is_cut_off else ""),
        "sent": Text(byte_count(progress.num_bytes_sent)),
        "received": Text(byte_count(progress.num_bytes_received)),
        "frame_ratio": Text(times(frame_ratio(progress))),
        "speed": Text(speed(now.steps_per_s) if progress.shows_steps else ABSENT),
        "tokens": Text(f"{now.tokens_per_s:,.0f}" if now.tokens_per_s else ABSENT),
        "waiting": Text(ABSENT if now.waiting_share is None else f"{now.waiting_share:.0%}"),
        "time_left": Text(ABSENT if now.time_left_s is None else duration(now.time_left_s)),
    }


def _metric(scores: ScoreState) -> str:
    if scores.metric is None or scores.metric == LOSS or scores.is_outdated:
        return ABSENT
    is_few = scores.num_rows is not None and scores.num_rows < FEW_ROWS
    return show(scores.figures[scores.metric]) + (f" ({scores.num_rows} examples)" if is_few else "")


def _of(step: int, num_steps: int | None) -> str:
    if num_steps is None:  # of a user's own script, or not known yet
        return str(step or ABSENT)
    return f"{step:>{len(str(num_steps))}}/{num_steps}"  # as wide at the start as at the end


def bar(share: float, width: int) -> Text:
    """A progress bar of `width` characters."""
    num_done = min(width, max(0, int(share * width)))
    return Text("━" * num_done, style="green").append("─" * (width - num_done), style="bright_black")


MAX_STALENESS_CHARACTERS = 20


def _stale(progress: SiteState) -> str:
    """Each teacher with its steps. Of many teachers, or if their names are numbers, only the range of the steps."""
    if progress.synthetic is not None:
        return synthetic_steps_behind(progress.synthetic)
    stale = progress.staleness_steps
    with_names = " ".join(f"{teacher} {steps}" for teacher, steps in stale.items())
    if len(with_names) <= MAX_STALENESS_CHARACTERS and not any(map(str.isdigit, stale)):
        return with_names or ABSENT
    return "–".join(map(str, sorted({min(stale.values()), max(stale.values())})))


def _groups_to_fold(groups: Groups, num_lines: int) -> set[str]:
    folded: set[str] = set()
    num_needed = sum(1 + len(sites) for sites in groups.values())
    for group in sorted(groups, key=lambda name: _fold_rank(groups[name].values())):
        if num_needed <= num_lines:
            break
        folded.add(group)
        num_needed -= len(groups[group])
    return folded


def _fold_rank(sites: Iterable[SiteState]) -> int:
    states = {progress.state for progress in sites}
    return 0 if states <= ENDED else 1 if states <= {"waiting"} else 2


def _fold(sites: Mapping[str, SiteState]) -> str:
    states = " and ".join(dict.fromkeys(progress.state for progress in sites.values()))
    losses = [progress.val_loss for progress in sites.values() if progress.val_loss is not None]
    mean = f", val loss {sum(losses) / len(losses):.3f}" if losses else ""
    return f"{counted(len(sites), 'site')} {states}{mean}"


def _named(groups: Groups) -> list[tuple[str, SiteState]]:
    """All sites, each with the name that notices give it."""
    is_single = sum(map(len, groups.values())) == 1
    return [
        (named(site) if is_single else f"{named(site)} ({group})", progress)
        for group, sites in groups.items()
        for site, progress in sites.items()
    ]


def _unfinished(groups: Groups) -> list[tuple[str, SiteState]]:
    """Of the others, the command's last screen tells the results and the warnings."""
    return [
        (who, progress)
        for who, progress in _named(groups)
        if progress.state != "finished" and not (progress.state == "stopped" and progress.has_finished)
    ]


def _running(groups: Groups) -> list[tuple[str, SiteState]]:
    return [(who, progress) for who, progress in _named(groups) if progress.state not in ENDED]


def _blocked_lines(groups: Groups, now_s: float | None) -> list[Text]:
    """The first line of a single site that is blocked. In a simulation, the table and the notices show who waits."""
    sites = _named(groups)
    if len(sites) != 1 or not (blocked := blocked_in_words(sites[0][1], now_s)):
        return []
    return [Text(f"{printable(sites[0][0])} is {blocked}", style="bold yellow")]


def _fact_lines(groups: Groups) -> list[Text]:
    """Only of a single site: those of a simulation would fill the screen."""
    progresses = [progress for _, progress in _named(groups)]
    return [Text(fact) for progress in progresses for fact in progress.facts if len(progresses) == 1]


def _lacking_lines(groups: Groups) -> list[Text]:
    """Whose rows the result lacks. This stands below the title, where nothing can push it off."""
    told = {progress.sums.lacking_in_words: None for _, progress in _named(groups) if progress.sums}
    return [Text(line, style="bold red") for line in told if line][:1]


def _estimate_lines(groups: Groups, max_lines: int) -> list[Text]:
    """Those of a single site's regression."""
    progresses = [progress for _, progress in _named(groups)]
    if len(progresses) != 1 or not _unfinished(groups):
        return []
    lines = estimates_of(progresses[0], max_lines)
    return [Text(line, style="" if index else "dim") for index, line in enumerate(lines)]


def _result_lines(groups: Groups) -> list[Text]:
    """With which global model sites have ended, and whether they have gained."""
    lines = []
    for who, progress in _unfinished(groups):
        lines += [f"{who} {told}" for told in model_lines_of(progress, is_final=True)]
        outcome = gain_in_words(progress), advice_in_words(progress)
        lines += [f"{who}: {line}" for line in outcome if line]
    return [Text(printable(line, max_characters=600), style="bold") for line in lines[-MAX_WARNING_LINES:]]


def _fault_lines(groups: Groups) -> list[Text]:
    lines = [
        f"* {who} had {progress.num_faults} fault(s), the last: {progress.last_fault}"
        for who, progress in _named(groups)
        if progress.num_faults
    ]
    return [Text(line, style="yellow") for line in lines[-MAX_FAULT_LINES:]]


def _warning_lines(groups: Groups, *, names_waits: bool) -> list[Text]:
    """The last warnings in the order of their kinds, whichever site they are of."""
    by_kind: dict[str, list[str]] = {kind: [] for kind in troubles.KINDS}
    for who, progress in _unfinished(groups):
        for kind, words, lead in troubles.troubles_of(progress, names_wait=names_waits):
            if kind == "waiting" and _wait_for_pace(progress):
                continue
            if progress.state not in ENDED or kind in ("publishing", "warning", "model", "stop"):
                by_kind[kind].append(f"! {who}{lead} {words}")
    lines = [line for of_kind in by_kind.values() for line in of_kind]
    return [Text(printable(line), style="yellow") for line in lines[-MAX_WARNING_LINES:]]


def _peer_lines(groups: Groups) -> list[Text]:
    lines = []
    for who, progress in _running(groups):
        lines += [f"! {who} ignores {named(peer)} {why}" for peer, why in quarantined_peers(progress).items()]
        for peer in progress.peers.suspected:
            lines.append(f"! {who} gets no answer from {named(peer)}: others are asked first")
    return [Text(printable(line), style="yellow") for line in lines[-MAX_PEER_LINES:]]


def _arriving_lines(groups: Groups) -> list[Text]:
    lines = [f"~ {who}: {told}" for who, progress in _named(groups) for told in arriving_in_words(progress)]
    return [Text(printable(line), style="dim") for line in lines[-MAX_PEER_LINES:]]


def _synthetic_lines(groups: Groups) -> list[Text]:
    return [
        Text(f"{group}: {', '.join(describe_synthetic(progress.synthetic))}")
        for group, sites in groups.items()
        for progress in sites.values()
        if progress.synthetic is not None
    ]


def _wait_for_pace(progress: SiteState) -> TeachersAwaited | None:
    """Such a wait recurs at every exchange, and is no cause for a warning."""
    event = wait.event if (wait := current_wait(progress)) else None
    return event if isinstance(event, TeachersAwaited) and event.phase in ("pace", "link", "host") else None


def _averaging_lines(groups: Groups, *, names_waits: bool) -> list[Text]:
    """With whom each site averages, and for whom it waits to keep pace."""
    lines = [
        f"~ {who} {told}"
        for who, progress in _running(groups)
        for name, teacher in sorted(progress.learning.teachers.items())
        if (told := partner_in_words(name, teacher))
    ]
    lines += [
        f"~ {who} {awaited_in_words(awaited)}"
        for who, progress in _named(groups)
        if names_waits and (awaited := _wait_for_pace(progress))
    ]
    return [Text(printable(line)) for line in lines]


def _weight_lines(groups: Groups) -> list[Text]:
    """Each teacher's fitted weight over the run so far. A full block stands for 2."""
    lines = []
    for who, progress in _unfinished(groups):
        for name, teacher in progress.learning.teachers.items():
            if not teacher.idle and (weights := [weight for _, weight in teacher.weights]):
                shown = weights[:: -math.ceil(len(weights) / MAX_BAR_CHARACTERS)][::-1]
                curve = "".join("_▁▂▃▄▅▆▇█"[min(8, math.ceil(4 * weight))] for weight in shown)
                what = f"the predictions of {named(name)}" if teacher.has_given_weights else named(name)
                lines.append(f"~ {who}: the distillation weight of {what} is {weights[-1]:.2f} {curve}")
    return [Text(printable(line), style="dim") for line in lines]


def _link_lines(groups: Groups) -> list[Text]:
    """Neighbours that are cut off, teachers that are reached through relays, and the thinnest links, if there is room."""
    cut_off, relayed, links = [], [], []
    for who, progress in _running(groups):
        peers = progress.peers
        for peer in progress.missing_neighbours:
            if peer not in peers.relays and progress.state != "killed":
                cut_off.append(f"{who} to {named(peer)}: not connected")
        for teacher, relay in peers.relays.items():
            relayed.append(f"{who} to {named(teacher)}: through {named(relay)}")
        for link in progress.links.values():
            if link.peer in peers.connected:
                links.append((link, f"{who} to {named(link.peer)}: {link_sentence(link)}"))
    thinnest = [line for _, line in sorted(links, key=lambda told: rate_mbit(told[0]))]
    styled = [(line, "yellow") for line in cut_off] + [(line, "dim") for line in (*relayed, *thinnest)]
    return [Text(printable(f"~ {line}"), style=style) for line, style in styled[:MAX_LINK_LINES]]


def _refusal_lines(groups: Groups) -> list[Text]:
    lines = []
    for who, progress in _named(groups):
        refusals = progress.refusals
        if refusals.open_absences:
            lines.append(f"! {who} has not reached a peer; {refusals.open_absences[-1]}")
        if refusals.last_open is not None:
            told = refusals_in_words(refusals.open_by_reason)
            lines.append(f"! {who} refused {told}, the last: {refusals.last_open}")
    return [Text(line, style="red") for line in lines[-MAX_REFUSAL_LINES:]]
