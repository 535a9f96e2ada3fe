"""The events of the model that the reference loop trains alone after a run, for comparison."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from p2pcodistill.core.telemetry.event import Event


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
