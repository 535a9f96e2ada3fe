"""What the sites are doing right now, as lines for pipes and log files."""

from __future__ import annotations

import copy
import select
import signal
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Self, TextIO

from p2pcodistill.assembly.events import EVENTS
from p2pcodistill.assembly.script_events import CardNoticed, FiguresAwaited, ScriptCompared
from p2pcodistill.assembly.simulation_events import FaultInjected, SyntheticMeasured
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import (
    AdmissionAwaited,
    ConfigReloaded,
    ContributionSought,
    GroupExited,
    GroupHung,
    GroupStalled,
    JobAwaited,
    MembersChanged,
    MemberTrustChanged,
    NodeStopping,
    PeerConnected,
    PeerQuarantined,
    PeerRecovered,
    PeerSuspected,
    Refused,
    RelayStarted,
    RelayStopped,
    RunAbandoned,
    StudentsAwaited,
    TeacherRelayed,
)
from p2pcodistill.core.telemetry.records import Record
from p2pcodistill.core.telemetry.state.diagnosis import quarantined_peers, resting_teachers
from p2pcodistill.core.telemetry.state.refusals import ABSENCES
from p2pcodistill.core.telemetry.training_events import (
    Evaluated,
    EvaluatingStarted,
    FinalMeanAwaited,
    FinalMeanTried,
    OnlyTeaches,
    StepMeasured,
    StepsCounted,
    TaskDescribed,
    TeacherExpired,
    TeacherGated,
    TeacherReadmitted,
    TeachersAwaited,
    TensorsLeftOut,
    WaitEnded,
    WarningWithdrawn,
    WeightsAdopted,
    WeightsKept,
    WorkerWarned,
)
from p2pcodistill.core.words import named, printable
from p2pcodistill.own_model.events import (
    BaselineAdvanced,
    ModelsCompared,
    OwnModelAdvanced,
)
from p2pcodistill.report.part import estimates_of, parts_of
from p2pcodistill.report.terminal import troubles
from p2pcodistill.report.terminal.averaging import (
    adoption_in_words,
    awaited_in_words,
    final_mean_in_words,
    given_up_in_words,
    left_out_in_words,
    wait_in_words,
)
from p2pcodistill.report.terminal.progress import (
    advice_in_words,
    describe,
    gain_in_words,
    next_start_in_words,
    published_in_words,
    refusals_in_words,
    reload_in_words,
    stall_in_words,
)
from p2pcodistill.report.terminal.run_progress import RunProgress
from p2pcodistill.results.events import ModelNotTested, ModelTested
from p2pcodistill.results.status import result_news

MAX_NEWS_CHARACTERS = 4000
MAX_PROGRESS_CHARACTERS = 120
_JOBS_INTERVAL_S = 60.0
WARNING_LABEL = ": warning: "
"""What stands between a site and its warning, for programs that filter these lines."""


class PlainView:
    """Prints a line when a site's state changes, and after an evaluation if its last line is at least `interval_s` old.

    A site that evaluates more rarely gets a line every `4 * interval_s`. Changes between sites are reported at once:
    teachers that do not teach for now, peers that do not answer or are ignored, relaying, faults. So are refusals, but at
    most every `interval_s` per site, with their number. Each job that finishes gets a line, and so does the state of all
    jobs after a minute without one.
    """

    def __init__(
        self,
        title: str,
        stream: TextIO,
        clock: Callable[[], float] = time.monotonic,
        *,
        interval_s: float = 10.0,
        stamp: Callable[[], str] = str,
    ) -> None:
        """Each line begins with what `stamp` returns, such as the `time_stamp`."""
        self._stamp = stamp
        self._title = title
        self._stream = stream
        self._clock = clock
        self._interval_s = interval_s
        self._sites: dict[str, _PlainSite] = {}
        self._jobs: RunProgress | None = None
        self._jobs_line_s = 0.0
        self._told_jobs: set[int] = set()
        self._told_facts: set[tuple[str, str]] = set()

    def __enter__(self) -> Self:
        self._print(self._title)
        return self

    def __exit__(self, *_: object) -> None:
        for who, shown in self._sites.items():
            self._print_refusals(who, shown)

    def follow_node(self, group: str, site: str, state: SiteState) -> None:
        """See `NodeView.follow_node`."""
        shown = _PlainSite(copy.deepcopy(state), told_refusals=state.refusals.by_reason.copy())
        self._sites[f"{group} {site}: "] = shown

    def update(self, group: str, site: str, record: Record) -> None:
        """See `View.update`."""
        who = f"{group} {site}: "
        shown = self._sites.setdefault(who, _PlainSite())
        progress = shown.progress
        state_before = progress.state, progress.state_in_words
        was_published, was_waiting = progress.unpublished is None, progress.open_wait is not None
        event = progress.update(record)
        now_s = self._clock()
        if was_published and (failure := troubles.failed_publishing(progress)):
            self._print(who + failure)
        if isinstance(event, TeachersAwaited) and (
            event.phase == "keyframe" or (not was_waiting and event.phase in ("start", "end"))
        ):
            self._print(who + awaited_in_words(event))
        if isinstance(event, TaskDescribed):
            self._print_facts(who, event.facts)
        if event is not None and event is progress.regression and len(self._sites) == 1:
            for line in estimates_of(progress):  # simulated sites would repeat them
                self._print(who + line)
        if event is not None and (news := _news(event, progress)) is not None:
            self._print(who + printable(news, max_characters=MAX_NEWS_CHARACTERS))
            if isinstance(event, Refused):
                shown.told_refusals[event.reason] += event.num_times
        if isinstance(event, ModelsCompared):
            self._print(f"{who}{advice_in_words(progress)}")
        has_changed = (progress.state, progress.state_in_words) != state_before
        has_result = isinstance(event, Evaluated | OwnModelAdvanced | BaselineAdvanced | SyntheticMeasured)
        goes_on = isinstance(event, StepMeasured | StepsCounted) or progress.open_wait is not None
        is_due = now_s - shown.line_s >= (1 if has_result else 4) * self._interval_s
        if has_changed or (is_due and (has_result or goes_on)):
            shown.line_s = now_s
            self._print(who + describe(progress, MAX_PROGRESS_CHARACTERS - len(self._stamp() + who)))
        if now_s - shown.refusal_s >= self._interval_s and self._print_refusals(who, shown):
            shown.refusal_s = now_s
        if self._jobs is not None and now_s - self._jobs_line_s >= _JOBS_INTERVAL_S:
            running = " | ".join(self._jobs.running())
            self._print_jobs(f"{self._jobs.describe()}; running: {running}")

    def show_jobs(self, jobs: RunProgress) -> None:
        """See `View.show_jobs`."""
        finished = {index: job for index, job in enumerate(jobs.jobs) if job.state == "finished"}
        if self._jobs is not jobs:
            self._jobs, self._told_jobs = jobs, set(finished)
            self._print_jobs(jobs.describe())
        for index in finished.keys() - self._told_jobs:
            self._told_jobs.add(index)
            self._print_jobs(f"{finished[index].title} is done; {jobs.describe()}")

    def _print_facts(self, who: str, facts: Sequence[str]) -> None:
        """The first once for each site, the others once in all: workers start again, and simulated sites are much alike."""
        for index, fact in enumerate(facts):
            if (key := ("" if index else who, fact)) not in self._told_facts:
                self._told_facts.add(key)
                self._print(who + printable(fact, max_characters=MAX_NEWS_CHARACTERS))

    def _print_jobs(self, line: str) -> None:
        self._jobs_line_s = self._clock()
        self._print(printable(line))

    def _print_refusals(self, who: str, shown: _PlainSite) -> bool:
        refusals = shown.progress.refusals
        if refusals.by_reason == shown.told_refusals:
            return False
        news, shown.told_refusals = refusals.by_reason - shown.told_refusals, refusals.by_reason.copy()
        if not ABSENCES.isdisjoint(news):
            self._print(f"{who}has not reached a peer; {refusals.last_absence}")
        if not ABSENCES.issuperset(news):
            told = refusals_in_words(refusals.refused)
            self._print(f"{who}{told} refused so far; the last: {refusals.last_refused}")
        return True

    def _print(self, line: str) -> None:
        if _takes_more(self._stream):
            self._stream.write(f"{self._stamp()}{line}\n")
            self._stream.flush()


class BriefView(PlainView):
    """Of the lines of a `PlainView`, only those on jobs, and the warnings."""

    def _print_jobs(self, line: str) -> None:
        self._jobs_line_s = self._clock()
        super()._print(printable(line))

    def _print(self, line: str) -> None:
        if WARNING_LABEL in line:
            super()._print(line)


def time_stamp() -> str:
    """The present time with its offset from UTC, and a space."""
    return f"{datetime.now().astimezone().isoformat(timespec='seconds')} "


def _takes_more(stream: TextIO) -> bool:
    """Whether a line can be written at once. A reader that pauses, such as `less`, must not hold up the node."""
    try:
        descriptor = stream.fileno()
    except OSError:  # it is no file
        return True
    return bool(select.select([], [descriptor], [], 0)[1])


@dataclass(slots=True)
class _PlainSite:
    progress: SiteState = field(default_factory=SiteState)
    line_s: float = float("-inf")
    refusal_s: float = float("-inf")
    told_refusals: Counter[str] = field(default_factory=Counter)


def _news(event: Event, progress: SiteState) -> str | None:
    """News that is reported at once; None for what can wait."""
    match event:
        case FaultInjected():
            return f"fault: {progress.last_fault}"
        case GroupStalled():
            return stall_in_words(event)
        case JobAwaited() | AdmissionAwaited() | MembersChanged() | RunAbandoned() | FiguresAwaited():
            return event.in_words
        case GroupHung():
            return f"its workers have made no step for {event.silent_s:,.0f} s, so they are restarted"
        case GroupExited() if progress.abandoned:
            return None
        case GroupExited(were_starting=True):
            return "its workers were still starting, so there was nothing to save"
        case GroupExited() if progress.state == "stopping" and event.exit_status == 128 + signal.SIGKILL:
            return f"its workers were killed, as they did not stop in time: {next_start_in_words(progress)}"
        case GroupExited() if progress.is_fixed and event.exit_status != 0:
            return f"the run has finished, but its workers then {event.how}{event.last_words}"
        case NodeStopping(signal=""):
            return f"its node cannot go on, and ends once the workers have saved or finished: {event.failure}"
        case NodeStopping():
            return troubles.unsaved_stop(progress, is_by_keys=event.signal == "SIGINT")
        case Refused(peer=None, reason="configuration") | ConfigReloaded():
            return reload_in_words(event)
        case GroupExited() if progress.state == "stopping" and event.exit_status != 0:
            return f"its workers failed while stopping (status {event.exit_status}): see group.log in the run folder"
        case GroupExited(restart_in_s=float(delay_s)):
            return f"its workers {event.how} and start again in {delay_s:.3g} s{event.last_words}"
        case ModelsCompared() | ScriptCompared(why=None):
            return gain_in_words(progress)
        case ModelTested():
            return result_news(event)
        case ModelNotTested():
            return f"warning: {result_news(event)}"
        case CardNoticed() if event.words:
            return f"warning: {event.words}"
        case EvaluatingStarted() if not progress.teachers:
            return "trains nothing, and tests the members' final models"
        case EvaluatingStarted():
            return f"publishes what its teachers predict, until they have finished: {', '.join(progress.teachers)}"
        case OnlyTeaches():
            return "only teaches, since its script has called finish() before any step"
        case StudentsAwaited() if progress.awaited_students:
            return f"stays until its model has reached {', '.join(map(named, progress.awaited_students))}"
        case WorkerWarned():
            return f"warning: {event.why}"
        case WarningWithdrawn():
            return f"no longer holds: {event.why.partition(': ')[0]}"
        case TeacherGated(teacher=name) | TeacherExpired(teacher=name) if progress.learning.of(name).resting:
            what = "" if name in resting_teachers(progress) else "the predictions of "
            return f"does not learn from {what}{named(name)} for now: {progress.learning.of(name).resting}"
        case TeacherReadmitted():
            return f"learns from {named(event.teacher)} again"
        case WeightsKept() if (
            of := progress.learning.of(event.teacher)
        ).num_unmoved == 1 and not of.num_averaged:
            return f"does not average its weights with {named(event.teacher)} for now: {event.why}"
        case TensorsLeftOut():
            return left_out_in_words(event)
        case WeightsAdopted():
            return adoption_in_words(event)
        case WaitEnded():
            return given_up_in_words(event)
        case FinalMeanAwaited():
            return wait_in_words(event)
        case FinalMeanTried():
            return final_mean_in_words(event)
        case PeerSuspected():
            return f"{event.peer} has not answered for {event.silent_s:.0f} s: others are asked first"
        case PeerRecovered():
            return f"{event.peer} answers again, after {event.silent_s:.0f} s"
        case PeerQuarantined():
            return f"ignores {event.peer} {quarantined_peers(progress)[event.peer]}"
        case MemberTrustChanged():
            return f"{'trusts' if event.is_trusted else 'no longer trusts'} {event.member}: {event.why}"
        case TeacherRelayed(teacher=teacher, relay=relay):
            why = "cannot connect to" if teacher in progress.neighbours else "is no neighbour of"
            return f"{why} {teacher}: {relay or 'nobody'} relays its {published_in_words(progress)}s"
        case PeerConnected(peer, str(relay)):
            return f"is connected with {peer} through {relay}, encrypted from end to end"
        case ContributionSought():
            return f"has lost what it has contributed: fetches that from {named(event.peer)}, and goes on from there"
        case RelayStarted():
            return (
                f"relays {published_in_words(progress)}s of {named(event.origin)} to {named(event.student)}"
            )
        case RelayStopped():
            return f"no longer relays {published_in_words(progress)}s of {named(event.origin)}"
        case _ if event.name not in EVENTS.by_name:
            return next(
                filter(None, (part.news(event, progress) for part in parts_of(progress.features))), None
            )
    return None
