"""A claim in a scenario file: a statement about an arm that a run can settle."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal, TypeAlias

from pydantic import FiniteFloat, model_validator

from p2pcodistill.core.config.strict import StrictModel
from p2pcodistill.errors import ConfigError

MeasureName: TypeAlias = Literal[
    "final-loss",
    "loss-difference",
    "loss-ratio",
    "steps-ratio",
    "seconds-ratio",
    "bytes-ratio",
    "gap-closed",
    "churn",
    "churn-ratio",
    "arm-churn",
    "training-loss",
    "calibrated-loss",
    "calibration-error",
    "diversity",
    "metric",
    "metric-difference",
]


@dataclass(frozen=True, slots=True)
class MeasureNeeds:
    """What a claim has to provide for a measure, and the measure's figure when there is no effect."""

    is_compared: bool
    no_effect: float | None
    """None: the claim has to say it, or the notion does not apply."""
    num_seeds: int = 1


MEASURES: Mapping[MeasureName, MeasureNeeds] = {
    "final-loss": MeasureNeeds(False, None),
    "loss-difference": MeasureNeeds(True, 0.0),
    "loss-ratio": MeasureNeeds(True, 1.0),
    "steps-ratio": MeasureNeeds(True, 1.0),
    "seconds-ratio": MeasureNeeds(True, 1.0),
    "bytes-ratio": MeasureNeeds(True, 1.0),
    "gap-closed": MeasureNeeds(True, 0.0),
    "churn": MeasureNeeds(False, None, num_seeds=2),
    "churn-ratio": MeasureNeeds(True, 1.0, num_seeds=2),
    "arm-churn": MeasureNeeds(True, None),
    "training-loss": MeasureNeeds(False, None),
    "calibrated-loss": MeasureNeeds(False, None),
    "calibration-error": MeasureNeeds(False, None),
    "diversity": MeasureNeeds(False, None),
    "metric": MeasureNeeds(False, None),
    "metric-difference": MeasureNeeds(True, 0.0),
}


class ClaimConfig(StrictModel):
    """One of the `[[claims]]` of a scenario. `simulation/report/claims.py` explains how each measure is taken."""

    text: str
    """What is claimed, in a sentence."""
    source: str = ""
    """Who claims it, and where, such as "Anil et al. 2018, Figure 2a"."""
    arm: str
    """The arm that the claim is about."""
    measure: MeasureName
    """What is measured.

    `final-loss`: the final held-out loss, mean over sites. `loss-difference`, `loss-ratio`: the same, compared with that of
    `against`. `steps-ratio`, `seconds-ratio`, `bytes-ratio`: what it takes to reach the best loss of `against`, as a share
    of what `against` took. Seconds are only comparable in virtual time, or if there are as many cores as sites.
    `gap-closed`: share of the gap from `against` to `towards`, of means over seeds. `churn`, `churn-ratio`: how much the
    predictions of retrains (seeds) differ. `arm-churn`: how much predictions differ from those of `against`, which lacks one
    change, under the same seed. `training-loss`: the loss on the labels of the last batches. `calibrated-loss`: the loss at
    the best temperature, on at most 4096 held-out examples. `calibration-error`: the expected calibration error.
    `diversity`: how much the predictions of an arm's sites differ. `metric`, `metric-difference`: the final value of the
    task's `metric`.
    """
    against: tuple[str, ...] = ()
    """Arms to compare with. If there are several, the one against which the claim fares worst counts; without a bound, the
    one with the lowest final loss."""
    towards: str | None = None
    """The arm on the other side of the gap, for `gap-closed`."""
    metric: str | None = None
    """Name of the task's metric, for `metric` and `metric-difference`."""
    at_most: FiniteFloat | None = None
    """The figure is claimed to be at most this. With neither bound, it is only measured."""
    at_least: FiniteFloat | None = None
    """The figure is claimed to be at least this."""
    no_effect: FiniteFloat | None = None
    """The figure of an arm that is no better than `against`; none: 1 for ratios, 0 for differences and gaps.

    If the bound allows for worse than this, the claim is contradicted when no seed keeps to the bound.
    """
    beyond_spread: bool = False
    """Whether every seed must bear the claim out, not only the mean."""

    @property
    def needs(self) -> MeasureNeeds:
        """What its measure requires."""
        return MEASURES[self.measure]

    @model_validator(mode="after")
    def _check(self) -> ClaimConfig:
        what = f"the claim {self.text!r}"
        if self.needs.is_compared != bool(self.against):
            raise ConfigError(
                f"{what}: {self.measure} {'needs' if self.needs.is_compared else 'takes no'} against: "
                f"{'name the arms to compare with' if self.needs.is_compared else 'remove it'}"
            )
        if (self.measure == "gap-closed") != (self.towards is not None):
            raise ConfigError(f"{what}: the measure gap-closed needs towards, and no other takes it")
        if self.measure.startswith("metric") != (self.metric is not None):
            raise ConfigError(
                f"{what}: the measures metric and metric-difference need metric, and no other takes it"
            )
        if self.at_most is not None and self.at_least is not None:
            raise ConfigError(f"{what}: a claim has at_most or at_least, not both: remove one of them")
        if self.is_judged and self.no_effect is None and self.needs.no_effect is None:
            raise ConfigError(
                f"{what}: {self.measure} needs no_effect, its figure when there is no effect: add it, or remove the bound"
            )
        return self

    @property
    def arms(self) -> tuple[str, ...]:
        """All arms that it names, its own first."""
        return (self.arm, *self.against, *((self.towards,) if self.towards is not None else ()))

    @property
    def is_judged(self) -> bool:
        """Whether it has a bound, which gives it a verdict."""
        return self.at_most is not None or self.at_least is not None


def check_claims(
    claims: tuple[ClaimConfig, ...], num_sites_of_arms: Mapping[str, int], num_seeds: int
) -> None:
    """Raise ConfigError for claims that cannot be settled with so many models in each arm and so many seeds."""
    for claim in claims:
        for name in claim.arms:
            if name not in num_sites_of_arms:
                raise ConfigError(
                    f"the claim {claim.text!r} names an unknown arm {name!r}: the arms are {', '.join(num_sites_of_arms)}"
                )
        if claim.arm in claim.arms[1:]:
            raise ConfigError(
                f"the claim {claim.text!r} compares {claim.arm!r} with itself: remove it from against"
            )
        if claim.towards in claim.against:
            raise ConfigError(
                f"the claim {claim.text!r} has {claim.towards!r} on both sides of the gap: remove one"
            )
        if claim.measure == "diversity" and num_sites_of_arms[claim.arm] < 2:
            raise ConfigError(
                f"the claim {claim.text!r} needs an arm with several models, and {claim.arm!r} has one: choose another"
            )
        if claim.beyond_spread and num_seeds < 2:
            raise ConfigError(
                f"the claim {claim.text!r} has beyond_spread, which needs several seeds: list more seeds"
            )
        if num_seeds < claim.needs.num_seeds:
            raise ConfigError(
                f"the claim {claim.text!r} needs retrains: list at least {claim.needs.num_seeds} seeds"
            )
