"""Folds a site's events into its current state, which the live view, `status` and the node itself read.

`CoreState` processes the events of the core; `diagnosis` and `ending` interpret the result. A feature adds its fields and
display texts in a subclass that extends `take`. `assembly.state.SiteState` inherits from all of these subclasses.

Text that peers may have influenced is stripped of control characters here, before it reaches a screen or a log.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import ClassVar, Literal, TypeAlias

from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import (
    AdmissionAwaited,
    ConfigReloaded,
    FrameFetched,
    FramePublished,
    GroupExited,
    GroupJoined,
    GroupStalled,
    GroupStarted,
    JobAwaited,
    LinkMeasured,
    MembersChanged,
    NodeStarted,
    NodeStopped,
    NodeStopping,
    PeerConnected,
    Refused,
    ResultFixed,
    RunAbandoned,
    StudentsAwaited,
    TrafficMeasured,
    VersionAnnounced,
)
from p2pcodistill.core.telemetry.records import CORE_EVENTS, EventTypes, Record
from p2pcodistill.core.telemetry.state.fetched import Fetched, note_fetched
from p2pcodistill.core.telemetry.state.peers import OfflineSteps, Peers
from p2pcodistill.core.telemetry.state.refusals import ABSENCES, Refusals
from p2pcodistill.core.telemetry.state.scores import ScoreState
from p2pcodistill.core.telemetry.state.teachers import TeacherTracker
from p2pcodistill.core.telemetry.state.times import TimeTotals
from p2pcodistill.core.telemetry.state.totals import TrafficTotals
from p2pcodistill.core.telemetry.state.waits import Wait
from p2pcodistill.core.telemetry.training_events import (
    AttemptBegun,
    EndedAhead,
    Evaluated,
    EvaluatingStarted,
    FinalMeanAwaited,
    FinalMeanTried,
    LengthChanged,
    LoopEnded,
    MetricsLogged,
    OnlyTeaches,
    SnapshotSkipped,
    StartAwaited,
    StateKept,
    StepMeasured,
    StepsCounted,
    TaskDescribed,
    TeacherRefused,
    TeachersAwaited,
    TeacherSwapped,
    TrainingCheckpointed,
    TrainingEnded,
    TrainingRefused,
    TrainingStarted,
    WaitEnded,
    WaitTimeoutChanged,
    WarningWithdrawn,
    WeightsAdopted,
    WorkerWarned,
)
from p2pcodistill.core.words import printable, whole

_MIN_MISSED_SHARE = 0.25
"""A site that was cut off for a smaller share of its steps has lost little."""
_OPENING_STEPS = 4
"""A site that waits for its neighbours from the start makes so many steps first."""
State: TypeAlias = Literal[
    "waiting",
    "starting",
    "no job",
    "admission",
    "joining",
    "training",
    "evaluating",
    "averaging",
    "own model",
    "baseline",
    "restarting",
    "stopping",
    "serving",
    "relaying",
    "simulating",
    "finished",
    "stopped",
    "killed",
    "unresponsive",
    "failed",
]
ENDED: frozenset[State] = frozenset({"finished", "stopped", "failed"})

_ENDINGS: dict[str, State] = {"finished": "finished", "stopped": "stopped", "restarting": "restarting"}

_SIGNS_OF_LIFE = (
    StepMeasured,
    StepsCounted,
    Evaluated,
    TeacherSwapped,
    FramePublished,
    TrainingEnded,
    GroupStarted,
    GroupExited,
    JobAwaited,
)
"""Events that workers which make no step do not cause."""
_ENDS_OF_WAITS = (
    WaitEnded,
    TrainingEnded,
    GroupStarted,
    GroupExited,
    JobAwaited,
    NodeStarted,
    NodeStopping,
    NodeStopped,
)
WAITING_MEMORY_S = 1800.0
"""Large models exchange every few minutes, and may wait for a part of each interval."""
SPEED_SMOOTHING = 0.2
"""Weight of a new measurement in the speed that the time left is estimated from."""
MIN_MEASURING_BYTES, MIN_MEASURING_S = 256 << 10, 2.0
"""A frame that is both smaller and quicker measures the delays of a link and its nodes, and not what the link carries."""


@dataclass(frozen=True, slots=True)
class Shortfall:
    """One way in which a finished run has fallen short, as a sentence with the cause and the remedy. If it `is_fault`,
    the user has to correct it, whatever else went well."""

    text: str
    is_fault: bool


@dataclass
class CoreState:
    """One site's state according to its records so far. Numbers not known yet are None."""

    event_types: ClassVar[EventTypes] = CORE_EVENTS
    """Records of other events are passed over."""

    site: str = ""
    pid: int | None = None
    """Of the node that was last started."""
    state: State = "waiting"
    step: int = 0
    num_steps: int | None = None
    loss: float | None = None
    val_loss: float | None = None
    scores: ScoreState = field(default_factory=ScoreState)
    _discarded: tuple[float | None, float | None, dict[str, float], int | None] | None = None
    steps_per_s: float | None = None
    tokens_per_s: float | None = None
    recent_s: float = 0.0
    recent_waiting_s: float = 0.0
    """Of the `recent_s` of training. Both fade, so that their ratio spans several exchanges."""
    stepped_s: float = 0.0
    """When the workers last reported a step."""
    neighbours: tuple[str, ...] = ()
    teachers: tuple[str, ...] = ()
    students: tuple[str, ...] = ()
    """Empty, like `teachers`, if the log does not say who of the neighbours is what."""
    peers: Peers = field(default_factory=Peers)
    links: dict[str, LinkMeasured] = field(default_factory=dict)
    """The last measurement of the link with each peer."""
    has_joined: bool = False
    """Whether the workers have ever joined the exchange."""
    only_evaluates: bool = False
    """Whether they train nothing, and publish what the teachers predict."""
    only_teaches: bool = False
    """Whether they train nothing, and offer a finished model."""
    awaited_students: tuple[str, ...] = ()
    """Those that have yet to fetch that model, and may depend on it."""
    served_students: set[str] = field(default_factory=set)
    """Those that have had it or finished, in any launch, or beside which the site has trained. They may be gone for good."""
    counts_steps: bool = False
    """Whether the codistiller reports the steps and the speed of a script."""
    has_checkpoints: bool = False
    """Whether the workers seem to keep training checkpoints."""
    _offline: OfflineSteps = field(default_factory=OfflineSteps)
    _missed: OfflineSteps = field(default_factory=OfflineSteps)
    _program: str | None = None
    """That of the last `AttemptBegun`."""
    _finished_step: int = 0
    """Up to this step, the same program only repeats a finished training that did not lack its neighbours."""
    _num_frame_bytes: int | None = None
    has_finished: bool = False
    """Whether training is over."""
    loop_ended: LoopEnded | None = None
    """How far the last launch had come when its ending began."""
    is_fixed: bool = False
    """Whether the last launch has come through its `finish`. It may still be running."""
    is_interrupted: bool = False
    """Whether a signal has stopped the last launch before that. It may have a result, but the run may begin again."""
    abandoned: str | None = None
    """Why the run will not be resumed."""
    is_refused: bool = False
    """Whether the last launch of this node was stopped, because its training needs a new run."""
    refused_step: int = 0
    """How far a second training has come before it was stopped."""
    is_final_average_due: bool = False
    """Whether the site has made its last step and waited for the final average, but has not tried that yet."""
    open_wait: Wait | None = None
    """The wait for other sites that is in progress, in any training mode."""
    ended_ahead: EndedAhead | None = None
    """The teachers that a site without that key has left far behind."""
    final_mean: FinalMeanTried | None = None
    """Whether the site ended with the mean of its own and its teachers' weights."""
    adopted: WeightsAdopted | None = None
    """When a teacher's weights last replaced the site's."""
    num_published: int = 0
    """Checkpoints that this site has published in its last attempt."""
    _num_published_earlier: int = 0  # before this launch
    _is_mean_earlier: bool = False
    published_s: float | None = None
    """When it published the last one."""
    unpublished: str | None = None
    """Why the site's last checkpoint could not be published; None if it was, or was only skipped."""
    _unpublished_step: int = 0
    last_crash: GroupExited | None = None
    """How the workers last ended before they were started again by themselves."""
    failure: str = ""
    """What the workers printed last, if the state is `failed` because of them."""
    awaited: JobAwaited | None = None
    """Where and why the node last waited for a job; it still does if the state is `no job`."""
    admission_awaited: str | None = None
    """For whose admission the site waits, if the state is `admission`."""
    stalled: GroupStalled | None = None
    """How long the workers had made no step when this was last noticed; None once there is a sign of a later one."""
    reloaded: ConfigReloaded | None = None
    """What the last reload of the site's file has changed."""
    warnings: list[str] = field(default_factory=list)
    """The open warnings of the workers' last launch."""
    facts: list[str] = field(default_factory=list)
    """What there is to know about a pretrained model and its data."""
    refusals: Refusals = field(default_factory=Refusals)
    time_s: float = 0.0
    """The time of the last record."""
    num_fp16_bytes: int | None = None
    """The size of this site's checkpoints as raw fp16."""
    fetched: dict[str, Fetched] = field(default_factory=dict)
    """Per teacher: what was fetched and learnt from."""
    _smooth_step_s: float | None = None
    learning: TeacherTracker = field(default_factory=TeacherTracker)
    """What is known of each teacher."""
    times: TimeTotals = field(default_factory=TimeTotals)
    _traffic: TrafficTotals = field(default_factory=TrafficTotals)

    def update(self, record: Record) -> Event | None:
        """Take `record` into account. Returns its event, or None for one that this version does not know."""
        try:
            event = self.event_types.from_record(record)
        except ValueError:
            return None
        self.time_s = max(self.time_s, float(record.get("time_unix_s") or 0.0))
        self.learning.update(event, self.time_s)
        if self.stalled is not None and isinstance(event, _SIGNS_OF_LIFE):
            self.stalled = None
        if isinstance(event, StepMeasured | StepsCounted):  # most of a long log
            self.state = "stopping" if self.state == "stopping" else "training"
            if self.open_wait and self.open_wait.reason == "sum" and event.step > self.step:
                self.open_wait = None  # the script has not blocked on that sum
            self.step, self.stepped_s = event.step, self.time_s
            if isinstance(event, StepMeasured):
                self.loss, self.tokens_per_s = event.loss, event.tokens_per_s
                if not self.counts_steps or self.steps_per_s is None:
                    self._measure_speed(event.steps_per_s)
            else:
                self._smooth_step_s = None  # its speed is smooth already
                self._measure_speed(event.steps_per_s)
                if self.step > (self.num_steps or 0):  # the script makes more than it has told `join`
                    self.num_steps = None
            if 0 <= event.exchange_s < math.inf and 0 < event.duration_s < math.inf:
                kept = math.exp(-event.duration_s / WAITING_MEMORY_S)
                self.recent_s = kept * self.recent_s + event.duration_s
                self.recent_waiting_s = kept * self.recent_waiting_s + min(event.exchange_s, event.duration_s)
            return event
        self._traffic.update(event)
        self.times.update(event, self.time_s)
        self.peers.update(event, self.time_s)
        note_fetched(self.fetched, event)
        match event:
            case VersionAnnounced() | FrameFetched() | TeacherSwapped() | TrafficMeasured():
                pass
            case LinkMeasured():
                num_losses = max(0, event.num_connection_losses - self.peers.num_farewells.get(event.peer, 0))
                self.links[event.peer] = replace(self.as_measured(event), num_connection_losses=num_losses)
            case FramePublished(is_fragment=True):
                pass
            case FramePublished():  # a user's own script may report nothing else
                self.state = "training" if self.state == "starting" else self.state
                # The last checkpoint may be numbered one past the last step.
                may_be_last = not self.num_steps and self.num_published and event.step == self.step + 1
                if not (self.has_finished or may_be_last) and self.numbers_frames_by_steps:
                    self.step = max(self.step, min(event.step, self.num_steps or event.step))
                self.num_published += 1
                self._num_frame_bytes = max(self._num_frame_bytes or 0, event.num_bytes)
                self.published_s = self.time_s
                # An earlier one may be late, or be repeated as a keyframe.
                if event.step >= self._unpublished_step:
                    self.unpublished = None
                self.num_fp16_bytes = self.plain_bytes(event)
            case Evaluated():
                if self.state == "training":  # a script may log no training loss
                    self.step = max(self.step, event.step)
                self.val_loss = event.val_loss
                self.scores.update(event)
            case MetricsLogged():
                self.scores.logged |= event.metrics
            case _:
                self.take(event)
                self._count_offline_steps(is_start=isinstance(event, TrainingStarted))
        return event

    def _count_offline_steps(self, *, is_start: bool) -> None:
        is_cut_off, first_step = self.is_cut_off, max(self.learning.burn_in_steps, self._finished_step)
        self._offline.update(self.step, self.step if is_cut_off else None, is_start=is_start)
        self._missed.update(self.step, max(self.step, first_step) if is_cut_off else None, is_start=is_start)

    def as_measured(self, link: LinkMeasured) -> LinkMeasured:
        """`link` without the rates that this site's frames are too small to measure."""

        def known(rate_mbit: float | None) -> float | None:
            if rate_mbit is None or self._num_frame_bytes is None:
                return rate_mbit
            least_bytes = min(MIN_MEASURING_BYTES, MIN_MEASURING_S * rate_mbit * 1e6 / 8)
            return rate_mbit if self._num_frame_bytes >= least_bytes else None

        upload_mbit = known(link.upload_mbit)
        bottleneck = link.bottleneck if upload_mbit == link.upload_mbit else None
        return replace(
            link, upload_mbit=upload_mbit, download_mbit=known(link.download_mbit), bottleneck=bottleneck
        )

    def plain_bytes(self, published: FramePublished) -> int:
        """The size of the 16-bit weights with which the views compare the frames."""
        return published.num_fp16_bytes

    def take(self, event: Event) -> None:
        """Take any but the most frequent events into account. An override calls this method first."""
        if isinstance(event, _ENDS_OF_WAITS):
            self.open_wait = None
        match event:
            case NodeStarted():
                if event.only_relays and self.state == "finished":  # it is started for sites that go on
                    self.peers.finished.clear()
                self.state = "relaying" if event.only_relays else "starting"
                self.site, self.pid = event.site, event.pid
                self.neighbours = tuple(event.neighbours)
                self.teachers, self.students = tuple(event.teachers), tuple(event.students)
                self.links.clear()
                self.last_crash = self.reloaded = self.loop_ended = None
                self.failure = ""
            case ConfigReloaded():
                self.reloaded = event
                self.refusals.note_reloaded()
            case GroupStalled():
                self.stalled = event
            case AdmissionAwaited():
                self.state, self.admission_awaited = "admission", printable(event.in_words)
            case NodeStopping():
                self.state = "stopping"
                self.is_interrupted |= not (self.has_finished or self.is_fixed)
            case ResultFixed():
                self.is_fixed = True
            case MembersChanged(restarts=True):
                self.state = "stopping"
            case RunAbandoned():
                self.state, self.abandoned = "stopping", printable(event.in_words)
            case NodeStopped():
                self.state = _ENDINGS.get(event.reason, "failed")
            case PeerConnected():
                self.refusals.note_connected(event.peer, is_last=not self.missing_neighbours)
            case JobAwaited():
                self.state, self.awaited, self.has_finished = "no job", event, False
            case GroupStarted():
                if self.step and not self.only_teaches:
                    self.served_students.update(self.students)
                self.state = "starting"
                self.has_finished = self.only_evaluates = self.is_refused = self.is_interrupted = False
                self.ended_ahead, self._unpublished_step, self.is_fixed = None, 0, False
                self._num_published_earlier, self._is_mean_earlier = self.num_published, True
                self.warnings.clear()
                self.steps_per_s = self.tokens_per_s = self._discarded = None
            case AttemptBegun():
                if not event.is_resumed or event.program != self._program:
                    self._program, self._finished_step = event.program, 0
                if not event.is_resumed:
                    self._forget_earlier_attempts()
            case GroupJoined():
                self.has_joined, self.only_teaches, self.awaited_students = True, False, ()
                self.loop_ended = None
            case LoopEnded():
                self.loop_ended = event
            case OnlyTeaches():
                self.only_teaches = True
            case StudentsAwaited():
                self.served_students |= {*self.students} - {*event.students}
                self.awaited_students = tuple(
                    name for name in event.students if name not in self.served_students
                )
            case StateKept() | TrainingCheckpointed():
                self.has_checkpoints = True
            case TrainingRefused():
                self.is_refused = True
                if self._discarded is not None:  # the earlier result stands
                    self.loss, self.val_loss, self.scores.figures, self.scores.num_rows = self._discarded
                self.refused_step = max(self.refused_step, event.step)
            case TaskDescribed():
                self.facts = [*map(printable, event.facts)]
            case WorkerWarned() if whole(event.why) not in self.warnings:
                self.warnings.append(whole(event.why))
            case WarningWithdrawn() if whole(event.why) in self.warnings:
                self.warnings.remove(whole(event.why))
            case GroupExited():
                has_failed = event.is_unfinished or (event.exit_status != 0 and self.state != "stopping")
                self.failure = printable(event.last_line) if has_failed and event.restart_in_s is None else ""
                if event.restart_in_s is not None:
                    self.state, self.last_crash = "restarting", event
                elif has_failed and not self.is_fixed:
                    self.state = "failed"
                elif self.state != "stopping" or self.is_fixed:
                    self.has_finished = True
                    if self.state in ("training", "evaluating", "averaging", "no job") and self.neighbours:
                        self.state = "serving"  # a script that logs nothing does not tell its end
            case EvaluatingStarted():
                self.state, self.only_evaluates = "evaluating", True
            case StartAwaited():
                self.state = "joining"
            case LengthChanged():
                self.num_steps = event.num_steps
            case TrainingStarted():
                if self.step and not event.start_step and self.state in ("starting", "joining"):
                    self._discard_losses()
                # Up to 0.6.0, a script only told this with its first `log`, long after its first checkpoint.
                if event.num_steps or self.state not in ("training", "averaging"):
                    self.step = event.start_step
                self.state, self.num_steps = "training", event.num_steps or None
                self._smooth_step_s, self.counts_steps = None, event.is_counted
            case TrainingEnded():
                is_stopping = self.state == "stopping" or not event.finished
                self.state = "stopping" if is_stopping else "serving" if self.neighbours else "finished"
                self.step, self.has_finished = event.step, event.finished
                if event.finished and not self.has_missed_neighbours:
                    self._finished_step = event.step
            case FinalMeanAwaited():
                self.state = "stopping" if self.state == "stopping" else "averaging"
                self.is_final_average_due = True
                self.note_wait(event.teachers, "end", event.wait_s, event)
            case TeachersAwaited() if self.state != "stopping":
                self.step = max(self.step, event.step)
                self.state = "averaging" if event.phase == "end" else self.state
                self.note_wait(event.teachers, event.reason, event.wait_s, event)
            case WaitTimeoutChanged() if self.open_wait is not None:
                members = () if event.left_s == 0 else self.open_wait.members
                self.note_wait(members, self.open_wait.reason, event.left_s, self.open_wait.event)
            case EndedAhead():
                self.ended_ahead = event
            case WeightsAdopted():
                self.adopted = event
            case FinalMeanTried():
                self.final_mean, self.open_wait = event, None
                self.is_final_average_due = self._is_mean_earlier = False
            case Refused() if event.reason in ABSENCES and event.peer in self.peers.finished:
                pass  # it only says that a peer which has finished is no longer there
            case Refused() | TeacherRefused():
                self.refusals.update(event)
            case SnapshotSkipped() if event.reason != "busy":
                self.step = max(self.step, event.step)
                self.unpublished = whole(f"step {event.step}: {event.why}")
                self._unpublished_step = event.step

    def note_wait(
        self,
        members: Sequence[str],
        reason: str,
        left_s: float | None,
        event: TeachersAwaited | FinalMeanAwaited | None = None,
    ) -> None:
        """The site now waits for these `members`, for at most `left_s`; None: without a limit. No members end the wait."""
        since_s = self.time_s if self.open_wait is None else self.open_wait.since_s
        deadline_s = None if left_s is None else self.time_s + left_s
        self.open_wait = Wait(tuple(members), reason, since_s, deadline_s, event) if members else None

    def _discard_losses(self) -> None:
        """A restart at step 0 has another model than the one that was measured."""
        self._discarded = self.loss, self.val_loss, self.scores.figures, self.scores.num_rows
        self.loss, self.val_loss, self.scores.figures, self.scores.num_rows = None, None, {}, None

    def _forget_earlier_attempts(self) -> None:
        """Keep only what this launch has counted. `learning` has done so already."""
        self.num_published -= self._num_published_earlier
        self._num_published_earlier, self.is_final_average_due = 0, False
        self.recent_s = self.recent_waiting_s = 0.0
        self.peers.known &= self.learning.met_peers | self.peers.connected
        if not self.num_published:
            self.published_s = None
        if self._is_mean_earlier:
            self.final_mean = None
        if all(teacher.adopted_step is None for teacher in self.learning.teachers.values()):
            self.adopted = None

    def _measure_speed(self, steps_per_s: float | None) -> None:
        self.steps_per_s = steps_per_s or None
        if steps_per_s:
            # Not speeds: an interval with a slow evaluation hardly lowers their mean.
            step_s = 1 / steps_per_s
            before = step_s if self._smooth_step_s is None else self._smooth_step_s
            self._smooth_step_s = before + SPEED_SMOOTHING * (step_s - before)

    @property
    def state_in_words(self) -> str:
        """`state` for people. To them, a site only trains once it has told of a step."""
        awaits_first = self.open_wait is not None and self.open_wait.reason in ("first", "keyframe")
        is_starting = not self.step or (awaits_first and self.step <= _OPENING_STEPS)
        if self.state == "own model":
            return "personalising"
        return "starting" if self.state == "training" and is_starting else self.state

    @property
    def numbers_frames_by_steps(self) -> bool:
        """Whether the number of a published frame tells how many steps the site has made."""
        return True

    @property
    def troubles(self) -> dict[str, str]:
        """The members that a feature has found to hold the run up, each with a word for the cause."""
        return {}

    def exchange_shortfalls(self) -> list[Shortfall] | None:
        """What the finished site's exchange lacks, if a feature has replaced the exchange with teachers; otherwise None."""
        return None

    def other_shortfalls(self) -> list[Shortfall]:
        """What the finished site's result lacks for other reasons than the exchange of frames."""
        return []

    @property
    def missing_neighbours(self) -> tuple[str, ...]:
        """Neighbours without a connection that have not finished."""
        return self.peers.missing(self.neighbours)

    @property
    def is_cut_off(self) -> bool:
        """Whether no teacher can be reached, although some have not finished."""
        return self.peers.are_out_of_reach(self.teachers)

    @property
    def num_lone_steps(self) -> int:
        """The steps that the site has made while it was cut off."""
        return self._offline.until(self.step)

    @property
    def missed_share(self) -> float:
        """The fraction of its steps in which the site was cut off, and a neighbour would have made a difference. It makes
        none during burn-in, or while a launch only repeats the steps of a finished run."""
        return min(1.0, self._missed.until(self.step) / max(1, self.step))

    @property
    def has_missed_neighbours(self) -> bool:
        """Whether `missed_share` is large enough to matter."""
        return self.missed_share >= _MIN_MISSED_SHARE

    @property
    def staleness_steps(self) -> dict[str, int]:
        """Per teacher in use: its newest announced step minus the step in use."""
        return self.learning.staleness_steps()

    @property
    def num_bytes_sent(self) -> int:
        """Bytes sent in the last attempt, across restarts of the node."""
        return self._traffic.num_bytes_sent

    @property
    def num_bytes_received(self) -> int:
        """Likewise."""
        return self._traffic.num_bytes_received

    @property
    def done_share(self) -> float | None:
        """How much of the site's training is done; None if its length is not known."""
        return self.step / self.num_steps if self.num_steps else None

    @property
    def time_left_s(self) -> float | None:
        """Seconds until the last step at the recent speed; None unless training."""
        if self.state != "training" or self.num_steps is None or self._smooth_step_s is None:
            return None
        return max(0, self.num_steps - self.step) * self._smooth_step_s
