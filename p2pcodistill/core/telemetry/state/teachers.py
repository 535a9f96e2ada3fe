"""Tracks each teacher from a site's events: which versions are announced and loaded, why it is excluded, and in how many
steps the site has distilled from it."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TypeAlias

from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import (
    FramePublished,
    GroupExited,
    GroupStarted,
    NodeStarted,
    PeerConnected,
    VersionAnnounced,
)
from p2pcodistill.core.telemetry.training_events import (
    AttemptBegun,
    BurnInPlanned,
    FinalMeanAwaited,
    FinalMeanTried,
    LengthChanged,
    LossUseChanged,
    ProgressTold,
    StepMeasured,
    StepsCounted,
    TeacherExpired,
    TeacherGated,
    TeacherReadmitted,
    TeacherRefused,
    TeachersAwaited,
    TeachersIdle,
    TeachersUnmeasured,
    TeacherSwapped,
    TeachersWeighed,
    TeacherWrites,
    TrainingEnded,
    TrainingStarted,
    WeightsAdopted,
    WeightsAveraged,
    WeightsKept,
)

Version: TypeAlias = tuple[int, int]
"""(incarnation, step)."""
_MAX_HEARD = 64
"""Announcements of one teacher whose times are kept until a version comes into use."""
_MAX_WEIGHTS = 512
"""Fits of one teacher that are kept. In a long run, the older ones are thinned out."""
_IDLE_WORDS = {
    "adoption": "it started from other weights, and neither site has copied the other's",
    "memory": "its model does not fit on the device",
}


@dataclass(slots=True)
class TeacherState:
    """The state of one teacher at a site. Steps are the student's, unless they are part of a version."""

    announced: Version | None = None
    """The newest version."""
    is_announced_late: bool = False
    """Whether the first one was only announced after the student's last step."""
    in_use: Version | None = None
    in_use_since_s: float | None = None
    """When the version in use was announced here."""
    progress: float | None = None
    """The fraction of its run from which that version is, if the teacher reports it."""
    gated: str | None = None
    """Why the gate keeps it out."""
    is_outdated: bool = False
    """Whether that is only because the student is far ahead of it."""
    is_ruined: bool = False
    """Whether it is because its predictions are not finite."""
    is_unmeasured: bool = False
    """Whether it is kept out until its first weight has been fitted."""
    is_waiting: bool = False
    """Whether it is excluded with all other teachers, because distillation has not started yet."""
    is_needless: bool = False
    """Whether that is because the student does not overfit, and no teacher is clearly better."""
    wait_end: int = -1
    """The step at which its first wait has ended."""
    is_unused: bool = False
    """Whether the script trains without the distillation loss."""
    idle: str | None = None
    """Why it is neither run nor fitted: a reason of `TeachersIdle`."""
    has_written: bool = False
    """Whether the student has distilled on text that it wrote."""
    expired: str | None = None
    """Which limit on staleness or age its version exceeds."""
    num_refused: int = 0
    """Versions that arrived and could not become teachers."""
    is_last_taken: bool = False
    """Whether a version has come into use since the last one that was refused."""
    last_refusal: str = ""
    first_step: int | None = None
    """After how many steps it first came into use."""
    first_taught_step: int | None = None
    """The first of its `num_taught_steps`."""
    num_taught_steps: int = 0
    """Steps after burn-in in which it taught, up to `teaching_since`."""
    teaching_since: int | None = None
    """The step from which it has taught without a break; None while it does not."""
    num_idle_steps: int = 0
    """Steps after burn-in in which it was idle, up to `idle_since`."""
    idle_since: int | None = None
    num_averaged: int = 0
    """How often the student's weights moved towards its own."""
    num_unvalidated: int = 0
    """Moves whose share no validation had chosen, although one was to."""
    adopted_step: int | None = None
    """When its weights last replaced the student's."""
    num_unmoved: int = 0
    """How often the weights were to move, and did not."""
    unmoved: str | None = None
    """Why they did not the last time; None if they did."""
    heard_s: list[tuple[Version, float]] = field(default_factory=list)
    """Versions newer than the one in use, and when they were announced."""
    weights: list[tuple[int, float]] = field(default_factory=list)
    """Its fitted weights, each with the step from which it held. Empty if the site's file fixes the weight."""

    @property
    def weight(self) -> float | None:
        """Its present fitted weight."""
        return self.weights[-1][1] if self.weights and not self.idle else None

    def weigh(self, step: int, weight: float) -> None:
        """It has `weight` from `step` on, whatever it had there before a restart."""
        self.is_unmeasured = False
        while self.weights and self.weights[-1][0] >= step:
            self.weights.pop()
        if len(self.weights) >= _MAX_WEIGHTS:
            first = self.weights[0][0]
            span = 2 * (step - first) // _MAX_WEIGHTS
            self.weights = sorted({(fit[0] - first) // span: fit for fit in reversed(self.weights)}.values())
        self.weights.append((step, weight))

    def mean_weight(self, last_step: int) -> float:
        """The mean of its `weights` over the steps from the end of its wait to `last_step`. It must have any."""
        weights = [fit for fit in self.weights if fit[0] >= self.wait_end] or self.weights
        ends = [*(step for step, _ in weights[1:]), max(last_step, weights[-1][0] + 1)]
        total = sum(weight * (end - step) for (step, weight), end in zip(weights, ends, strict=True))
        return total / (ends[-1] - weights[0][0])

    @property
    def resting(self) -> str | None:
        """Why it does not teach although it is in use; None if it does, is averaged instead, or is not in use."""
        if self.idle:
            return self.expired or _IDLE_WORDS.get(self.idle)
        if why := self.gated or self.expired:
            return why
        if self.is_waiting:
            until = (
                "the student overfits, or a teacher has a clearly lower validation loss"
                if self.is_needless
                else "the validation loss rises"
            )
            return f"distillation starts once {until}"
        if self.is_unused:
            return "the training loss has no term from codistiller.loss"
        if self.is_unmeasured:
            return "its weight has not been fitted yet"
        return "its fitted weight is 0" if self.weight == 0 else None

    @property
    def was_idle(self) -> bool:
        """Whether it is idle, or has been for some steps."""
        return bool(self.idle or self.num_idle_steps)

    @property
    def has_given_weights(self) -> bool:
        """Whether the student has taken its weights, or a mean with them."""
        return bool(self.num_averaged) or self.adopted_step is not None

    @property
    def is_arriving(self) -> bool:
        """Whether its first version is on its way: announced, and neither in use nor refused."""
        return self.announced is not None and self.in_use is None and not self.num_refused

    @property
    def refused_in_words(self) -> str:
        """That all of its versions were refused, and why the last."""
        if self.num_refused == 1:
            return f"its only checkpoint that arrived was refused: {self.last_refusal}"
        return f"all {self.num_refused} of its checkpoints that arrived were refused: {self.last_refusal}"

    def announce(self, version: Version, time_s: float) -> None:
        """`version` exists."""
        if self.announced is None or version > self.announced:
            self.announced = version
            self.heard_s = [*self.heard_s[-_MAX_HEARD + 1 :], (version, time_s)]

    def use(self, version: Version, time_s: float) -> None:
        """`version` replaced the one before."""
        self.in_use, self.expired, self.progress, self.is_last_taken = version, None, None, True
        self.in_use_since_s = next((heard_s for heard, heard_s in self.heard_s if heard == version), time_s)
        self.heard_s = [heard for heard in self.heard_s if heard[0] > version]


@dataclass(slots=True)
class TeacherTracker:
    """Tracks which version of each teacher a site has loaded, the newest one that has been announced, and which teachers
    are excluded from distillation."""

    teachers: dict[str, TeacherState] = field(default_factory=dict)
    step: int = 0
    """The last step that is known."""
    burn_in_steps: int = 0
    met_peers: set[str] = field(default_factory=set)
    """Those that have connected before the last step."""
    _is_over: bool = False
    _is_loss_used: bool = True
    _num_steps: int = 0
    _loaded: set[str] = field(default_factory=set)  # in this launch
    _gated_earlier: set[str] = field(default_factory=set)  # before this launch
    _launch: TeacherTracker | None = None
    """What this launch alone has counted, until it reports whether it resumes an attempt."""

    def of(self, name: str) -> TeacherState:
        """What is known of this teacher."""
        return self.teachers.setdefault(name, TeacherState())

    def update(self, event: Event, time_s: float = 0.0) -> None:
        """Take `event`, which was recorded at `time_s`, into account; most kinds change nothing. An attempt
        that begins anew drops what earlier launches have counted."""
        match event:
            case NodeStarted():
                self._launch = TeacherTracker()
            case GroupStarted():  # what the node has heard is not told again
                known = self._launch or self
                heard = {
                    name: TeacherState(announced=each.announced, heard_s=[*each.heard_s])
                    for name, each in known.teachers.items()
                }
                self._launch = TeacherTracker(heard, 0, self.burn_in_steps, {*known.met_peers})
            case AttemptBegun():
                launch, self._launch = self._launch, None
                if launch is not None and not event.is_resumed:
                    self.teachers = {name: launch.of(name) for name in self.teachers}
                    self.step, self.met_peers = launch.step, launch.met_peers
        self._take(event, time_s)
        if self._launch is not None:
            self._launch._take(event, time_s)

    def _take(self, event: Event, time_s: float) -> None:
        match event:
            case StepMeasured() | StepsCounted():
                self.step = event.step
            case TrainingEnded():
                self.step, self._is_over = event.step, True
            case FinalMeanAwaited() | TeachersAwaited(phase="end") | GroupExited(exit_status=0):
                self._is_over = True
            case FramePublished():  # those of the ending may be numbered past the last step
                if not self._is_over and (event.step != self._num_steps + 1 or not self._num_steps):
                    self.step = max(self.step, event.step)
            case VersionAnnounced():
                teacher = self.of(event.origin)
                teacher.is_announced_late = self._is_over and (
                    teacher.is_announced_late or not teacher.announced
                )
                teacher.announce((event.incarnation, event.step), time_s)
            case PeerConnected() if not self._is_over:
                self.met_peers.add(event.peer)
            case TeacherSwapped():
                teacher, version = self.of(event.teacher), (event.incarnation, event.teacher_step)
                # A teacher from the store is in use before its origin has announced anything.
                teacher.announce(version, time_s)
                teacher.use(version, time_s)
                teacher.idle = teacher.idle if event.teacher in self._loaded else None  # a launch tells anew
                self._loaded.add(event.teacher)
                if teacher.first_step is None:
                    teacher.first_step = event.step
                self._note(teacher, event.step)
            case ProgressTold():
                self.of(event.teacher).progress = event.progress
            case TeacherGated():
                self._gated_earlier.discard(event.teacher)
                self.of(event.teacher).gated = event.why
                self.of(event.teacher).is_outdated = event.is_outdated
                self.of(event.teacher).is_ruined = event.loss is None
                self._note(self.of(event.teacher), event.step)
            case TeacherReadmitted():
                self.of(event.teacher).gated = None
                self.of(event.teacher).is_ruined = False
                self._note(self.of(event.teacher), event.step)
            case TeachersWeighed():
                for name, weight in event.weights.items():
                    if not (self.of(name).idle and name in self._loaded):
                        self.of(name).weigh(event.step, weight)
                        self._note(self.of(name), event.step)
                for name, teacher in self.teachers.items():
                    if not event.weights:
                        teacher.weights.clear()
                    teacher.is_needless = event.is_needless
                    if teacher.is_waiting != (event.is_waiting and name in event.weights):
                        teacher.is_waiting = not teacher.is_waiting
                        if not any(weight for step, weight in teacher.weights if step < event.step):
                            teacher.wait_end = event.step
                        self._note(teacher, event.step)
            case TeachersUnmeasured():
                for name, teacher in self.teachers.items():
                    if teacher.is_unmeasured != (name in event.teachers):
                        teacher.is_unmeasured = name in event.teachers
                        self._note(teacher, event.step)
            case TeachersIdle():
                for name in self._loaded & self.teachers.keys():
                    teacher = self.teachers[name]
                    teacher.idle = event.reasons.get(name)
                    if teacher.idle and teacher.weights and teacher.weights[-1][1]:
                        teacher.weigh(event.step, 0.0)
                    self._note(teacher, event.step)
            case FinalMeanTried():
                for teacher in map(self.of, event.teachers):
                    if teacher.idle and not (event.is_kept or teacher.has_given_weights):
                        teacher.unmoved = "the final average did not lower the validation loss"
            case LossUseChanged():
                self._is_loss_used = event.is_used
                for teacher in self.teachers.values():
                    if teacher.in_use is not None:
                        self._note(teacher, event.step)
            case TeacherWrites():
                self.of(event.teacher).has_written = True
            case TeacherExpired():
                self.of(event.teacher).expired = event.why
                self._note(self.of(event.teacher), event.step)
            case TeacherRefused():
                self.of(event.teacher).num_refused += 1
                self.of(event.teacher).is_last_taken = False
                self.of(event.teacher).last_refusal = event.why
            case WeightsAveraged():
                teacher = self.of(event.teacher)
                teacher.num_averaged += 1
                teacher.num_unvalidated += event.chosen_by == "gate"
                teacher.unmoved = None
            case WeightsAdopted():
                self.of(event.teacher).adopted_step = event.step
            case WeightsKept():
                self.of(event.teacher).num_unmoved += 1
                self.of(event.teacher).unmoved = event.why
            case NodeStarted():
                self.burn_in_steps = event.burn_in_steps
            case LengthChanged():
                self._num_steps = event.num_steps
            case BurnInPlanned():
                self.burn_in_steps = event.num_steps
            case GroupStarted():  # its ranks load their teachers again
                self._loaded, self._is_over, self._is_loss_used = set(), False, True
                self._gated_earlier = {name for name, teacher in self.teachers.items() if teacher.gated}
                for teacher in self.teachers.values():
                    self._count(teacher)
                    teacher.is_unmeasured = False
            case TrainingStarted(num_steps=0) if self._loaded:
                # A script only tells this with its first `log`.
                if event.start_step == 0:
                    for name in self._gated_earlier & self.teachers.keys():
                        self.teachers[name].gated = None
            case TrainingStarted():
                self.step, self._num_steps, self._is_over = event.start_step, event.num_steps, False
                if event.start_step == 0:  # these decisions are only kept in checkpoints
                    for teacher in self.teachers.values():
                        teacher.gated = teacher.expired = None
                        teacher.weights.clear()

    def _note(self, teacher: TeacherState, step: int) -> None:
        """After `step`, the teacher came into use, or began or ceased to teach."""
        self.step = max(self.step, step)
        self._count(teacher)
        teacher.is_unused = not (self._is_loss_used or teacher.idle)
        if teacher.idle:
            teacher.idle_since = self.step
        elif not teacher.resting:
            teacher.teaching_since = self.step

    def _count(self, teacher: TeacherState) -> None:
        num_steps = self._steps_after_burn_in(teacher.teaching_since)
        if num_steps and teacher.first_taught_step is None:
            teacher.first_taught_step = self.step - num_steps
        teacher.num_taught_steps += num_steps
        teacher.num_idle_steps += self._steps_after_burn_in(teacher.idle_since)
        teacher.teaching_since = teacher.idle_since = None

    def num_taught_steps(self, teacher: TeacherState) -> int:
        """How many steps after burn-in the teacher has taught in."""
        return teacher.num_taught_steps + self._steps_after_burn_in(teacher.teaching_since)

    def num_usable_steps(self, teacher: TeacherState) -> int:
        """How many steps after burn-in it might have taught in, from the first time that it came into use, unless idle."""
        since = None if teacher.first_step is None else max(teacher.first_step, teacher.wait_end)
        num_idle = teacher.num_idle_steps + self._steps_after_burn_in(teacher.idle_since)
        return max(0, self._steps_after_burn_in(since) - num_idle)

    def _steps_after_burn_in(self, since: int | None) -> int:
        return 0 if since is None else max(0, self.step - max(since, self.burn_in_steps))

    def staleness_steps(self) -> dict[str, int]:
        """Per teacher in use: its origin's newest announced step minus the step in use here.

        Never negative: an origin that resumed from an earlier step announces smaller steps under a higher incarnation, and a
        version that is ahead of them is not stale.
        """
        return {
            name: max(0, teacher.announced[1] - teacher.in_use[1])
            for name, teacher in self.teachers.items()
            if teacher.in_use is not None and teacher.announced is not None
        }

    def lag_steps(self, student_step: int) -> dict[str, int]:
        """Per teacher in use: `student_step` minus the teacher's step; negative for a student that is behind. If the
        teacher tells its progress, its step is the student's at that progress, since their runs may differ in length."""
        return {
            name: student_step
            - (
                teacher.in_use[1]
                if teacher.progress is None or not self._num_steps
                else round(teacher.progress * self._num_steps)
            )
            for name, teacher in self.teachers.items()
            if teacher.in_use is not None
        }
