"""The table `[global_model]` of a site's configuration file."""

from __future__ import annotations

import math
from typing import Annotated, Literal, Self

from pydantic import Field, model_validator

from p2pcodistill.core.config.strict import NonNegativeFloat, SiteName, StrictModel
from p2pcodistill.errors import ConfigError

MAX_MEMBERS = 64
"""Every member fetches and holds the contributions of all others, so traffic and memory grow with their number."""
MAX_WEIGHT = 1e15
MAX_STAGE = 1000
MAX_BUDGET_TOKENS = 10**17
_OUTER_SETTINGS = {"none": (1.0, 0.0), "nesterov": (0.7, 0.5), "orthogonal": (1.5, 0.6)}
"""The default rate and momentum of each outer optimizer, for `_USUAL_MEMBERS` of equal size."""
_SPARSE_RATES = {"nesterov": 2.2, "orthogonal": 6.0}
_USUAL_MEMBERS = 4
_MAX_RATE_SCALES = {"none": 1.0, "nesterov": 1.4, "orthogonal": 2.0}
"""However many members there are, the directions in which they all agree overshoot at some rate."""
DIGEST_PATTERN = "^[0-9a-f]{32}$"

CheckpointDigest = Annotated[str, Field(pattern=DIGEST_PATTERN)]
RollbackNumber = Annotated[int, Field(ge=0, le=MAX_STAGE)]
RateFactor = Annotated[float, Field(gt=0, le=1)]


class RollbackConfig(StrictModel):
    """The keys of `[global_model]` that a rollback sets. With a lead, they are distributed in its list of members."""

    rollback: RollbackNumber = 0
    checkpoint: CheckpointDigest | None = None
    rate_factor: RateFactor = 1.0


class GlobalModelConfig(StrictModel):
    """All members end with the same model. The table switches this on, even if it is empty; every member needs it."""

    weight: Annotated[float, Field(gt=0, le=MAX_WEIGHT)] | None = None
    """The size of this site, which determines its aggregation weight; the other members see it. none: its number of
    training examples, rounded to two digits, which built-in tasks and the `Trainer` count and a script passes to
    `join`."""
    stage: Annotated[int, Field(ge=1, le=MAX_STAGE)] = 1
    """Raise this at all sites to continue from the last model, with new data, more steps or new members. `p2pcodistill
    continue` does that."""
    rollback: RollbackNumber = 0
    """How often the run has been rolled back. `p2pcodistill continue --from` sets this key and the next two."""
    checkpoint: CheckpointDigest | None = None
    """The digest of the checkpoint to which it was last rolled back; none: the initial weights."""
    rate_factor: RateFactor = 1.0
    """This multiplies the learning rates of the site's optimizers."""
    max_checkpoints_gb: NonNegativeFloat | None = None
    """The cap on the disk space for checkpoints of the global model. none: a fifth of what would be free
    without them. 0: write only that of a model which most members have confirmed."""
    serves_checkpoints: bool = False
    """Whether this site sends the checkpoint of a rollback, which reveals the initial weights, to members that lack it.
    Otherwise, it only sends one that a command at this site has chosen. With `density`, it also sends the sum of all steps
    to members that need it."""
    initial_weights_from: SiteName | None = None
    """The member whose initial weights all others fetch; the same at all sites. none: each site builds the same ones."""
    shares_initial_weights: bool = False
    """Whether this site lets the others fetch its initial weights."""
    outer_optimizer: Literal["none", "nesterov", "orthogonal"] = "none"
    """The optimizer that each site applies to its pseudo-gradient; the same at all sites. `orthogonal` is for training from
    scratch, `nesterov` is DiLoCo, and `none` is for fine-tuning."""
    outer_rate: Annotated[float, Field(gt=0, le=20)] | None = None
    """The learning rate of the outer optimizer. none: it follows the number of members that train. For four, it is 1.5
    with `orthogonal` and 0.7 with `nesterov`, or 6 and 2.2 with `density`."""
    outer_momentum: Annotated[float, Field(ge=0, le=0.99)] | None = None
    """The Nesterov momentum of the outer optimizer; none: 0.6 for `orthogonal`, and 0.5 for `nesterov`."""
    density: Annotated[float, Field(ge=0.005, le=0.1)] | None = None
    """The fraction of each matrix that an outer step changes, such as 0.03; the same at all sites. It needs an outer
    optimizer. none: steps are dense."""
    num_tokens: Annotated[int, Field(gt=0, le=MAX_BUDGET_TOKENS)] | None = None
    """The tokens that all members together train on; the same at all sites. It needs an outer optimizer. none: each site
    makes its own number of steps, and the members wait for each other."""
    guards_spikes: bool | None = None
    """Whether this site drops or clips a pseudo-gradient that differs strongly from its recent ones. none: it does with an
    outer optimizer."""
    wait_s: NonNegativeFloat = 600.0
    """The longest that this site waits for other members: at the start, when it is ahead of them, and at the end. After
    that, it continues without them. 0: never wait."""
    max_lead_intervals: NonNegativeFloat = 0.2
    """How long this site keeps training, in exchange intervals, while another member's contribution is overdue; then it
    pauses. With 0, all train in lockstep. It is not used with `num_tokens`."""
    max_share: Annotated[float, Field(gt=0, le=0.5)] | None = None
    """The cap on any member's aggregation weight, whatever size it claims. It has to be the same at all sites, and most
    members have to train. none: no cap."""
    corrects_label_shift: bool | None = None
    """Whether a classifier trains for the class frequencies of all members instead of this site's. To this end, the
    site reports to the others roughly how frequent each class is in its data. none: it does, except while all members
    train together from a head that was fitted to their data by masked sums. The tasks `table` and
    `token-classification` have `false` as their default."""
    uses_importance: bool = True
    """Whether a site's aggregation weight for each parameter also depends on how large its gradients for that parameter
    are. Otherwise, it depends only on `weight`, as in FedAvg."""
    tells_batch_size: bool = False
    """Whether this site reports its batch size, rounded to a power of two."""
    distillation_weight: NonNegativeFloat = 1.0
    """The factor on the distillation loss with which a site keeps the model from forgetting members that are absent; 0: no
    distillation, as with any outer optimizer."""
    own_model_share: Annotated[float, Field(ge=0, le=10)] = 0.3
    """When the global model is done, the site distils a personalised model from it, for this fraction of the run's steps. 0:
    no personalised model, which is the default with an outer optimizer, and with more than 500 million trained weights."""

    @model_validator(mode="after")
    def _check(self) -> Self:
        if self.checkpoint and not self.rollback:
            raise ConfigError(
                "checkpoint needs the number of its rollback: let `p2pcodistill continue --from` set both"
            )
        for key in ("outer_momentum", "max_share"):
            if self.density is not None and getattr(self, key) is not None:
                raise ConfigError(f"{key} only works with dense outer steps: remove it, or remove density")
        if self.has_outer_optimizer:
            if "own_model_share" not in self.model_fields_set:
                self.__dict__["own_model_share"] = 0.0
            return self
        for key in ("outer_rate", "outer_momentum", "density", "num_tokens"):
            if getattr(self, key) is not None:
                raise ConfigError(
                    f'{key} needs an outer optimizer: add outer_optimizer = "orthogonal", or remove it'
                )
        return self

    @property
    def has_outer_optimizer(self) -> bool:
        """Whether sites take a step on their progress."""
        return self.outer_optimizer != "none"

    @property
    def tells_importance(self) -> bool:
        """Whether shares go by importance."""
        return self.uses_importance and not self.has_outer_optimizer

    @property
    def may_correct_label_shift(self) -> bool:
        """Whether the site tells its class frequencies, so that it can correct for them."""
        return self.corrects_label_shift is not False

    @property
    def distils(self) -> bool:
        """Whether a site learns from the model as absent members have left it. In training from scratch, such a teacher
        would soon be far worse than its student."""
        return self.distillation_weight > 0 and not self.has_outer_optimizer

    @property
    def outer_settings(self) -> tuple[float, float]:
        """The rate and the momentum of the outer optimizer."""
        if self.density is not None:
            return self.outer_rate or _SPARSE_RATES[self.outer_optimizer], 0.0
        rate, momentum = _OUTER_SETTINGS[self.outer_optimizer]
        return self.outer_rate or rate, momentum if self.outer_momentum is None else self.outer_momentum

    def rate_scale(self, num_members: float) -> float:
        """What multiplies the default outer rate if so many members of equal size train. The noise in the mean of their
        steps falls with the root of their number."""
        if self.outer_rate is not None:
            return 1.0
        scale = min(_MAX_RATE_SCALES[self.outer_optimizer], math.sqrt(num_members / _USUAL_MEMBERS))
        return max(1.0, scale) if self.density is None else scale  # the dense rates also suit a lone site

    @property
    def outer_gain(self) -> float:
        """How many times as long as a site's progress its steps become at a steady pace; at least 1."""
        rate, momentum = self.outer_settings
        return max(1.0, rate / (1 - momentum))
