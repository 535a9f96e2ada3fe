"""The tables `[codistillation]` and `[frames]` of a site's configuration file: how it learns from its teachers, and how
its own checkpoints are compressed."""

from __future__ import annotations

from typing import Annotated, Any, Literal, Self

from pydantic import Field, SerializerFunctionWrapHandler, model_serializer, model_validator

from p2pcodistill.core.config.losses import LOSSES, DistillationLoss
from p2pcodistill.core.config.strict import (
    NonNegativeFloat,
    NonNegativeInt,
    PositiveFloat,
    PositiveInt,
    StrictModel,
)
from p2pcodistill.errors import ConfigError
from p2pcodistill.migrations import site_file

USUAL_MIN_EXCHANGES = 30
"""What a site agrees to with `codistillation.wait_s` or `--wait`, unless it sets a key of `CHOSEN_PACE`."""
FEWEST_EXCHANGES = 15
"""A site that waits stands still for a weak link rather than make fewer, unless it sets `min_exchanges`."""
CHOSEN_PACE = frozenset({"exchange_interval_steps", "min_exchanges"})
USUAL_BURN_IN_STEPS = 200
"""As in the paper, a burn-in avoids distilling from untrained teachers, and keeps the models diverse."""
MIN_INTERVAL_STEPS = 4
"""The difference of two checkpoints that are one update apart is the gradient of one batch, which shows its rows."""


def burn_in_within(default_steps: int, length: float | None) -> int:
    """A default burn-in, cut to a tenth of a run of `length` steps, if that is known."""
    return int(min(default_steps, max(1, length / 10))) if length else default_steps


class CodistillationConfig(StrictModel):
    """The table `[codistillation]`: when and how a model distils from its teachers (Anil et al. 2018, Algorithm 1)."""

    start: Literal["fresh", "teacher"] = "fresh"
    """How a site with nothing to resume starts. `fresh`: with a new model; `teacher`: wait for a teacher's checkpoint, then
    start from its weights and step."""
    shares_initial_weights: bool | None = None
    """Whether neighbours may fetch this site's initial weights, which saves traffic if they have the same. none: only if
    the site publishes after its first few updates anyway, as with `--average --wait` if the file does not set
    `exchange_interval_steps`."""
    burn_in_steps: NonNegativeInt = USUAL_BURN_IN_STEPS
    """Steps before distillation starts, so that no untrained teacher is used. If this key is not set, the site chooses the
    start by the run's length and the validation loss. It is 0 with `averaging_share = "auto"`."""
    ramp_steps: NonNegativeInt = 0
    """Steps after burn-in over which the distillation weight grows from 0; 0: full weight at once, as in the paper."""
    exchange_interval_steps: PositiveInt = 50
    """Steps between published checkpoints. Below 4, it overrides the minimum of four updates between two checkpoints, which
    then reveal more."""
    wait_s: NonNegativeFloat = 0.0
    """Timeout for waiting for the neighbours. The site waits whenever it is ahead of one, until that neighbour has made
    no progress for this long. Neighbours learn the site's number of steps. 0: never wait while training."""
    min_exchanges: NonNegativeInt = 0
    """Allow the exchange interval to be shortened, down to four steps, so that a run has at least this many exchanges; 0:
    never. It applies with `wait_s`, and in a global model whose members' numbers of steps differ. With `wait_s` or `--wait`,
    the default is 30, unless the file sets `exchange_interval_steps`."""
    weight: NonNegativeFloat | Literal["auto", "fitted"] = "auto"
    """Factor by which the distillation loss is multiplied; the paper uses 1. `fitted`: each teacher's weight is fitted
    on this site's validation data. `auto`: the same, but with `averaging_share = "auto"`, a neighbour that is averaged
    with is not used as a teacher. With 0 and an `averaging_share`, sites only average."""
    written_text_weight: NonNegativeFloat = 0.0
    """For language models: also distil, with this weight, on text that the teachers generate at this site."""
    averaging_share: Annotated[float, Field(ge=0, le=1)] | Literal["auto"] = 0.0
    """The mixing coefficient for averaging weights with the neighbours. `auto`: average with them in the first 70 % of
    the run, and later only if that lowers the validation loss. A number: move the weights by this fraction towards the
    neighbours' average, if they started from the same weights and the gate accepts the result. 0: never."""
    local: Annotated[tuple[str, ...], Field(strict=False)] = ()
    """Names or patterns of tensors that stay at this site, such as `["head.*"]`, besides the `local` of `join`. They may
    differ in shape between sites."""
    final_average_wait_s: NonNegativeFloat = 60.0
    """With `averaging_share`: after the last step, wait at most this long for the neighbours' final weights, unless
    `wait_s` is set, and keep the average of all if it has a lower validation loss; 0: keep the site's own weights."""
    loss: DistillationLoss = "soft-cross-entropy"
    """The distillation loss: soft cross-entropy with the teachers' mean prediction, KL(teacher || student), or squared error
    on logits."""
    aggregation: Literal["mean-probabilities", "mean-logits", "mean-losses"] = "mean-probabilities"
    """How several teachers are combined: by the mean of their probabilities (Anil et al.), of their logits, or of the
    separate losses against each of them (Sodhani et al.)."""
    temperature: PositiveFloat = 1.0
    """Divides the student's and the teachers' logits in the distillation loss, which is then multiplied by the square of the
    temperature; the paper uses 1."""
    agreement_interval_steps: PositiveInt = 5
    """Steps between the ranks' votes on switching to new teacher checkpoints and on stopping."""
    teacher_precision: Literal["float32", "float16", "bfloat16", "int8"] = "float32"
    """How the teachers' parameters are kept in memory, however they were sent. `float32`: as exactly as the student's
    own."""
    teacher_batch_share: Annotated[float, Field(gt=0, le=1)] = 1.0
    """Teachers only run on this fraction of each batch, its first examples."""
    published_average_decay: Annotated[float, Field(ge=0, lt=1)] = 0.0
    """Publish a moving average of the student with this decay per step (0.98 averages about 50 steps); 0: publish the
    student itself."""
    gate_margin: NonNegativeFloat = 1.0
    """Ignore a teacher while its loss on local batches exceeds the student's by more than this (nats); 0: do not compare."""
    max_staleness_steps: PositiveInt | None = None
    """Ignore a teacher whose version in use is more than this many steps behind the newest one announced; none: no limit."""
    max_age_s: PositiveFloat | None = None
    """Ignore a teacher whose version in use was announced here more than this many seconds ago; none: no limit."""
    age_half_life_s: PositiveFloat | None = None
    """A teacher's distillation weight, relative to the others', halves with every such period of age; none: ignore age."""
    measures_diversity: bool = False
    """Whether evaluations also measure how far predictions are from each teacher's (`teacher_distance`). This costs a
    forward pass per teacher."""

    @model_validator(mode="before")
    @classmethod
    def _suit_averaging(cls, table: Any) -> Any:
        """Models that have trained apart for long have no useful mean."""
        is_auto = isinstance(table, dict) and table.get("averaging_share") == "auto"
        return {"burn_in_steps": 0} | table if is_auto else table

    @model_validator(mode="after")
    def _check(self) -> Self:
        if self.wait_s and CHOSEN_PACE.isdisjoint(self.model_fields_set):
            self.__dict__["min_exchanges"] = USUAL_MIN_EXCHANGES
        if self.averaging_share and self.teacher_precision != "float32":
            raise ConfigError(
                "averaging_share needs teachers as exact as the student's own weights: leave out teacher_precision"
            )
        return self

    @property
    def _has_usual_burn_in(self) -> bool:
        return self.burn_in_steps == USUAL_BURN_IN_STEPS and "burn_in_steps" not in self.model_fields_set

    @model_serializer(mode="wrap")
    def _leave_defaults_open(self, serialize: SerializerFunctionWrapHandler) -> Any:
        """Written out, these would look chosen to the ranks, and only they know the length of a script's run."""
        table = serialize(self)
        if self._has_usual_burn_in:
            table.pop("burn_in_steps", None)
        for key in CHOSEN_PACE - self.model_fields_set if self.wait_s else ():
            table.pop(key, None)
        return table

    def burn_in_of(self, length: float | None, latest_step: int | None = None) -> int:
        """The burn-in of a run.

        Args:
            length: The steps of the run; None if they are unknown.
            latest_step: Where a default burn-in has to end, because the run may stop early.

        Returns:
            `burn_in_steps`. Unless the file sets that key, it is cut to a tenth of the run, and to `latest_step`.
        """
        if not self._has_usual_burn_in:
            return self.burn_in_steps
        return min(burn_in_within(self.burn_in_steps, length), latest_step or self.burn_in_steps)

    @property
    def teachers_wait_steps(self) -> int:
        """Unless this is 0, teachers with fitted weights wait until they can pay. A student that cannot tell whether it
        overfits takes them from this step on, or once its validation loss has risen."""
        return self.burn_in_steps if self._has_usual_burn_in and not self.averaging_share else 0

    @property
    def fewest_exchanges(self) -> int:
        """The exchanges for which a site with `wait_s` stands still."""
        return ("min_exchanges" in self.model_fields_set and self.min_exchanges) or FEWEST_EXCHANGES

    @property
    def min_interval_steps(self) -> int:
        """The updates that lie at least between two checkpoints that leave, and before the first of a launch. Only the last
        checkpoint of training may follow sooner."""
        return min(MIN_INTERVAL_STEPS, self.exchange_interval_steps)

    def is_opening(self, step: int) -> bool:
        """Whether a checkpoint of `step` has learnt next to nothing. Sites that wait stand still for it."""
        return 0 < step <= (self.min_interval_steps if self.wait_s else 1)

    @property
    def exchanges_early(self) -> bool:
        """Whether exchanges begin close together."""
        return (
            bool(self.wait_s and self.min_exchanges)
            and "exchange_interval_steps" not in self.model_fields_set
        )

    @property
    def shares_start(self) -> bool:
        """Whether the file has agreed that neighbours see the initial weights, which may be private. Who starts from
        a teacher never sends them."""
        sends_first, agreed = self.exchanges_early and not self.burn_in_steps, self.shares_initial_weights
        return self.start == "fresh" and (sends_first if agreed is None else agreed)

    @property
    def fixed_weight(self) -> float:
        """The weight of the distillation loss while none has been fitted."""
        return 1.0 if isinstance(self.weight, str) else self.weight

    @property
    def fits_weights(self) -> bool:
        """Whether the teachers' weights are fitted."""
        return isinstance(self.weight, str)

    @property
    def averaged_do_not_teach(self) -> bool:
        """Whether a neighbour is either averaged or teaches."""
        return self.weight == self.averaging_share == "auto"

    @property
    def keeps_neighbours_on_host(self) -> bool:
        """Whether the file asks for nothing that runs the models of neighbours that are averaged."""
        is_untaught = self.averaged_do_not_teach or bool(self.averaging_share and self.weight == 0)
        return is_untaught and not (self.written_text_weight or self.measures_diversity)

    def require_no_weights(self) -> None:
        """Raise ConfigError for settings that do not suit an exchange of predictions on shared examples."""
        needing_weights = {
            "written_text_weight": self.written_text_weight > 0,
            "averaging_share": bool(self.averaging_share),
            "local": bool(self.local),
            "published_average_decay": self.published_average_decay > 0,
            'start = "teacher"': self.start == "teacher",
            "teacher_batch_share": self.teacher_batch_share < 1,
        }
        for key, is_set in needing_weights.items():
            if is_set:
                raise ConfigError(
                    f"codistillation.{key} needs the neighbours' weights, but with shared examples, only predictions "
                    "travel: remove one of the two"
                )
        if not LOSSES[self.loss].needs_classes:
            raise ConfigError(
                f'codistillation.loss = "{self.loss}" compares numbers, but shared examples are for classifiers: remove '
                "one of the two"
            )


class FramesConfig(StrictModel):
    """How this site's checkpoints travel: first a keyframe, then delta frames relative to what its students already hold."""

    delta: Literal["adaptive", "ternary", "3-bit", "4-bit", "8-bit", "lossless", "off"] = "adaptive"
    """How delta frames are coded. `adaptive`: as coarsely as `target_error` allows; `lossless`: to the last bit of the
    keyframe's precision; `off`: keyframes only."""
    keyframe: Literal["fp16", "bf16", "fp32", "int8"] = "fp16"
    """Precision of the first keyframe of a chain."""
    target_error: Annotated[float, Field(gt=0, lt=1)] = 0.11
    """Constant quality: the rms error of the weights that students decode, relative to the rms of the weights."""
    device: Literal["cpu", "model"] = "cpu"
    """Where the sender keeps its snapshot and reference. `model`: on the GPU, which saves transfers, and takes 1.5 times
    the memory of the weights there."""
    delta_budget_bytes: PositiveInt | None = None
    """Constant rate instead of constant quality: make each delta frame as exact as this many bytes allow."""

    @model_validator(mode="before")
    @classmethod
    def _upgrade(cls, table: object) -> object:
        """Here, since a site's file, a run's file, a scenario and the records of a run folder all have this table."""
        return site_file.upgraded_frames(table)
