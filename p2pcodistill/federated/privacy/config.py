"""The table `[privacy]` of a site's file, and the plan on which the guarantee rests."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal, Self

from pydantic import Field, model_validator

from p2pcodistill.core.config.strict import PositiveFloat, PositiveInt, StrictModel
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.config import GlobalModelConfig

MAX_STEPS = 100_000
"""The accountant's memory grows with the steps."""
ROW = "row"

NO_LOCAL_TENSORS = (
    "[privacy] does not cover local tensors, which could bring what they have learnt elsewhere into every gradient: remove "
    "local= and codistillation.local"
)


class PrivacyConfig(StrictModel):
    """This site trains with differential privacy (DP-SGD). It needs `[global_model]`; other sites may do without it."""

    epsilon: Annotated[float, Field(ge=0.1, le=50)]
    """The privacy budget of the whole run at this site. Lower is more private and less accurate; 3 and 8 are common."""
    delta: Annotated[float, Field(ge=1e-10, le=0.01)] = 1e-5
    """The second parameter of the guarantee. It has to be below 1 / `num_units`."""
    num_units: Annotated[int, Field(ge=1, le=10**9)]
    """Roughly how many rows or patients the site has. Other members see it, so give a round figure that may be public."""
    unit: Literal["row"] | None = None
    """Set this if each row is to be protected by itself; none: `unit_column` says what is protected."""
    unit_column: Annotated[str, Field(min_length=1)] | None = None
    """The column that says whose row it is, such as a patient's id: all rows that agree in it are protected together."""
    clip_norm: PositiveFloat = 6.0
    """Each row's gradient is clipped to this norm, and the noise is in proportion to it. The default is 2 for the tasks
    `table` and `token-classification`, and 1 for `chat`."""
    max_rows_at_once: PositiveInt = 64
    """A batch is computed in parts of at most this many rows, each with a gradient of its own. Lower it to save memory.
    With 1, each row is computed alone, and more models work. The default is 16 for the task `images`, and 1 for `chat`."""

    @model_validator(mode="after")
    def _check(self) -> Self:
        if (self.unit is None) == (self.unit_column is None):
            raise ConfigError(
                'say what is protected: either unit_column, such as "patient_id", or unit = "row" if nobody has two rows'
            )
        if self.delta * self.num_units >= 1:
            raise ConfigError(
                f"with delta = {self.delta:g}, the guarantee would allow for publishing one of {self.num_units} records "
                f"outright: set delta to {0.1 / self.num_units:.0e} or less"
            )
        return self


class PrivacyPlan(StrictModel):
    """All that the guarantee of a run depends on. The ledger holds it, and it cannot change once a step is charged."""

    epsilon: PositiveFloat
    delta: PositiveFloat
    num_units: PositiveInt
    unit_column: str | None
    clip_norm: PositiveFloat
    batch_size: PositiveInt
    num_steps: PositiveInt

    @property
    def sampling_rate(self) -> float:
        """The probability with which a step takes each unit."""
        return self.batch_size / self.num_units

    @property
    def unit(self) -> str:
        """What is protected, in a word."""
        return self.unit_column or ROW


class PrivacySpec(StrictModel):
    """What a node tells its rank about privacy."""

    is_typed = False

    plan: PrivacyPlan
    ledger: Path
    max_rows_at_once: PositiveInt
    share: tuple[int, PositiveInt] | None = None
    """In a study: how many steps earlier runs have charged, and how many this run may. None: the ledger is one run's."""


def without_private_paths(config: GlobalModelConfig, num_units: int) -> GlobalModelConfig:
    """`config` for a site that tells neither its size nor its class frequencies, and distils nothing on its rows."""
    return config.model_copy(
        update={
            "weight": config.weight or float(num_units),
            "corrects_label_shift": False,
            "uses_importance": False,
            "distillation_weight": 0.0,
        }
    )
