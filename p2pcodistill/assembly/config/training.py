"""The table `[training]` of a site's file."""

from __future__ import annotations

import hashlib
from typing import Annotated, Literal, Self

from pydantic import Field, model_validator

from p2pcodistill.core.config.strict import (
    NonNegativeFloat,
    NonNegativeInt,
    PositiveFloat,
    PositiveInt,
    StrictModel,
)
from p2pcodistill.errors import ConfigError

MAX_PASSES = 10_000
_DECAY_SHARE = 0.2


class TrainingConfig(StrictModel):
    """The reference training loop."""

    num_steps: NonNegativeInt = 2000
    """Length of the run in optimizer steps. With 0 and `[sums]`, a pretrained classifier only gets its head from sums.
    `global_model.num_tokens` replaces this key."""
    num_passes: Annotated[float, Field(ge=0, le=MAX_PASSES)] = 0.0
    """With `[sums]`: make as many steps as the members need to read all their training examples this often, but at
    least `num_steps`; 0: exactly `num_steps`, as always with `[privacy]`. If `num_steps` is not given, the default with
    `[sums]` is 5 for pretrained classifiers and entities, 3 for chats, 1 for a pretrained language model, and 10 for
    new networks on pictures or tables."""
    batch_size: PositiveInt = 32
    """Examples (documents, for the language model) per batch and rank."""
    gradient_accumulation_steps: PositiveInt = 1
    """Batches of `batch_size` that each rank reads one after another for a step. Their gradients are averaged, like those of
    the ranks. With `[privacy]`, they are drawn as one batch, which gets noise once."""
    optimizer: Literal["adam", "muon", "sgd", "adagrad"] = "adam"
    """The optimizer. With weight decay, `adam` is AdamW. `muon` is Muon for the hidden matrices and AdamW for embeddings,
    the head and all else; its updates are scaled so that AdamW's learning rates fit."""
    momentum: Annotated[float, Field(ge=0, lt=1)] = 0.0
    """Momentum of `sgd`."""
    nesterov: bool = False
    """Whether `sgd` uses Nesterov momentum."""
    learning_rate: PositiveFloat = 2e-3
    """Peak learning rate."""
    reference_batch_size: PositiveInt | None = None
    """Linear scaling rule (Goyal et al. 2017): `learning_rate` is meant for this many examples per step, and is scaled to
    the batch of all ranks together; none: no scaling."""
    learning_rate_schedule: Literal["cosine", "linear", "wsd", "constant"] = "cosine"
    """`cosine` and `linear` decay to zero over the run. `wsd` (warm-up, stable, decay) holds the learning rate after
    `warmup_steps`, and decays at the end. With a constant rate, codistillation seems to gain more than it does."""
    decay_share: Annotated[float, Field(gt=0, le=1)] = _DECAY_SHARE
    """With `wsd`: the last part of the run, in which the learning rate falls linearly to zero."""
    learning_rate_drops: tuple[tuple[PositiveInt, PositiveFloat], ...] = ()
    """`[[step, factor], ...]`: from each of these steps on, also multiply the learning rate by the factor. Factors
    accumulate, on top of the schedule."""
    warmup_steps: NonNegativeInt = 0
    """Steps of linear warm-up at the start: from 0 or, with `reference_batch_size`, from `learning_rate`."""
    weight_decay: NonNegativeFloat = 0.0
    """Weight decay: part of the gradient, or decoupled from it with `adam` (AdamW) and `muon`."""
    weight_decay_changes: tuple[tuple[PositiveInt, NonNegativeFloat], ...] = ()
    """`[[step, value], ...]`: weight decay from each of these steps on (Sodhani et al. 2020: 1e-4, then 1e-5, then 0)."""
    decay_norms_and_biases: bool = True
    """Whether weight decay also applies to one-dimensional tensors: biases and norm scales (Goyal et al. 2017: false)."""
    label_smoothing: Annotated[float, Field(ge=0, lt=1)] = 0.0
    """Fraction of the target probability that is taken from the label and spread over the classes; 0: no smoothing."""
    label_smoothing_prior: Literal["uniform", "unigram"] = "uniform"
    """How that fraction is spread: evenly (`uniform`), or by how often each class has been the label so far
    (`unigram`)."""
    average_decay: Annotated[float, Field(ge=0, lt=1)] = 0.0
    """Evaluate and save a moving average of the weights with this decay per step (0.99 averages about 100 steps); 0: the
    current weights."""
    max_gradient_norm: NonNegativeFloat = 1.0
    """Clip the gradient's global norm to this; 0: no clipping."""
    seed: NonNegativeInt = 0
    """Seeds initialisation and order of examples, together with the site's name: sites with the same seed still differ."""
    initialisation_seed: NonNegativeInt | None = None
    """Seeds the initialisation alone: sites that share it start from the same model; none: use `seed`."""
    order_seed: NonNegativeInt | None = None
    """Seeds the order of examples alone, together with the site's name, so that retrained models differ only in their
    initialisation; none: use `seed`."""
    precision: Literal["auto", "float32", "bfloat16"] = "auto"
    """Precision of forward passes (autocast). `auto`: bfloat16 if the processor supports it natively, else float32.
    `bfloat16` is refused on x86 processors without AVX-512."""
    evaluation_interval_steps: PositiveInt = 50
    """Steps between evaluations on held-out data."""
    checkpoint_interval_steps: PositiveInt = 250
    """Steps between training checkpoints, from which restarted workers resume. The last two are kept. For a large model,
    some are left out to save time."""
    kept_checkpoint_interval_steps: PositiveInt | None = None
    """Also keep training checkpoints at multiples of this many steps (at most ten, evenly spread over the run), in case
    training goes wrong unnoticed. To go back to one, stop the node and delete the later ones from `training/` in the run
    folder."""
    report_interval_steps: PositiveInt = 10
    """Steps between `step-measured` events."""

    @model_validator(mode="after")
    def _check(self) -> Self:
        if self.optimizer != "sgd" and (self.momentum or self.nesterov):
            raise ConfigError(
                f'momentum and nesterov need optimizer = "sgd", not {self.optimizer!r}: remove them, or change it'
            )
        if self.learning_rate_schedule != "wsd" and self.decay_share != _DECAY_SHARE:
            raise ConfigError(
                'decay_share needs learning_rate_schedule = "wsd": set that, or remove decay_share'
            )
        if self.nesterov and not self.momentum:
            raise ConfigError("nesterov needs momentum: set momentum, or remove nesterov")
        if (self.kept_checkpoint_interval_steps or 0) % self.checkpoint_interval_steps:
            raise ConfigError(
                f"kept_checkpoint_interval_steps must be a multiple of checkpoint_interval_steps "
                f"({self.checkpoint_interval_steps}), not {self.kept_checkpoint_interval_steps}"
            )
        for key in ("learning_rate_drops", "weight_decay_changes"):
            steps = [step for step, _ in getattr(self, key)]
            if steps != sorted(set(steps)):
                raise ConfigError(f"{key} must list each step once, in ascending order, not {steps}")
        return self

    @property
    def step_batch_size(self) -> int:
        """The examples that one rank reads for a step, in all accumulated batches."""
        return self.batch_size * self.gradient_accumulation_steps

    def of_site(self, name: str, *, starts_alike: bool = False) -> TrainingConfig:
        """This configuration for one site. Seeds that sites do not share are derived from the run's and the site's name.

        New models need to start from different weights to learn from each other (Anil et al. 2018, section 2). With
        `starts_alike`, what is new in pretrained ones is the same at all sites.
        """
        update = {"seed": _site_seed(self.seed, name)}
        if self.order_seed is not None:  # tasks only read `seed`, which decides their order of examples
            update = {"seed": _site_seed(self.order_seed, name), "initialisation_seed": update["seed"]}
        if starts_alike:
            update["initialisation_seed"] = self.seed
        if self.initialisation_seed is not None:
            update["initialisation_seed"] = self.initialisation_seed
        return self.model_copy(update={**update, "order_seed": None})


def _site_seed(seed: int, name: str) -> int:
    text = f"p2pcodistill-seed/{seed}/{name}"
    # Hashed (to 31 bits), because ranks add their number to it: sites with neighbouring seeds would overlap.
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:4], "big") >> 1
