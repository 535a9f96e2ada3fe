"""The events by which a site's training is compared with its own model, and with training alone."""

from __future__ import annotations

from dataclasses import field

from p2pcodistill.core.telemetry.event import Event

UNSEEDED = (
    "PyTorch has no seed, so the runs may not compare: call torch.manual_seed(p2pcodistill.site().seed) first"
)
OTHER_MODEL_LOGGED = (
    "the last val_loss is of other weights than the global model's: load no best checkpoint after finish()"
)
RESTORED_LATE = (
    "the script goes back to the weights of an earlier validation after the run has ended: do that before "
    "codistiller.finish(), or let Lightning's ModelCheckpoint monitor val_loss"
)
OTHER_MODEL_TESTED = (
    "the script tests other weights than the global model's, such as this site's best checkpoint: leave out ckpt_path, "
    "and pass the module"
)
RESTORED_LATE_CODE = "[p2pcodistill:restored-late]"
"""By this, the node finds in the script's output that the comparison is spoilt."""


class BaselineAdvanced(Event, name="baseline-advanced"):
    """After its run, the site has made `step` of the `num_steps` updates of a model that it trains alone."""

    step: int
    num_steps: int


class StartFingerprinted(Event, name="start-fingerprinted"):
    """A script in a simulation makes its first update after `step` earlier ones. `weights` and `batch` are hashes of what
    it begins with on rank 0, as far as that is known."""

    step: int
    weights: str | None
    batch: str | None
    joined_weights: str | None = None
    """Those at `join`. A member of a global model has no `weights`, because these may hold the others' training."""
    inputs: str | None = None
    """What the model was first called with, which is known even if the script passes no `batch` to `loss`."""
    held_out: str | None = None
    """What `validate` first calls it with."""
    is_seeded: bool = True

    def reads_like(self, other: StartFingerprinted) -> bool:
        """Whether both are known to begin with the same batch."""
        if self.batch and other.batch:
            return self.batch == other.batch
        return self.inputs is not None and self.inputs == other.inputs


class HeldOutCounted(Event, name="held-out-counted"):
    """A validation has had `count` of the `unit`, which is `row` or `token`. It `is_logged` by the script, or else is the
    `validate` of `join`. The count `is_partial` if it is that of one of several ranks."""

    count: int
    unit: str
    is_logged: bool
    is_partial: bool = False


class ProgressTested(Event, name="progress-tested"):
    """In a simulation, the script's `test` has returned these `metrics` after `step` updates. They decide nothing."""

    step: int
    metrics: dict[str, float]


class ComparisonSpoilt(Event, name="comparison-spoilt"):
    """The script has done something after which its last loss cannot be set against that of another run."""

    why: str


class OwnModelAdvanced(Event, name="own-model-advanced"):
    """After the global model is done, the site has made `step` of the `num_steps` updates of its own model."""

    step: int
    num_steps: int


class ModelsCompared(Event, name="models-compared"):
    """The `losses` of the site's models (`global`, `own`, `lone`) on `num_rows` of its rows, which were held out, or
    cross-validated in `num_folds`. A loss is null if it is not finite, or if there are no such rows.

    The `recommended` model is at `place`. `joint` is the better one of those that come from taking part, by which the gain
    is judged. `differences["own-lone"]` has the first loss minus the second, and then the ends of its 95 % interval, if
    there is one. In a migrated log, `differences["accuracy"]` is the same for the accuracies of the global and the lone
    model. `calibration` has each model's points: predicted, observed, and the ends of that interval.
    """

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
