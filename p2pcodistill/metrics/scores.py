"""Metrics with their 95 % confidence intervals, and the caveat that a figure from few rows carries wherever it is shown."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from statistics import NormalDist
from typing import Any

from p2pcodistill.core.words import counted

Z_95 = NormalDist().inv_cdf(0.975)
FEW_ROWS = 50
"""Below this many rows, the interval of an accuracy of 0.8 is wider than 0.2."""


def few_rows_caveat(num_rows: int) -> str | None:
    """What to show beside a figure that rests on `num_rows` examples; None if they are enough."""
    if num_rows >= FEW_ROWS:
        return None
    return f"only {counted(num_rows, 'example')}"


@dataclass(frozen=True, slots=True)
class Estimate:
    """A metric, and the ends of its 95 % confidence interval, if it has one."""

    value: float
    low: float | None
    high: float | None
    num_rows: int
    """The rows that it rests on. For a sensitivity, these are the positive ones; for an AUC, those of the rarer class."""

    @property
    def caveat(self) -> str | None:
        """See `few_rows_caveat`."""
        return few_rows_caveat(self.num_rows)

    def __str__(self) -> str:
        """As in `0.833 (0.552 to 0.953; only 12 examples)`."""
        notes = [] if self.low is None or self.high is None else [f"{show(self.low)} to {show(self.high)}"]
        notes += [self.caveat] if self.caveat else []
        return show(self.value) + (f" ({'; '.join(notes)})" if notes else "")

    def as_json(self) -> dict[str, Any]:
        """Plain data. What is not finite becomes None, as JSON has no such numbers."""
        numbers = {"value": self.value, "low": self.low, "high": self.high}
        finite = {key: x if x is not None and math.isfinite(x) else None for key, x in numbers.items()}
        return finite | {"num_rows": self.num_rows, "has_few_rows": self.caveat is not None}


def show(number: float) -> str:
    """A metric as text: three decimals, or as many digits as a large or tiny number needs."""
    if abs(number) >= 1000:
        return f"{number:,.0f}"
    return f"{number:.2e}" if 0 < abs(number) < 0.0005 else f"{number:.3f}"


def proportion(num_hits: float, num_rows: int) -> Estimate:
    """A share such as an accuracy, with Wilson's score interval, which also holds for few rows and near 0 or 1."""
    share, spread = num_hits / num_rows, Z_95**2 / num_rows
    centre = (share + spread / 2) / (1 + spread)
    half = math.sqrt(spread * share * (1 - share) + spread**2 / 4) / (1 + spread)
    low, high = (0.0 if num_hits == 0 else centre - half), (1.0 if num_hits == num_rows else centre + half)
    return Estimate(share, low, high, num_rows)


def on_log_odds(share: float, error: float, num_rows: int) -> Estimate:
    """A share of pairs of rows, such as an AUC, with the interval of its standard `error` on the scale of log odds."""
    if error < 1e-12 or not 0 < share < 1:  # rows that are all in order show no spread, however few they are
        return replace(proportion(share * num_rows, num_rows), value=share)
    factor = math.exp(min(50.0, Z_95 * error / (share * (1 - share))))
    low, high = (share * change / (share * change + 1 - share) for change in (1 / factor, factor))
    return Estimate(share, low, high, num_rows)


@dataclass(frozen=True, slots=True)
class CalibrationBin:
    """The rows whose predicted probability is in one range: what was predicted on average, and how often it came true."""

    predicted: float
    observed: Estimate


@dataclass(frozen=True, slots=True)
class Scores:
    """All that `p2pcodistill evaluate` says of a model on some data."""

    num_rows: int
    metrics: Mapping[str, Estimate]
    """By name, the most important one first. A metric that the data cannot give is left out."""
    by_class: Mapping[str, Mapping[str, Estimate]] = field(default_factory=dict)
    """Metrics of each class, label or kind of entity."""
    confusion: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    """Rows by their true class, and then by the predicted one."""
    calibration: tuple[CalibrationBin, ...] = ()
    notes: tuple[str, ...] = ()
    """What a reader has to know besides, a sentence each."""

    def as_json(self) -> dict[str, Any]:
        """Plain data, in which each metric is a key."""
        return {
            "num_rows": self.num_rows,
            "has_few_rows": self.num_rows < FEW_ROWS,
            **{name: estimate.as_json()["value"] for name, estimate in self.metrics.items()},
            "metrics": {name: estimate.as_json() for name, estimate in self.metrics.items()},
            "by_class": {
                label: {name: estimate.as_json() for name, estimate in metrics.items()}
                for label, metrics in self.by_class.items()
            },
            "confusion": {label: dict(row) for label, row in self.confusion.items()},
            "calibration": [
                {"predicted": part.predicted, "observed": part.observed.as_json()}
                for part in self.calibration
            ],
            "notes": list(self.notes),
        }
