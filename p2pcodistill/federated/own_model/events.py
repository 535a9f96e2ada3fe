"""The events by which a site's training is compared with training alone."""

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


@dataclass(frozen=True, slots=True)
class StartFingerprinted(Event):
    """A script in a simulation makes its first update after `step` earlier ones. `weights` and `batch` are hashes of what
    it begins with on rank 0, as far as that is known."""

    name: ClassVar[str] = "start-fingerprinted"
    step: int
    weights: str | None
    batch: str | None
