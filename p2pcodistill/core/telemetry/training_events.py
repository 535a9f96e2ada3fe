"""Events of the ranks: steps, evaluations, teachers, checkpoints."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar

from p2pcodistill.core.telemetry.event import Event


@dataclass(frozen=True, slots=True)
class WorkerWarned(Event):
    """A rank has a warning for the user, such as that it cannot use the GPU. See `core.diagnostics`."""

    name: ClassVar[str] = "worker-warned"
    why: str


@dataclass(frozen=True, slots=True)
class WarningWithdrawn(Event):
    """The warning with these words no longer holds."""

    name: ClassVar[str] = "warning-withdrawn"
    why: str


@dataclass(frozen=True, slots=True)
class TaskDescribed(Event):
    """What the user should know about the data and the pretrained model before training; a line for each fact."""

    name: ClassVar[str] = "task-described"
    facts: list[str]


@dataclass(frozen=True, slots=True)
class FramesDescribed(Event):
    """The frames of this launch hold weights, or else predictions on shared examples."""

    name: ClassVar[str] = "frames-described"
    has_predictions: bool


@dataclass(frozen=True, slots=True)
class OnlyTeaches(Event):
    """The script has called `finish` before any update, so the site offers its model as it is, and learns from nobody."""

    name: ClassVar[str] = "only-teaches"


@dataclass(frozen=True, slots=True)
class RowsCounted(Event):
    """The site's frames come from `num_rows` training rows, by a trainer's data or the `weight` given to `join`."""

    name: ClassVar[str] = "rows-counted"
    num_rows: int


@dataclass(frozen=True, slots=True)
class TrainingStarted(Event):
    """Rank 0 is about to take its first step. `num_parameters` counts elements. `start_step` is above 0 after a resume, or
    if training starts from a teacher's checkpoint. `num_steps` is 0 for a script that has not told `join`, and
    in a run with a budget of tokens."""

    name: ClassVar[str] = "training-started"
    start_step: int
    num_steps: int
    num_parameters: int
    num_ranks: int
    device: str
    precision: str
    num_frozen: int = 0
    """How many of the parameters are not trained."""
    is_exact: bool = False
    """Whether this is an exact fit. It makes no steps, and later events count its sums in their place."""
    is_counted: bool = False
    """Whether this is a script, whose codistiller will report `StepsCounted`."""


@dataclass(frozen=True, slots=True)
class EvaluatingStarted(Event):
    """This site trains nothing: it publishes what its teachers predict, or it has none and only tests."""

    name: ClassVar[str] = "evaluating-started"


@dataclass(frozen=True, slots=True)
class StartAwaited(Event):
    """Training has nothing to resume, and is waiting for a teacher's checkpoint to start from."""

    name: ClassVar[str] = "start-awaited"


@dataclass(frozen=True, slots=True)
class StartTaken(Event):
    """Training starts from this checkpoint of `teacher`: the student takes over its weights and its step."""

    name: ClassVar[str] = "start-taken"
    teacher: str
    incarnation: int
    teacher_step: int


@dataclass(frozen=True, slots=True)
class StepMeasured(Event):
    """Means over the steps since the previous such event, at `step` (1-based count of completed updates)."""

    name: ClassVar[str] = "step-measured"
    step: int
    loss: float
    distillation_loss: float | None
    learning_rate: float
    steps_per_s: float
    exchange_s: float
    """Of the `duration_s`, training has waited so long for the exchange, and for other members."""
    duration_s: float
    tokens_per_s: float | None = None
    """Of all ranks together; None if the site counts no tokens."""


@dataclass(frozen=True, slots=True)
class StepsCounted(Event):
    """A script has made `step` updates, whether it logs anything or not. `steps_per_s` spans several of these events, and
    includes waits. Of the `duration_s` since the last one, the exchange has taken `exchange_s`."""

    name: ClassVar[str] = "steps-counted"
    step: int
    steps_per_s: float
    exchange_s: float
    duration_s: float


@dataclass(frozen=True, slots=True)
class TimeSpent(Event):
    """The seconds of rank 0 since the last such event, or else since its first update, by what they went into.

    Training is all that the script does itself, including its own validation."""

    name: ClassVar[str] = "time-spent"
    step: int
    training_s: float
    teachers_s: float
    validation_s: float
    exchanges_s: float
    waiting_s: float


@dataclass(frozen=True, slots=True)
class Evaluated(Event):
    """Held-out loss (mean nats per prediction) after `step` updates, and the task's other metrics by name."""

    name: ClassVar[str] = "evaluated"
    step: int
    val_loss: float
    duration_s: float
    metrics: dict[str, float] = field(default_factory=dict)
    num_rows: int | None = None
    """Of the held-out data; None if the task does not tell."""
    is_loss: bool | None = None
    """Of a script's figure: whether lower is known to be better, or higher."""
    is_outdated: bool = False
    """Whether the script has since given its model other weights, which it has not validated."""
    is_logged: bool = True
    """False if the codistiller has measured it by itself, with a function that the training loop gave it."""
    validate_loss: float | None = None
    """At the end: the figure of `validate` for the same weights. A script may log another kind."""
    is_undefined: bool = False
    """Whether a script's figure is NaN although the weights are sound, as an AUC is on rows of one class."""


@dataclass(frozen=True, slots=True)
class TeacherSwapped(Event):
    """After `step` updates, this version of `teacher` replaced the previous one, on every rank alike.

    The group learns from it from then on, unless it is gated or over a limit.
    """

    name: ClassVar[str] = "teacher-swapped"
    step: int
    teacher: str
    incarnation: int
    teacher_step: int


@dataclass(frozen=True, slots=True)
class TeacherRefused(Event):
    """A fetched checkpoint did not become a teacher: it does not decode, does not fit or is not finite."""

    name: ClassVar[str] = "teacher-refused"
    step: int
    teacher: str
    incarnation: int
    teacher_step: int
    reason: str
    why: str


@dataclass(frozen=True, slots=True)
class TeacherGated(Event):
    """All ranks agree that this version of `teacher`, which is worse than the student, does not teach until it recovers.

    Losses are means over the ranks' batches of the last round of agreement; None where they could not be measured.
    `is_outdated`: it is only kept out because it has made far fewer steps than the student, and is no better.
    """

    name: ClassVar[str] = "teacher-gated"
    step: int
    teacher: str
    incarnation: int
    teacher_step: int
    loss: float | None
    student_loss: float | None
    why: str
    is_outdated: bool = False


@dataclass(frozen=True, slots=True)
class TeacherReadmitted(Event):
    """A gated teacher has recovered, and teaches again. Losses as in `TeacherGated`."""

    name: ClassVar[str] = "teacher-readmitted"
    step: int
    teacher: str
    incarnation: int
    teacher_step: int
    loss: float | None
    student_loss: float | None


@dataclass(frozen=True, slots=True)
class TeachersWeighed(Event):
    """After `step` updates, the teachers have these fitted `weights`. One with 0 rests. `batches` is what they were fitted
    on: `own validation` (a function), `validation`, `training` or `repeated training`. Both are empty if a restart has
    fixed the weight."""

    name: ClassVar[str] = "teachers-weighed"
    step: int
    weights: dict[str, float]
    batches: str
    is_waiting: bool = False
    """Whether the weights are only 0 because all teachers wait."""
    is_needless: bool = False
    """Whether they wait because the student does not overfit, and none leads. Otherwise, it is for step 200."""


@dataclass(frozen=True, slots=True)
class LengthChanged(Event):
    """The trainer now expects the run to have `num_steps`."""

    name: ClassVar[str] = "length-changed"
    num_steps: int


@dataclass(frozen=True, slots=True)
class BurnInPlanned(Event):
    """The default burn-in has `num_steps` in a run of this length."""

    name: ClassVar[str] = "burn-in-planned"
    num_steps: int


@dataclass(frozen=True, slots=True)
class TeachersUnmeasured(Event):
    """After `step` updates, these `teachers`, and no others, are loaded, but do not teach until they have been measured."""

    name: ClassVar[str] = "teachers-unmeasured"
    step: int
    teachers: list[str]


@dataclass(frozen=True, slots=True)
class TeachersIdle(Event):
    """After `step` updates, these loaded teachers, and no others, are neither run nor fitted. The reasons are `averaged`,
    `adoption` (one of the two sites may yet take over the other's start) and `memory` (its model does not fit)."""

    name: ClassVar[str] = "teachers-idle"
    step: int
    reasons: dict[str, str]


@dataclass(frozen=True, slots=True)
class LossUseChanged(Event):
    """After `step` updates, the script has ceased to train on the distillation loss, or has begun again."""

    name: ClassVar[str] = "loss-use-changed"
    step: int
    is_used: bool


@dataclass(frozen=True, slots=True)
class TeacherWrites(Event):
    """After `step` updates, the student has begun to distil on text that `teacher` writes."""

    name: ClassVar[str] = "teacher-writes"
    step: int
    teacher: str


@dataclass(frozen=True, slots=True)
class TeacherExpired(Event):
    """This version of `teacher` is over a limit on staleness or age, and does not teach until a newer one comes."""

    name: ClassVar[str] = "teacher-expired"
    step: int
    teacher: str
    incarnation: int
    teacher_step: int
    staleness_steps: int
    age_s: float
    why: str


@dataclass(frozen=True, slots=True)
class WeightsAveraged(Event):
    """After `step` updates, the student's weights moved by `share` of the way towards this version of `teacher`. The losses
    on local data are those of the mean and of the student before; None without labels."""

    name: ClassVar[str] = "weights-averaged"
    step: int
    teacher: str
    incarnation: int
    teacher_step: int
    loss: float | None
    student_loss: float | None
    share: float | None = None
    chosen_by: str = ""
    """`rule` for a mean that nobody had to judge, `validation` or `gate`; empty if the site's file fixes the share."""


@dataclass(frozen=True, slots=True)
class TensorsLeftOut(Event):
    """Means leave these tensors as they are. `untrained` and `local` name the first few, and are empty if there are none."""

    name: ClassVar[str] = "tensors-left-out"
    untrained: str
    local: str
    has_statistics: bool


@dataclass(frozen=True, slots=True)
class WeightsAdopted(Event):
    """After `step` updates, this version of `teacher` replaced the student's weights, for a common start, or because it was
    the best at the end. The losses are as in `WeightsAveraged`."""

    name: ClassVar[str] = "weights-adopted"
    step: int
    teacher: str
    incarnation: int
    teacher_step: int
    loss: float | None
    student_loss: float | None


@dataclass(frozen=True, slots=True)
class WeightsKept(Event):
    """The student's weights did not move towards this version of `teacher`."""

    name: ClassVar[str] = "weights-kept"
    step: int
    teacher: str
    incarnation: int
    teacher_step: int
    why: str


@dataclass(frozen=True, slots=True)
class FinalMeanAwaited(Event):
    """After the last step, the student waits at most `wait_s` for the last weights of these `teachers`."""

    name: ClassVar[str] = "final-mean-awaited"
    teachers: list[str]
    wait_s: float


@dataclass(frozen=True, slots=True)
class FinalMeanTried(Event):
    """After the last step, the student tried the mean of its weights and those of `teachers`, and kept it if `is_kept`. The
    losses are on held-out data: that of the mean, and the student's own; None if no teacher's weights could be used, and
    then `why` says of each what was wrong."""

    name: ClassVar[str] = "final-mean-tried"
    step: int
    teachers: list[str]
    loss: float | None
    own_loss: float | None
    is_kept: bool
    why: str = ""
    is_skipped: bool = False
    """Whether `why` is about the site itself, which could not have judged any mean."""


@dataclass(frozen=True, slots=True)
class TeachersAwaited(Event):
    """After `step` updates, the student waits for these `teachers`, each for at most `wait_s` without progress. The `phase`
    is `start` (for a first checkpoint), `keyframe` (that has long been on its way), `pace` (the student is ahead), `link`
    (for a transfer to or from them, without which the run would get too few exchanges), `host` (the same, if encoding and
    decoding take longer than the link) or `end` (for the last weights)."""

    name: ClassVar[str] = "teachers-awaited"
    step: int
    teachers: list[str]
    phase: str
    wait_s: float


@dataclass(frozen=True, slots=True)
class WaitEnded(Event):
    """A wait is over after `waited_s`. Those that are `given_up` are not waited for until they send more. Their earlier
    waits count up to the limit. If others are still missing, a new wait follows."""

    name: ClassVar[str] = "wait-ended"
    step: int
    waited_s: float
    given_up: list[str]


@dataclass(frozen=True, slots=True)
class ProgressTold(Event):
    """The checkpoint of `teacher` that was loaded after `step` updates is from this fraction of that site's run."""

    name: ClassVar[str] = "progress-told"
    step: int
    teacher: str
    progress: float


@dataclass(frozen=True, slots=True)
class EndedAhead(Event):
    """A site that does not wait made its last `step` when these teachers had announced less than half of theirs."""

    name: ClassVar[str] = "ended-ahead"
    step: int
    teacher_steps: dict[str, int]


@dataclass(frozen=True, slots=True)
class SnapshotSkipped(Event):
    """An exchange was due and nothing was published. `reason`: `busy` (encoder or node), `non-finite` (weights),
    `wrong-schema` (the model has other tensors than before) or `failed`."""

    name: ClassVar[str] = "snapshot-skipped"
    step: int
    reason: str
    why: str


@dataclass(frozen=True, slots=True)
class TrainingCheckpointed(Event):
    """A complete training checkpoint is on disk."""

    name: ClassVar[str] = "training-checkpointed"
    step: int
    duration_s: float


@dataclass(frozen=True, slots=True)
class StateKept(Event):
    """A script has first taken or loaded the codistiller's state, so it seems to have training checkpoints."""

    name: ClassVar[str] = "state-kept"


@dataclass(frozen=True, slots=True)
class AttemptBegun(Event):
    """A launch has made its first update: from step 0, unless it `is_resumed`. The `number` of its attempt is the
    incarnation that began at step 0, or 0 if a checkpoint does not tell. `program` is a digest of the script and its
    arguments."""

    name: ClassVar[str] = "attempt-begun"
    number: int
    is_resumed: bool
    program: str


@dataclass(frozen=True, slots=True)
class TrainingRefused(Event):
    """A training that needs a new run has been stopped after `step` updates, of which its script may have saved a
    checkpoint."""

    name: ClassVar[str] = "training-refused"
    step: int


@dataclass(frozen=True, slots=True)
class TrainingEnded(Event):
    """The loop is over: `finished` is False when the ranks agreed to stop early."""

    name: ClassVar[str] = "training-ended"
    step: int
    finished: bool
    exchange_s: float
    duration_s: float
