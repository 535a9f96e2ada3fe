"""The history of one site, folded from its events: curves, staleness, traffic and totals.

It adds to the site's `SiteState` what only reports need, and counts nothing that the state counts. A run may span several
starts of the node and of its group, and a restarted group resumes from an earlier step. Therefore:

- curves hold what led to the present model: when training goes back to a step, everything recorded beyond it is dropped, and
  of two records of one step the later one counts;
- totals hold what was really spent: bytes, teacher swaps, published frames and seconds add up across restarts. Pauses
  in which a simulation was stopped do not count.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple, TypeAlias

from p2pcodistill.assembly.simulation_events import FaultInjected, RoundCompleted
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.telemetry.log import read_events
from p2pcodistill.core.telemetry.node_events import (
    FrameFetched,
    FramePublished,
    FrameRelayed,
    GroupExited,
    GroupStarted,
    JobAwaited,
    LinkMeasured,
    NodeStarted,
    NodeStopped,
    TeacherRelayed,
    TrafficMeasured,
    VersionAnnounced,
)
from p2pcodistill.core.telemetry.records import Record
from p2pcodistill.core.telemetry.state.scores import ROWS_METRIC
from p2pcodistill.core.telemetry.state.totals import Elapsed
from p2pcodistill.core.telemetry.training_events import (
    AttemptBegun,
    Evaluated,
    FinalMeanAwaited,
    MetricsLogged,
    StepMeasured,
    StepsCounted,
    TeacherExpired,
    TeacherGated,
    TeachersAwaited,
    TeacherSwapped,
    TrainingEnded,
    TrainingRefused,
    TrainingStarted,
)
from p2pcodistill.core.words import printable
from p2pcodistill.own_model.events import ComparisonSpoilt, HeldOutCounted, ProgressTested, StartFingerprinted
from p2pcodistill.report.peers import PeerHistory, note_peers

Curve: TypeAlias = list[tuple[int, float]]
"""(step, value), steps strictly increasing. A value that was not finite is NaN."""
TeacherCurve: TypeAlias = list[tuple[int, dict[str, int]]]
"""(step, {teacher: steps}), steps strictly increasing."""

_MAX_REFUSED_RECORDS = 1000


class TrafficPoint(NamedTuple):
    """Bytes moved up to a moment, across restarts of the node, envelopes included."""

    time_s: float
    """As in `EvaluationDetail`."""
    num_bytes_sent: int
    num_bytes_received: int
    step: int
    """The step that training had reached by then."""


@dataclass(frozen=True, slots=True)
class EvaluationDetail:
    """What an evaluation records besides its loss."""

    time_s: float
    """Since the first record, without the time for which a simulation was stopped."""
    num_bytes_sent: int
    """By then."""
    metrics: Mapping[str, float]
    num_rounds: int = 0
    """By then."""


@dataclass(slots=True)
class SiteHistory:
    """One site's run, from the records of its `events.jsonl`. Numbers that no event has given yet are 0 or None."""

    state: SiteState = field(default_factory=SiteState)
    """What is known of the site at the end."""
    start_unix_s: float | None = None
    """The time of the first record."""
    training_start_s: float = 0.0
    """When training first began, on the clock of `EvaluationDetail`."""
    attempt_unix_s: float = 0.0
    """When the last attempt began at step 0, if the log tells."""
    evaluations: Curve = field(default_factory=list)
    """Held-out loss."""
    evaluation_details: dict[int, EvaluationDetail] = field(default_factory=dict)
    """By step, of the newest evaluation at each."""
    logged_points: dict[int, EvaluationDetail] = field(default_factory=dict)
    """By step: the newest value of each metric that was logged there, with or without a loss."""
    test_points: dict[int, EvaluationDetail] = field(default_factory=dict)
    """By step: what the script's `test` has returned during training."""
    round_steps: list[int] = field(default_factory=list)
    """The steps at which the site has sent its weights or gradients, also those that a restart has repeated."""
    losses: Curve = field(default_factory=list)
    """Training loss, the mean over the steps since the previous point."""
    staleness: TeacherCurve = field(default_factory=list)
    """Per teacher: the origin's newest announced step minus the step in use, at each measurement from the first swap on."""
    lag: TeacherCurve = field(default_factory=list)
    """Per teacher: the student's step minus the teacher's, at the same measurements."""
    traffic: list[TrafficPoint] = field(default_factory=list)
    num_steps: int = 0
    """Completed updates of the present model."""
    first_distilled_step: int | None = None
    """The updates before the first that had a distillation loss, as far as the log tells."""
    num_parameters: int | None = None
    num_trained: int | None = None
    """Those parameters that have a gradient, which all-reduce would send."""
    device: str | None = None
    precision: str | None = None
    num_teacher_swaps: int = 0
    num_keyframes_published: int = 0
    num_gatings: Counter[str] = field(default_factory=Counter)
    """Per teacher: how often it was gated off."""
    last_gatings: dict[str, TeacherGated] = field(default_factory=dict)
    """Per teacher: when and why it was last gated off."""
    num_expiries: Counter[str] = field(default_factory=Counter)
    """Per teacher: how many of its versions exceeded a limit on staleness or age."""
    peers: dict[str, PeerHistory] = field(default_factory=dict)
    """What the site reported about each peer."""
    num_bytes_relayed: Counter[str] = field(default_factory=Counter)
    """Per origin that does not teach this site: bytes of its frames that were fetched for other sites."""
    relays: dict[str, str] = field(default_factory=dict)
    """Per teacher that could not be reached: who last passed its frames on."""
    faults: list[tuple[str, int]] = field(default_factory=list)
    """What a simulation did to the site: the kind of fault, and the step that the site had reached."""
    num_node_starts: int = 0
    num_group_starts: int = 0
    num_measured_steps: int = 0
    """Updates within `duration_s`, repeated ones included."""
    exchange_s: float = 0.0
    """Seconds that the training thread spent in exchange, across restarts."""
    duration_s: float = 0.0
    """Seconds of training, including `exchange_s`, but not the wait for the teachers' last weights."""
    whole_duration_s: float = 0.0
    """The same with all waiting, once training has ended."""
    finished: bool = False
    """Training recorded its end, and was not stopped early. See also `reached_end`."""
    start: StartFingerprinted | None = None
    """What the last attempt of a script that is compared with training alone began with."""
    spoilers: list[str] = field(default_factory=list)
    """Why the last launch cannot be compared with another run."""
    last_evaluation: Evaluated | None = None
    has_evaluated_global_model: bool = False
    """Whether the last evaluation came after the site had taken the final global model."""
    _undistilled_step: int = 0
    """The last logged step that had no distillation loss, although the events let a teacher teach."""
    _unlogged_steps: set[int] = field(default_factory=set)
    _counted: dict[bool, HeldOutCounted] = field(default_factory=dict)
    """The last count of a logged validation, and that of `validate`."""
    _logs_other_loss: bool = False
    """Whether the script is known to log another figure than that of `validate`."""

    @classmethod
    def read(cls, path: Path) -> SiteHistory:
        """The history in an `events.jsonl`; empty if there is no such file.

        Torn lines and events of other versions are skipped.
        """
        history = cls._of(read_events(path), counts_pauses=False)
        history.state.locate_in(path.parent)
        return history

    @classmethod
    def of(cls, records: Iterable[Record]) -> SiteHistory:
        """The history in `records`, which are in order."""
        records = list(records)
        has_faults = any(record.get("event") == FaultInjected.name for record in records)
        return cls._of(records, counts_pauses=has_faults)

    @classmethod
    def _of(cls, records: Iterable[Record], *, counts_pauses: bool) -> SiteHistory:
        history = cls()
        state = history.state
        elapsed = Elapsed(counts_pauses=counts_pauses)
        last_step = 0
        awaited_s: float | None = None  # when the wait for the teachers' last weights began
        start: StartFingerprinted | None = None  # of this launch, like `counted`
        counted: dict[bool, HeldOutCounted] = {}
        for record in _without_refused_launches(records):
            event = state.update(record)
            if event is None:
                continue
            time_s = float(record.get("time_unix_s") or 0.0)
            if history.start_unix_s is None:
                history.start_unix_s = time_s
            elapsed_s = elapsed.update(event, time_s)
            if isinstance(event, StepMeasured):  # most of a long log
                history._measure(event, num_new_steps=event.step - last_step)
                last_step = event.step
                continue
            note_peers(history.peers, event, state)
            if isinstance(event, AttemptBegun) and not event.is_resumed:
                history.start, history._counted, history.attempt_unix_s = start, {**counted}, time_s
            if isinstance(event, Evaluated | MetricsLogged | ProgressTested) and event.metrics:
                history._note_metrics(event, elapsed_s)
            match event:  # the most frequent ones first
                case VersionAnnounced() | FrameFetched() | LinkMeasured():
                    pass
                case StepsCounted() | ProgressTested():
                    history._reach(event.step)
                case TeacherSwapped():
                    history.num_teacher_swaps += 1
                case TrafficMeasured():
                    history.traffic.append(
                        TrafficPoint(
                            elapsed_s, state.num_bytes_sent, state.num_bytes_received, history.num_steps
                        )
                    )
                case FramePublished():
                    history.num_keyframes_published += event.kind == "keyframe"
                    # A checkpoint may take several frames, and the initial weights are no round.
                    if event.step not in (0, *history.round_steps[-1:]):
                        history.round_steps.append(event.step)
                case RoundCompleted():
                    history.round_steps.append(event.step)
                    history._reach(event.step)  # the traffic that follows belongs to this step
                case Evaluated():
                    history._evaluate(event)
                    history.last_evaluation = event
                    history.num_steps = max(history.num_steps, event.step)
                    metrics = {name: _number(value) for name, value in event.metrics.items()}
                    history.evaluation_details[event.step] = EvaluationDetail(
                        elapsed_s, state.num_bytes_sent, metrics, history.num_rounds
                    )
                    history.has_evaluated_global_model = bool(
                        state.global_model and state.global_model.finished
                    )
                case MetricsLogged(is_validated=True) if last := history.last_evaluation:
                    detail = history.evaluation_details[last.step]
                    beside = {
                        name: _number(of) for name, of in event.metrics.items() if name not in last.metrics
                    }
                    history.evaluation_details[last.step] = replace(
                        detail, metrics={**detail.metrics, **beside}
                    )
                case HeldOutCounted():
                    history._counted[event.is_logged] = counted[event.is_logged] = event
                case StartFingerprinted():
                    history.start, start = history.start or event, event
                case ComparisonSpoilt():
                    history.spoilers.append(printable(event.why))
                case NodeStarted():
                    history.num_node_starts += 1
                case GroupStarted():
                    history.num_group_starts += 1
                    history.spoilers.clear()
                    awaited_s, start, counted = None, None, {}
                case FinalMeanAwaited() | TeachersAwaited(phase="end") if awaited_s is None:
                    awaited_s = elapsed_s
                case TrainingStarted():
                    history.training_start_s = history.training_start_s or elapsed_s
                    history._go_back_to(event.start_step)
                    last_step = event.start_step
                    history.num_parameters = event.num_parameters
                    history.num_trained = event.num_parameters - event.num_frozen
                    history.device = event.device
                    history.precision = event.precision
                case TeacherRelayed(teacher, str(relay)):
                    history.relays[teacher] = relay
                case FrameRelayed():
                    history.num_bytes_relayed[event.origin] += event.num_bytes + event.num_resent_bytes
                case TeacherGated():
                    history.num_gatings[event.teacher] += 1
                    history.last_gatings[event.teacher] = event
                case TeacherExpired():
                    history.num_expiries[event.teacher] += 1
                case FaultInjected():
                    history.faults.append((event.kind, event.step))
                case TrainingEnded():
                    waited_s = 0.0 if awaited_s is None else elapsed_s - awaited_s
                    history._end(event, num_new_steps=event.step - last_step, waited_s=waited_s)
        if not history.losses and not history.evaluations:  # a script that logs nothing
            history.num_steps, history.finished = state.step, state.has_finished
        elif history.start is not None or state.counts_steps:  # a script need not call `close`
            history.num_steps = max(history.num_steps, state.step)
            history.finished = state.has_finished
        return history

    def _go_back_to(self, step: int) -> None:
        for curve in (self.evaluations, self.losses, self.staleness, self.lag):
            while curve and curve[-1][0] > step:
                curve.pop()
        for points in (self.logged_points, self.test_points):
            for later in [each for each in points if each > step]:
                del points[later]
        self.num_steps = step
        self.finished = False

    def _note_metrics(self, event: Evaluated | MetricsLogged | ProgressTested, time_s: float) -> None:
        points = self.test_points if isinstance(event, ProgressTested) else self.logged_points
        earlier = points[event.step].metrics if event.step in points else {}
        metrics = {name: _number(value) for name, value in event.metrics.items()}
        points[event.step] = EvaluationDetail(
            time_s, self.num_bytes_sent, {**earlier, **metrics}, self.num_rounds
        )

    def _evaluate(self, event: Evaluated) -> None:
        """A script may log another kind of loss than that of `validate`, so its own replace the points that the
        codistiller has just measured, unless both agree."""
        loss = _number(event.val_loss)
        if not event.is_logged:
            self._unlogged_steps.add(event.step)
        elif self._unlogged_steps:
            is_same = any(
                step == event.step and math.isclose(last, loss, rel_tol=1e-4)
                for step, last in self.evaluations[-1:]
            )
            if event.step in self._unlogged_steps:
                self._logs_other_loss = not is_same
            if not is_same:
                self.evaluations = [
                    point for point in self.evaluations if point[0] not in self._unlogged_steps
                ]
            self._unlogged_steps.clear()
        _put(self.evaluations, event.step, loss)

    def _reach(self, step: int) -> None:
        teachers = self.state.learning
        if staleness := teachers.staleness_steps():
            _put(self.staleness, step, staleness)
            _put(self.lag, step, teachers.lag_steps(step))
        self.num_steps = step

    def _measure(self, event: StepMeasured, *, num_new_steps: int) -> None:
        learning = self.state.learning
        if event.distillation_loss is None:
            if any(each.teaching_since is not None for each in learning.teachers.values()):
                self._undistilled_step = event.step
        elif self.first_distilled_step is None:
            since = [
                each.teaching_since for each in learning.teachers.values() if each.teaching_since is not None
            ]
            bounds = event.step - num_new_steps, learning.burn_in_steps, min(since, default=0)
            # A teacher may have taught and paused again between two logged losses. Members of a global model count as
            # teachers from their first contribution on.
            earlier = () if self.state.has_global_model else learning.teachers.values()
            starts = [
                max(each.first_taught_step, self._undistilled_step)
                for each in earlier
                if each.first_taught_step is not None
            ]
            self.first_distilled_step = min(event.step, max(bounds), *starts)
        _put(self.losses, event.step, _number(event.loss))
        self._reach(event.step)
        self.num_measured_steps += max(0, num_new_steps)
        self.exchange_s += event.exchange_s
        self.duration_s += event.duration_s

    def _end(self, event: TrainingEnded, *, num_new_steps: int, waited_s: float) -> None:
        self.num_steps = event.step
        self.finished = event.finished
        self.whole_duration_s = max(event.duration_s, self.duration_s)
        # The loop's own totals also cover what came after the last measurement. They are smaller only if an earlier launch
        # of the group is missing from them.
        if event.duration_s - waited_s > self.duration_s:
            self.exchange_s = event.exchange_s
            self.duration_s = event.duration_s - waited_s
            self.num_measured_steps += max(0, num_new_steps)

    @property
    def num_bytes_sent(self) -> int:
        """Across restarts of the node, envelopes included."""
        return self.state.num_bytes_sent

    @property
    def num_rounds(self) -> int:
        """How often the site has sent its weights or gradients."""
        return len(self.round_steps)

    @property
    def reached_end(self) -> bool:
        """Whether all planned steps are trained and evaluated. A site that is killed between its last evaluation and the
        record of its end is not `finished`, but has done all that is compared."""
        last_step = self.evaluations[-1][0] if self.evaluations else 0
        is_known = not self.state.counts_steps  # a script's model may still change
        return self.finished or (is_known and 0 < (self.state.num_steps or 0) <= last_step)

    @property
    def has_result(self) -> bool:
        """Whether there is an evaluation besides the points that the codistiller measures on the way."""
        last = self.last_evaluation
        return last is not None and (last.is_logged or last.step >= self.num_steps)

    def held_out(self, *, of_validate: bool = False) -> HeldOutCounted | None:
        """What the last evaluation rests on, or else its figure `of_validate`. The script's `num_rows` comes first."""
        last, logged, validated = self.last_evaluation, self._counted.get(True), self._counted.get(False)
        if last is None or of_validate:
            return validated
        if 1 <= (told := last.num_rows or last.metrics.get(ROWS_METRIC) or 0) < math.inf:
            return HeldOutCounted(int(told), "row", last.is_logged)
        if not last.is_logged:
            return validated if last.validate_loss is not None else logged or validated
        return logged or (None if self._logs_other_loss or last.validate_loss is not None else validated)

    @property
    def is_undefined(self) -> bool:
        """Whether the last figure is not a number, although the model is sound."""
        return self.last_evaluation is not None and self.last_evaluation.is_undefined

    @property
    def final_val_loss(self) -> float | None:
        """The last evaluation's held-out loss; None before the first, NaN if it was not finite."""
        return self.evaluations[-1][1] if self.evaluations else None

    @property
    def final_metrics(self) -> Mapping[str, float]:
        """What the last evaluation measured besides the loss, by name; without one, the metrics that a script has logged."""
        if not self.evaluations:
            return {name: _number(value) for name, value in self.state.scores.logged.items()}
        details = self.evaluation_details.get(self.evaluations[-1][0])
        return details.metrics if details is not None else {}

    @property
    def test_metrics(self) -> dict[str, float]:
        """What the script's `test` has returned for its final model, as far as it is defined."""
        tested = self.state.own_test
        return {name: value for name, value in tested.figures.items() if value is not None} if tested else {}

    def of_metric(self, name: str, *, is_test: bool = False) -> SiteHistory:
        """This history with the curve of a logged metric or a test metric as its `evaluations`."""
        known = self.test_points if is_test else self.logged_points
        points = {step: point for step, point in known.items() if name in point.metrics}
        if is_test and self.finished and self.evaluations:
            last = self.evaluation_details[self.evaluations[-1][0]]
            points[self.num_steps] = replace(last, metrics={name: self.test_metrics.get(name, math.nan)})
        curve = [(step, points[step].metrics[name]) for step in sorted(points)]
        return replace(self, evaluations=curve, evaluation_details=points)

    def starts_like(self, other: SiteHistory) -> bool:
        """Whether both runs are known to have begun with the same weights and batch."""
        start = self.start
        is_known = start and (start.weights or start.joined_weights) and (start.batch or start.inputs)
        return bool(is_known) and start == other.start

    @property
    def mean_staleness_steps(self) -> float | None:
        """Mean over samples and teachers; None without teachers."""
        return _mean_steps(self.staleness)

    @property
    def mean_lag_steps(self) -> float | None:
        """Mean over samples and teachers; None without teachers."""
        return _mean_steps(self.lag)

    @property
    def exchange_stall_ratio(self) -> float | None:
        """The share of training time that the training thread spent in exchange; None if it took none."""
        return self.exchange_s / self.duration_s if self.exchange_s > 0 and self.duration_s > 0 else None

    @property
    def has_steps(self) -> bool:
        """False if the model comes from sums alone: an exact fit, or a run that has finished without a step."""
        return not self.state.is_exact and not (self.finished and self.num_steps == 0)

    @property
    def steps_per_s(self) -> float | None:
        """Mean speed of training."""
        is_measured = self.has_steps and self.num_measured_steps > 0 and self.duration_s > 0
        return self.num_measured_steps / self.duration_s if is_measured else None


def _put[Value](curve: list[tuple[int, Value]], step: int, value: Value) -> None:
    while curve and curve[-1][0] >= step:
        curve.pop()
    curve.append((step, value))


def _number(value: float | None) -> float:
    # A value that is not finite travels as null (see telemetry).
    return math.nan if value is None else float(value)


def _mean_steps(curve: TeacherCurve) -> float | None:
    samples = [steps for _, by_teacher in curve for steps in by_teacher.values()]
    return sum(samples) / len(samples) if samples else None


def _without_refused_launches(records: Iterable[Record]) -> Iterator[Record]:
    """A second training that was refused has begun at step 0, which must not void the history of the first."""
    held: list[Record] = []  # of a launch that has published nothing yet
    last_reason, is_refused, is_leaving = None, False, False
    for record in records:
        name = record.get("event")
        if is_leaving and name not in (NodeStarted.name, NodeStopped.name, GroupStarted.name):
            is_leaving = name not in (GroupExited.name, JobAwaited.name)
            continue
        is_leaving = False
        if name == NodeStopped.name:
            record = record | {"reason": last_reason} if is_refused and last_reason else record
            last_reason, is_refused = record.get("reason"), False
        if name in (GroupStarted.name, FramePublished.name) or len(held) > _MAX_REFUSED_RECORDS:
            yield from held
            held = []
        if held and name == TrainingRefused.name:
            held, is_refused, is_leaving = [], True, True
        elif held or name == GroupStarted.name:
            held.append(record)
        else:
            yield record
    yield from held
