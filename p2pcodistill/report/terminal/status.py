"""`p2pcodistill status RUN`: how a site is doing, from its run folder, while its node runs or afterwards.

It must import neither matplotlib nor torch, because it has to answer at once.
"""

from __future__ import annotations

import json
import shutil
import textwrap
import time
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, TextIO

from p2pcodistill.assembly.state import SiteState, read_state
from p2pcodistill.core.runfolder import BASELINE_FOLDER, EVENTS_FILE, is_locked, last_beat_s
from p2pcodistill.core.telemetry.state.diagnosis import quarantined_peers, resting_teachers
from p2pcodistill.core.telemetry.state.ending import ending_of
from p2pcodistill.core.telemetry.state.site import ENDED
from p2pcodistill.core.telemetry.state.teachers import TeacherState
from p2pcodistill.core.telemetry.state.throughput import blocking_wait, current_wait, throughput_of
from p2pcodistill.core.words import aligned_lines, counted, duration, printable
from p2pcodistill.errors import RunFolderError, SchemaMismatchError
from p2pcodistill.report.figure_words import byte_count, number
from p2pcodistill.report.link_words import bottleneck_sentence, link_sentence
from p2pcodistill.report.part import estimates_of, model_lines_of, parts_of, verdicts_of
from p2pcodistill.report.sample import lone_advice
from p2pcodistill.report.teaching import never_averaged, teaching_table
from p2pcodistill.report.terminal import troubles
from p2pcodistill.report.terminal.averaging import final_mean_in_words
from p2pcodistill.report.terminal.progress import (
    advice_in_words,
    blocked_in_words,
    describe,
    gain_in_words,
    main_metric_in_words,
    next_start_in_words,
    published_in_words,
    refusals_in_words,
    speed_in_words,
)
from p2pcodistill.report.time_shares import time_in_words

_UNRESPONSIVE_S = 15.0
"""A node with neither a heartbeat nor an event for so long is taken to be frozen."""
_WITHOUT_HEARTBEAT = (*ENDED, "waiting", "stopping", "baseline", "own model")
"""In these states, the lock may be held without a node that serves."""
_PARTS = ("store", "training")
"""Folders of a run folder whose sizes are told."""


@dataclass(frozen=True, slots=True)
class Disk:
    """The bytes that are free beside a run folder, and those that the folder takes: in total, and by its largest parts."""

    free: int
    total: int
    parts: Mapping[str, int]

    @classmethod
    def of(cls, folder: Path) -> Disk:
        """Of a run folder whose files may change meanwhile."""
        parts = {name: sum(_sizes(folder / name)) for name in _PARTS}
        parts["events"] = sum(_sizes(folder, f"{Path(EVENTS_FILE).stem}*"))
        return cls(shutil.disk_usage(folder).free, sum(_sizes(folder)), parts)


def _sizes(folder: Path, pattern: str = "**/*") -> Iterator[int]:
    for path in folder.glob(pattern):
        try:
            if path.is_file():
                yield path.stat().st_size
        except FileNotFoundError:  # it was removed meanwhile
            continue


@dataclass(frozen=True, slots=True)
class SiteStatus:
    """How the site with the run folder `folder` is doing at `now_s` (Unix time), or when its node ended."""

    folder: Path
    state: SiteState
    is_running: bool
    now_s: float
    disk: Disk
    unresponsive_s: float | None = None
    """For how long its node has given no sign of life, if the state is `unresponsive`."""

    @classmethod
    def read(cls, folder: Path) -> SiteStatus:
        """From a site's run folder. A node that is neither running nor has said that it ended was killed."""
        is_running = is_locked(folder)  # first: it may end meanwhile
        state = read_state(folder / EVENTS_FILE)
        if not is_running and state.state not in (*ENDED, "waiting"):
            state.state = "killed"
        now_s = max(time.time(), state.time_s) if is_running else state.time_s
        unresponsive_s = None
        if is_running and state.state not in _WITHOUT_HEARTBEAT:
            silent_s = now_s - max(last_beat_s(folder), state.time_s)
            if silent_s >= _UNRESPONSIVE_S:
                state.state, unresponsive_s = "unresponsive", silent_s
        return cls(folder, state, is_running, now_s, Disk.of(folder), unresponsive_s)

    def age_s(self, moment_s: float | None) -> float | None:
        """How long ago that was."""
        return None if moment_s is None else max(0.0, self.now_s - moment_s)

    @property
    def teachers(self) -> dict[str, TeacherState]:
        """What is known of each teacher, including those of which nothing has arrived."""
        known = self.state.learning.teachers
        return {
            name: known.get(name, TeacherState()) for name in dict.fromkeys((*self.state.teachers, *known))
        }

    def as_json(self) -> dict[str, Any]:
        """For programs. Numbers that are not known are null."""
        state, staleness_steps = self.state, self.state.staleness_steps
        throughput, wait = throughput_of(state, self.now_s), current_wait(state)
        return {
            "site": state.site,
            "run_folder": str(self.folder),
            "state": state.state,
            "is_running": self.is_running,
            "pid": state.pid if self.is_running else None,
            "last_event_unix_s": state.time_s or None,
            "step": state.step,
            "num_steps": state.num_steps,
            "done_share": state.done_share,
            "loss": state.loss,
            "val_loss": state.val_loss,
            "steps_per_s": throughput.steps_per_s,
            "tokens_per_s": throughput.tokens_per_s,
            "waiting_share": throughput.waiting_share,
            "time_spent_s": state.times.seconds or None,
            "time_shares": state.time_shares or None,
            "num_bytes_sent": state.num_bytes_sent,
            "num_bytes_received": state.num_bytes_received,
            "is_blocked": blocking_wait(state, self.now_s) is not None,
            "waits_for": [*wait.members] if wait else [],
            "wait_reason": wait and wait.reason,
            "waited_s": wait and wait.waited_s(self.now_s),
            "gives_up_in_s": wait and wait.left_s(self.now_s),
            "stalled_s": state.stalled.silent_s if state.stalled else None,
            "time_left_s": throughput.time_left_s,
            "teachers": {
                name: {
                    "step": None if teacher.in_use is None else teacher.in_use[1],
                    "progress": teacher.progress,
                    "staleness_steps": staleness_steps.get(name),
                    "age_s": self.age_s(teacher.in_use_since_s),
                    "num_taught_steps": state.learning.num_taught_steps(teacher),
                    "weight": teacher.weight,
                    "num_refused": teacher.num_refused,
                    "num_averaged": teacher.num_averaged,
                    "why_not_averaged": teacher.unmoved,
                    "why_not_teaching": _why_not_teaching(teacher),
                    "why_idle": teacher.idle,
                }
                for name, teacher in self.teachers.items()
            },
            "students": list(state.students),
            "num_published": state.num_published,
            "last_published_age_s": self.age_s(state.published_s),
            "why_not_published": state.unpublished,
            "links": {
                peer: {
                    "is_connected": peer in state.peers.connected,
                    "has_finished": peer in state.peers.finished,
                    "relay": state.peers.relays.get(peer),
                    "spliced_by": state.peers.spliced.get(peer),
                    "upload_mbit": link.upload_mbit if link else None,
                    "download_mbit": link.download_mbit if link else None,
                    "round_trip_ms": link.round_trip_ms if link else None,
                    "num_connection_losses": link.num_connection_losses if link else 0,
                    "queued_bytes": link.queued_bytes if link else 0,
                    "num_streams": link.num_streams if link else None,
                    "bottleneck": link.bottleneck if link else None,
                }
                for peer in state.neighbours
                for link in (state.links.get(peer),)
            },
            "num_refusals_by_reason": dict(state.refusals.by_reason),
            "last_refusal": state.refusals.last,
            "free_bytes": self.disk.free,
            "run_folder_bytes": self.disk.total,
            "bytes_by_part": dict(self.disk.parts),
            "rows_lacking": [*lacking.members, *lacking.retired]
            if state.sums and (lacking := state.sums.rows_lacking)
            else [],
            "script_digest": state.script_digest,
            "exception": state.crash and state.crash.exception,
            "baseline": state.script_compared and asdict(state.script_compared),
            "test": [*map(asdict, state.tested.values())],
            "kept_model": state.kept_model and asdict(state.kept_model),
            "consensus": state.consensus and asdict(state.consensus),
            "shortfalls": list(ending_of(state).shortfalls),
        }

    @property
    def headline(self) -> str | None:
        """The first line of a site that is blocked or unresponsive."""
        if self.unresponsive_s is not None:
            return (
                f"{self.state.site} has been unresponsive for {duration(self.unresponsive_s)}: its node may be "
                "frozen or suspended, and what follows may be out of date"
            )
        blocked = blocked_in_words(self.state, self.now_s)
        return blocked and f"{self.state.site} is {blocked}"

    def lines(self) -> Iterator[tuple[str, str]]:
        """For people: what each line is about, and what there is to say."""
        state = self.state
        about = f"process {state.pid}" if self.is_running else "its node is not running"
        silent_s = self.age_s(state.time_s or None) or 0.0
        about += f", last event {duration(silent_s)} ago" if self.is_running else ""
        is_blocked = blocking_wait(state, self.now_s) is not None
        yield "state", f"{'blocked' if is_blocked else state.state_in_words} ({about})"
        if state.state == "killed":
            is_lost = state.counts_steps and not (state.has_checkpoints or state.has_finished)
            going_on = next_start_in_words(state) if is_lost else "run the same command again to go on"
            yield "", state.abandoned or going_on
        if state.state == "failed" and state.failure:
            yield "", state.failure
        elif state.state == "failed" and state.crash is not None and state.crash.exception:
            yield "", f"its workers raised {state.crash.exception}: see group.log in the run folder"
        if state.sums and state.sums.lacking_in_words:
            yield "warning", state.sums.lacking_in_words
        of = "" if state.num_steps is None else f" of {state.num_steps}"
        if state.has_finished and state.loop_ended and 0 < state.step < (state.num_steps or 0):
            of += f" ({(state.num_steps or 0) - state.step} missing)"
        if state.budget is not None:
            of = f", {state.budget.in_words}"
        throughput = throughput_of(state, self.now_s)
        if state.time_shares:  # the line `time` has the share of waiting, and tells it from exchanges
            throughput = replace(throughput, waiting_share=None)
        pace = "".join(f", {part}" for part in speed_in_words(throughput))
        left = "" if throughput.time_left_s is None else f", {duration(throughput.time_left_s)} left"
        if not state.is_exact:
            yield "step", f"{state.step}{of}{pace}{left}"
            training = "" if state.loss is None and state.counts_steps else f"{number(state.loss, 3)}, "
            yield "loss", f"{training}validation {number(state.val_loss, 3)}"
        if shares := time_in_words(state):
            yield "time", f"{shares} (of {duration(state.times.total_s)} measured)"
        if metric := main_metric_in_words(state):
            yield "metric", metric
        yield from verdicts_of(state)
        if gain := gain_in_words(state):
            yield "gain", gain
        yield from (("result", told) for told in state.tests_in_words())
        if state.consensus is not None:
            yield "result", state.consensus.in_words
        if advice := advice_in_words(state):
            yield "use", advice.removeprefix("use ")
        elif state.script_compared is not None and (advice := lone_advice(asdict(state.script_compared))):
            yield "use", f"{advice}; it is in {BASELINE_FOLDER}/ of the run folder"
        if state.regression is not None:
            yield "fit", printable(state.regression.summary, max_characters=1000)
            yield from (("", line) for line in estimates_of(state))
        for name, teacher in self.teachers.items():
            kind = "neighbour" if teacher.idle else "teacher"
            yield (
                "member" if state.has_global_model or state.is_exact else kind,
                f"{name}: {self._teacher_in_words(name, teacher)}",
            )
        if (taught := teaching_table([state])) is not None:
            headings, *rows = aligned_lines([taught.headings, *taught.rows], numbers_from=1)
            yield "learnt", headings
            yield from (("", row) for row in rows)
        yield from (("weights", told) for told in never_averaged(state))
        if state.final_mean is not None:
            yield "weights", final_mean_in_words(state.final_mean)
        if state.privacy is not None:
            yield "privacy", printable(state.privacy.in_words)
        yield from (("model", printable(told)) for told in model_lines_of(state))
        if (state.students and not state.is_exact) or state.num_published:
            age_s = self.age_s(state.published_s)
            last = "" if age_s is None else f", the last {duration(age_s)} ago"
            yield (
                "published",
                f"{state.num_published} {published_in_words(state)}{'' if state.num_published == 1 else 's'}{last}",
            )
        if state.num_bytes_sent or state.num_bytes_received:
            sent, received = byte_count(state.num_bytes_sent), byte_count(state.num_bytes_received)
            yield "traffic", f"sent {sent}, received {received}"
        for peer in state.neighbours:
            yield "link", f"{peer}: {self._link_in_words(peer)}"
            if peer in state.links and (notice := bottleneck_sentence(state.links[peer])):
                yield "", notice
        refusals = state.refusals
        yield from (("waiting", absence) for absence in refusals.open_absences)
        taken = {name for name, teacher in state.learning.teachers.items() if teacher.is_last_taken}
        is_corrected = refusals.refused.keys() == {SchemaMismatchError.reason} and taken.issuperset(
            each.peer for each in refusals.open if each.reason == SchemaMismatchError.reason
        )
        if refusals.refused and not is_corrected:
            yield "refused", f"{refusals_in_words(refusals.refused)}, the last: {refusals.last_refused}"
        for kind, words, _ in troubles.troubles_of(state, names_wait=not is_blocked):
            if kind in ("publishing", "stall"):
                yield "warning", words
            elif kind not in ("teacher", "model"):  # these have their lines above
                yield kind, words
        parts = ", ".join(f"{name} {byte_count(size)}" for name, size in self.disk.parts.items() if size)
        free, total = byte_count(self.disk.free), byte_count(self.disk.total)
        yield "disk", f"{free} free; the run folder takes {total} ({parts})"
        for shortfall in ending_of(state).shortfalls:
            yield "outcome", shortfall

    def _teacher_in_words(self, name: str, teacher: TeacherState) -> str:
        end = self.state.global_model and self.state.global_model.finished
        if end and name in end.steps and not end.weights:  # an exact fit
            return "has added its rows to the sums"
        lacking = self.state.sums and self.state.sums.rows_lacking
        if lacking and name in (*lacking.members, *lacking.retired):
            return "its rows are not in the result"
        if self.state.is_exact:
            if not self.state.has_finished:
                return "the sums are not complete"
            return "its rows are not in the result" if end else "has added its rows to the sums"
        if teacher.in_use is None:
            if teacher.num_refused:
                return teacher.refused_in_words
            return "announced, not here yet" if teacher.announced else "nothing has arrived yet"
        age_s = self.age_s(teacher.in_use_since_s) or 0.0
        stale = self.state.staleness_steps.get(name, 0)
        why = _why_not_teaching(teacher)
        what = "does not teach" if name in resting_teachers(self.state) else "its predictions are not used"
        resting = f"; {what} {'at the end' if self.state.has_finished else 'for now'}: {why}" if why else ""
        if teacher.weight and not why:
            resting = f"; distillation weight {teacher.weight:.{2 if teacher.weight >= 0.01 else 3}f}"
        for part in parts_of(self.state.features):
            if told := part.holding(self.state, name, f"{duration(age_s)} old{resting}"):
                return told
        is_contribution = self.state.has_global_model
        held = f"{'its contribution up to ' * is_contribution}step {teacher.in_use[1]}"
        is_last = name in self.state.peers.finished or teacher.in_use[1] - 1 == self.state.num_steps
        if (not is_contribution and not stale and is_last) or (teacher.progress or 0) >= 1:
            held = "the end of its run"  # its last checkpoint may be numbered one past the last step
        elif teacher.progress is not None:
            held += f" ({teacher.progress:.0%} of its run)"
        return f"{held}, {duration(age_s)} old, staleness {counted(stale, 'step')}{resting}"

    def _link_in_words(self, peer: str) -> str:
        state = self.state
        relay = f", through {state.peers.relays[peer]}" if peer in state.peers.relays else ""
        if peer in state.peers.spliced and not relay:
            relay = f", encrypted from end to end through {state.peers.spliced[peer]}"
        silent = ", does not answer" if peer in state.peers.suspected else ""
        ignored = f", ignored {quarantined_peers(state)[peer]}" if peer in quarantined_peers(state) else ""
        measured = f", {link_sentence(state.links[peer])}" if peer in state.links else ""
        if peer in state.peers.finished:
            connection = "has finished and left"
        elif peer in state.peers.connected | state.peers.last:
            connection = "connected" if self.is_running else "connected until this node ended"
            connection += "" if self.unresponsive_s is None else " when this node last responded"
        else:
            connection = "not connected"
        return f"{connection}{relay}{silent}{ignored}{measured}"


def _why_not_teaching(teacher: TeacherState) -> str | None:
    return teacher.resting or (teacher.last_refusal or None if teacher.in_use is None else None)


def _line(name: str, told: str, width: int | None) -> str:
    """On a terminal of this `width`, it is broken between words, and goes on below its own beginning."""
    heading = f"  {name:<10}"
    if width is None:
        return heading + told
    return textwrap.fill(
        told,
        width,
        initial_indent=heading,
        subsequent_indent=" " * len(heading),
        break_long_words=False,
        break_on_hyphens=False,
    )


def show_status(folder: Path, *, as_json: bool, stream: TextIO) -> int:
    """Print how the site of a run folder is doing, or each site of a simulation; returns the exit status.

    Raises RunFolderError if nothing has run in `folder`.
    """
    if not folder.exists():
        raise RunFolderError(
            f"no such run folder: {folder}. By default, it is runs/RUN-SITE beside the site's file"
        )
    if folder.is_file():
        raise RunFolderError(
            f"{folder} is a file: give the site's run folder, by default runs/RUN-SITE beside its file"
        )
    if (folder / EVENTS_FILE).exists():
        status = SiteStatus.read(folder)
        if as_json:
            print(json.dumps(status.as_json(), indent=2), file=stream)
            return 0
        print(status.headline or status.state.site or folder, file=stream)
        for name, told in status.lines():
            print(
                _line(name, told, shutil.get_terminal_size().columns if stream.isatty() else None),
                file=stream,
            )
        return 0
    if (events := min(folder.glob(f"*/{EVENTS_FILE}"), default=None)) is not None:
        raise RunFolderError(f"{folder} holds run folders: give one of them, such as {events.parent}")
    sites = sorted(path.parent for path in folder.glob(f"*/*/{EVENTS_FILE}"))
    if not sites:
        raise RunFolderError(
            f"nothing has run in {folder} yet: give the run folder that `p2pcodistill node` names, such as runs/trial-berlin"
        )
    statuses = {str(site.relative_to(folder)): SiteStatus.read(site) for site in sites}
    if as_json:
        print(json.dumps({name: of.as_json() for name, of in statuses.items()}, indent=2), file=stream)
    else:
        for name, of in statuses.items():
            print(f"{name}: {describe(of.state, now_s=of.now_s)}", file=stream)
    return 0
