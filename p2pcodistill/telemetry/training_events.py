"""Events of the ranks: steps, evaluations, teachers, checkpoints."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar

from p2pcodistill.telemetry.event import Event


@dataclass(frozen=True, slots=True)
class WorkerWarned(Event):
    """Rank 0 has a warning for the user, such as that it cannot use the GPU."""

    name: ClassVar[str] = "worker-warned"
    why: str


@dataclass(frozen=True, slots=True)
class TaskDescribed(Event):
    """What the user should know about the data and the pretrained model before training; a line for each fact."""

    name: ClassVar[str] = "task-described"
    facts: list[str]


@dataclass(frozen=True, slots=True)
class RowsCounted(Event):
    """The site's frames come from `num_rows` training rows, which is the `weight` given to `join`."""

    name: ClassVar[str] = "rows-counted"
    num_rows: int


@dataclass(frozen=True, slots=True)
class TrainingStarted(Event):
    """Rank 0 is about to take its first step. `num_parameters` counts elements. `start_step` is above 0 after a resume, or
    if training starts from a teacher's checkpoint. `num_steps` is 0 for a user's own script, which does not tell, and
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


@dataclass(frozen=True, slots=True)
class EvaluatingStarted(Event):
    """This site trains nothing: it publishes what its teachers predict, until they have finished."""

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
    duration_s: float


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
    """After `step` updates, the student's weights moved towards this version of `teacher`. The losses on local batches are
    those of the mean and of the student before; None without labels."""

    name: ClassVar[str] = "weights-averaged"
    step: int
    teacher: str
    incarnation: int
    teacher_step: int
    loss: float | None
    student_loss: float | None


@dataclass(frozen=True, slots=True)
class WeightsKept(Event):
    """The student's weights did not move towards this version of `teacher`, which may still teach by its predictions."""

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


@dataclass(frozen=True, slots=True)
class GlobalModelJoined(Event):
    """The site trains a global model with the other `members`, in which it counts with `weight`. Their contributions are
    then reported as `TeacherSwapped` and `TeacherRefused`."""

    name: ClassVar[str] = "global-model-joined"
    members: list[str]
    weight: float
    tells_class_frequencies: bool


@dataclass(frozen=True, slots=True)
class BudgetSpent(Event):
    """As far as this site knows, all members together have trained on this `share` of the run's `budget_tokens`, and the
    site itself on `own_tokens`. The site tells so when it joins, and at each exchange."""

    name: ClassVar[str] = "budget-spent"
    share: float
    budget_tokens: int
    own_tokens: int


@dataclass(frozen=True, slots=True)
class PrivacySpent(Event):
    """The ledger has been charged for `num_charged` of the `num_steps` that together have this guarantee for each `unit`."""

    name: ClassVar[str] = "privacy-spent"
    num_charged: int
    num_steps: int
    epsilon: float
    delta: float
    unit: str

    @property
    def in_words(self) -> str:
        """The guarantee, and what is left of it. `unit` has not been made printable."""
        guarantee = f"epsilon = {self.epsilon:g} and delta = {self.delta:g} for each {self.unit}"
        return f"{guarantee}; {self.num_charged} of {self.num_steps} steps are spent"


@dataclass(frozen=True, slots=True)
class MembersAwaited(Event):
    """The site waits at most `wait_s` for these `members`; none: it has stopped waiting. `reason`: `start` (they have not
    been heard of), `pace` (they are behind) or `end` (they have not finished). Short waits are not reported."""

    name: ClassVar[str] = "members-awaited"
    step: int
    members: list[str]
    reason: str
    wait_s: float


@dataclass(frozen=True, slots=True)
class MembersGivenUp(Event):
    """The site has waited `wait_s` for these `members`, and goes on without them. `reason` is as in `MembersAwaited`."""

    name: ClassVar[str] = "members-given-up"
    step: int
    members: list[str]
    reason: str
    wait_s: float


@dataclass(frozen=True, slots=True)
class ContributionLeftOut(Event):
    """The training of `member`, which is this site, has diverged, and its last interval is left out of the global model.
    Earlier releases also told this of other members."""

    name: ClassVar[str] = "contribution-left-out"
    step: int
    member: str
    why: str


@dataclass(frozen=True, slots=True)
class TrainingBegunAgain(Event):
    """The site has given up its contribution, and trains again `without` these revoked members. With differential privacy,
    it cannot make the `num_spent` steps again."""

    name: ClassVar[str] = "training-begun-again"
    without: list[str]
    num_spent: int


@dataclass(frozen=True, slots=True)
class GlobalModelFinished(Event):
    """The site has ended with the global model that has this `digest`.

    `steps` and `weights` are those of each member whose contribution went into it. The `unfinished` members may contribute
    more. `left_out` and `refused` say why a member's contribution, or its newest version, did not go in. The `confirmed`
    members have ended with the same model, the `differing` ones with another. `harmful` has, for each member without which
    the model would be far better at this site, the validation loss with and without it.

    If it `lacks_majority`, other members may have agreed on another model. `lineage` has the digests of the stages before
    this `stage`. Training has begun again `without` these members; the contributions of the `retired` have stayed. Of the
    `capped` ones, only that share counts. A site that `has_unseen_data` has not trained on the data that it has now.
    """

    name: ClassVar[str] = "global-model-finished"
    step: int
    digest: str
    steps: dict[str, int]
    weights: dict[str, float]
    unfinished: list[str]
    left_out: dict[str, str]
    refused: dict[str, str]
    confirmed: list[str]
    differing: list[str]
    harmful: dict[str, list[float]] = field(default_factory=dict)
    lacks_majority: bool = False
    stage: int = 1
    lineage: dict[str, str] = field(default_factory=dict)
    without: list[str] = field(default_factory=list)
    retired: list[str] = field(default_factory=list)
    capped: dict[str, float] = field(default_factory=dict)
    has_unseen_data: bool = False


@dataclass(frozen=True, slots=True)
class OwnModelCompared(Event):
    """What earlier releases wrote in place of `ModelsCompared`: the validation `loss` and `metrics` of the site's own model,
    beside the loss of the global one. It `is_saved` if its loss is lower, and that `is_clear` if the site's `num_rows`
    validation rows rule out chance."""

    name: ClassVar[str] = "own-model-compared"
    loss: float | None
    global_loss: float | None
    is_saved: bool
    metrics: dict[str, float] = field(default_factory=dict)
    is_clear: bool = False
    num_rows: int | None = None


@dataclass(frozen=True, slots=True)
class OwnModelAdvanced(Event):
    """After the global model is done, the site has made `step` of the `num_steps` updates of its own model."""

    name: ClassVar[str] = "own-model-advanced"
    step: int
    num_steps: int


@dataclass(frozen=True, slots=True)
class ModelsCompared(Event):
    """The `losses` of the site's models (`global`, `own`, `lone`) on `num_rows` of its rows, which were held out, or
    cross-validated in `num_folds`. A loss is null if it is not finite, or if there are no such rows.

    The `recommended` model is at `place`. `joint` is the better one of those that come from taking part, by which the gain
    is judged. `differences["own-lone"]` has the first loss minus the second, and then the ends of its 95 % interval, if
    there is one. `calibration` has each model's points: predicted, observed, and the ends of that interval.
    """

    name: ClassVar[str] = "models-compared"
    loss_name: str
    losses: dict[str, float]
    recommended: str
    joint: str
    num_rows: int | None = None
    num_folds: int = 0
    differences: dict[str, list[float]] = field(default_factory=dict)
    metrics: dict[str, dict[str, float]] = field(default_factory=dict)
    calibration: dict[str, list[list[float]]] = field(default_factory=dict)
    place: str = ""


@dataclass(frozen=True, slots=True)
class BaselineAdvanced(Event):
    """After its run, the site has made `step` of the `num_steps` updates of a model that it trains alone."""

    name: ClassVar[str] = "baseline-advanced"
    step: int
    num_steps: int


@dataclass(frozen=True, slots=True)
class BaselineCompared(Event):
    """What earlier releases wrote in place of `ModelsCompared`: the validation `loss` and `metrics` of the model that the
    site has trained alone. Of `num_paired` rows, only the run's final model classifies `num_won` correctly, and only this
    one `num_lost`; all are 0 unless each row has one class."""

    name: ClassVar[str] = "baseline-compared"
    loss: float | None
    metrics: dict[str, float]
    num_paired: int = 0
    num_won: int = 0
    num_lost: int = 0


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
class TrainingEnded(Event):
    """The loop is over: `finished` is False when the ranks agreed to stop early."""

    name: ClassVar[str] = "training-ended"
    step: int
    finished: bool
    exchange_s: float
    duration_s: float
