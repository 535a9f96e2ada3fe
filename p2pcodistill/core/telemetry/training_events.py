"""The events that a site's training ranks report: steps, evaluations, changes of teachers, averaging steps, waits and
checkpoints."""

from __future__ import annotations

from dataclasses import field

from p2pcodistill.core.telemetry.event import Event


class WorkerWarned(Event, name="worker-warned"):
    """A rank has a warning for the user, such as that it cannot use the GPU. See `core.diagnostics`."""

    why: str


class WarningWithdrawn(Event, name="warning-withdrawn"):
    """The warning with these words no longer holds."""

    why: str


class TaskDescribed(Event, name="task-described"):
    """What the user should know about the data and the pretrained model before training; a line for each fact."""

    facts: list[str]


class FramesDescribed(Event, name="frames-described"):
    """The frames of this launch hold weights, or else predictions on shared examples."""

    has_predictions: bool


class OnlyTeaches(Event, name="only-teaches"):
    """The script has called `finish` before any update, so the site offers its model as it is, and learns from nobody."""


class RowsCounted(Event, name="rows-counted"):
    """The site's frames come from `num_rows` training rows, by a trainer's data or the `weight` given to `join`."""

    num_rows: int


class TrainingStarted(Event, name="training-started"):
    """Rank 0 is about to take its first step. `num_parameters` counts elements. `start_step` is above 0 after a resume,
    or if training starts from a teacher's checkpoint. `num_steps` is 0 for a script that has not passed it to `join`, and
    in a run with a budget of tokens."""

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


class EvaluatingStarted(Event, name="evaluating-started"):
    """This site trains nothing: it publishes what its teachers predict, or it has none and only tests."""


class StartAwaited(Event, name="start-awaited"):
    """Training has nothing to resume, and is waiting for a teacher's checkpoint to start from."""


class StartTaken(Event, name="start-taken"):
    """Training starts from this checkpoint of `teacher`: the student takes over its weights and its step."""

    teacher: str
    incarnation: int
    teacher_step: int


class StepMeasured(Event, name="step-measured"):
    """Means over the steps since the previous such event, at `step` (1-based count of completed updates)."""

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


class StepsCounted(Event, name="steps-counted"):
    """A script has made `step` updates, whether it logs anything or not. `steps_per_s` spans several of these events, and
    includes waits that recur. Of the `duration_s` since the last one, the exchange has taken `exchange_s`."""

    step: int
    steps_per_s: float
    exchange_s: float
    duration_s: float


class TimeSpent(Event, name="time-spent"):
    """The seconds of rank 0 since the last such event, or else since its first update, by activity.

    Training is all that the script does itself, including its own validation.
    """

    step: int
    training_s: float
    teachers_s: float
    validation_s: float
    exchanges_s: float
    waiting_s: float


class Evaluated(Event, name="evaluated"):
    """Held-out loss (mean nats per prediction) after `step` updates, and the task's other metrics by name."""

    step: int
    val_loss: float
    duration_s: float
    metrics: dict[str, float] = field(default_factory=dict)
    num_rows: int | None = None
    """Of the held-out data; None if the task does not report it."""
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


class MetricsLogged(Event, name="metrics-logged"):
    """Validation metrics that a script has logged without a loss, after `step` updates. They decide nothing."""

    step: int
    metrics: dict[str, float]
    is_validated: bool = False
    """Whether they are of the same weights as the last `Evaluated`, beside which reports then show them."""


class TeacherSwapped(Event, name="teacher-swapped"):
    """After `step` updates, this version of `teacher` replaced the previous one, on every rank alike.

    The group learns from it from then on, unless it is gated or over a limit.
    """

    step: int
    teacher: str
    incarnation: int
    teacher_step: int


class TeacherRefused(Event, name="teacher-refused"):
    """A fetched checkpoint did not become a teacher: it does not decode, does not fit or is not finite."""

    step: int
    teacher: str
    incarnation: int
    teacher_step: int
    reason: str
    why: str


class TeacherGated(Event, name="teacher-gated"):
    """All ranks agree that this version of `teacher`, which is worse than the student, does not teach until it recovers.

    Losses are means over the ranks' batches of the last round of agreement; None where they could not be measured.
    `is_outdated`: it is only kept out because it has made far fewer steps than the student, and is no better.
    """

    step: int
    teacher: str
    incarnation: int
    teacher_step: int
    loss: float | None
    student_loss: float | None
    why: str
    is_outdated: bool = False


class TeacherReadmitted(Event, name="teacher-readmitted"):
    """A gated teacher has recovered, and teaches again. Losses as in `TeacherGated`."""

    step: int
    teacher: str
    incarnation: int
    teacher_step: int
    loss: float | None
    student_loss: float | None


class TeachersWeighed(Event, name="teachers-weighed"):
    """After `step` updates, the teachers have these fitted `weights`. One with 0 rests. `batches` is what they were fitted
    on: `own validation` (a function), `validation`, `training` or `repeated training`. Both are empty if a restart has
    fixed the weight."""

    step: int
    weights: dict[str, float]
    batches: str
    is_waiting: bool = False
    """Whether the weights are only 0 because all teachers wait."""
    is_needless: bool = False
    """Whether they wait because the student does not overfit, and none leads. Otherwise, it is for step 200."""


class LengthChanged(Event, name="length-changed"):
    """The trainer now expects the run to have `num_steps`."""

    num_steps: int


class BurnInPlanned(Event, name="burn-in-planned"):
    """The default burn-in has `num_steps` in a run of this length."""

    num_steps: int


class TeachersUnmeasured(Event, name="teachers-unmeasured"):
    """After `step` updates, these `teachers`, and no others, are loaded, but do not teach until they have been measured."""

    step: int
    teachers: list[str]


class TeachersIdle(Event, name="teachers-idle"):
    """After `step` updates, these loaded teachers, and no others, are neither run nor fitted. The reasons are `averaged`,
    `adoption` (one of the two sites may yet take over the other's start) and `memory` (its model does not fit)."""

    step: int
    reasons: dict[str, str]


class LossUseChanged(Event, name="loss-use-changed"):
    """After `step` updates, the script has ceased to train on the distillation loss, or has begun again."""

    step: int
    is_used: bool


class TeacherWrites(Event, name="teacher-writes"):
    """After `step` updates, the student has begun to distil on text that `teacher` writes."""

    step: int
    teacher: str


class TeacherExpired(Event, name="teacher-expired"):
    """This version of `teacher` is over a limit on staleness or age, and does not teach until a newer one comes."""

    step: int
    teacher: str
    incarnation: int
    teacher_step: int
    staleness_steps: int
    age_s: float
    why: str


class WeightsAveraged(Event, name="weights-averaged"):
    """After `step` updates, the student's weights moved by `share` of the way towards this version of `teacher`. The
    losses on local data are those of the averaged weights and of the student before; None without labels."""

    step: int
    teacher: str
    incarnation: int
    teacher_step: int
    loss: float | None
    student_loss: float | None
    share: float | None = None
    chosen_by: str = ""
    """`rule` for a mean that nobody had to judge, `validation` or `gate`; empty if the site's file fixes the share."""


class TensorsLeftOut(Event, name="tensors-left-out"):
    """Averaging leaves these tensors unchanged. `untrained` and `local` name the first few, and are empty if there are
    none."""

    untrained: str
    local: str
    has_statistics: bool


class WeightsAdopted(Event, name="weights-adopted"):
    """After `step` updates, this version of `teacher` replaced the student's weights, for a common start, or because it was
    the best at the end. The losses are as in `WeightsAveraged`."""

    step: int
    teacher: str
    incarnation: int
    teacher_step: int
    loss: float | None
    student_loss: float | None


class WeightsKept(Event, name="weights-kept"):
    """The student's weights did not move towards this version of `teacher`."""

    step: int
    teacher: str
    incarnation: int
    teacher_step: int
    why: str


class FinalMeanAwaited(Event, name="final-mean-awaited"):
    """After the last step, the student waits at most `wait_s` for the last weights of these `teachers`."""

    teachers: list[str]
    wait_s: float


class FinalMeanTried(Event, name="final-mean-tried"):
    """After the last step, the student has evaluated the average of its weights and those of `teachers`, and kept it if
    `is_kept`. The losses are on held-out data: that of the average, and the student's own. They are None if no teacher's
    weights could be used, and then `why` gives the reason for each teacher."""

    step: int
    teachers: list[str]
    loss: float | None
    own_loss: float | None
    is_kept: bool
    why: str = ""
    is_skipped: bool = False
    """Whether `why` is about the site itself, which could not have judged any mean."""


class TeachersAwaited(Event, name="teachers-awaited"):
    """After `step` updates, the student waits for these `teachers`, each for at most `wait_s` without progress. The `phase`
    is `start` (for a first checkpoint), `keyframe` (that has long been on its way), `pace` (the student is ahead), `link`
    (for a transfer to or from them, without which the run would get too few exchanges), `host` (the same, if encoding and
    decoding take longer than the link) or `end` (for the last weights)."""

    step: int
    teachers: list[str]
    phase: str
    wait_s: float

    @property
    def reason(self) -> str:
        """The `phase` as a key of `state.waits.WAITS`. At the start, the teacher may be training already."""
        return "first" if self.phase == "start" else self.phase


class WaitTimeoutChanged(Event, name="wait-timeout-changed"):
    """The present wait for other sites times out in `left_s`, unless they make progress; None: never, and 0: it is over.
    Earlier waits for a neighbour shorten the limit, and its progress renews it."""

    left_s: float | None


class WaitEnded(Event, name="wait-ended"):
    """A wait is over after `waited_s`. Those that are `given_up` are not waited for until they send more. Their earlier
    waits count up to the limit. If others are still missing, a new wait follows."""

    step: int
    waited_s: float
    given_up: list[str]


class ProgressTold(Event, name="progress-told"):
    """The checkpoint of `teacher` that was loaded after `step` updates is from this fraction of that site's run."""

    step: int
    teacher: str
    progress: float


class EndedAhead(Event, name="ended-ahead"):
    """A site that does not wait made its last `step` when these teachers had announced less than half of theirs."""

    step: int
    teacher_steps: dict[str, int]


class SnapshotSkipped(Event, name="snapshot-skipped"):
    """An exchange was due and nothing was published. `reason`: `busy` (encoder or node), `non-finite` (weights),
    `wrong-schema` (the model has other tensors than before) or `failed`."""

    step: int
    reason: str
    why: str


class TrainingCheckpointed(Event, name="training-checkpointed"):
    """A complete training checkpoint is on disk."""

    step: int
    duration_s: float


class StateKept(Event, name="state-kept"):
    """A script has first taken or loaded the codistiller's state, so it seems to have training checkpoints."""


class AttemptBegun(Event, name="attempt-begun"):
    """A launch has made its first update: from step 0, unless it `is_resumed`. The `number` of its attempt is the
    incarnation that began at step 0, or 0 if a checkpoint does not record it. `program` is a digest of the script and its
    arguments."""

    number: int
    is_resumed: bool
    program: str


class EarlierTrainingAhead(Event, name="earlier-training-ahead"):
    """A launch begins at step 0 with another script or other arguments, or else because it `was_interrupted` by Ctrl-C. The
    site's earlier training will come back from these `holders`; without any, from the global model."""

    holders: list[str]
    was_interrupted: bool


class TrainingInterrupted(Event, name="training-interrupted"):
    """Ctrl-C has reached the ranks themselves, as it does in a job."""


class TrainingRefused(Event, name="training-refused"):
    """A training that needs a new run has been stopped after `step` updates, of which its script may have saved a
    checkpoint."""

    step: int


class LoopEnded(Event, name="loop-ended"):
    """The site makes no more updates, and begins its ending. Its `step` updates are this share of the declared length."""

    step: int
    done_share: float | None
    has_budget: bool = False
    """Whether that length is a number of tokens."""


class TrainingEnded(Event, name="training-ended"):
    """The loop is over: `finished` is False when the ranks agreed to stop early."""

    step: int
    finished: bool
    exchange_s: float
    duration_s: float
