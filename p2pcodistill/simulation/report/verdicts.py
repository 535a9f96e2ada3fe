"""Figures over seeds, and whether they bear out a claim.

As in the paper, a figure is the mean of repeated runs, with half their range (Anil et al. 2018, Table 1). Differences
between two arms are taken seed by seed, because much of a seed's effect is the same in both.
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Iterable, Mapping
from dataclasses import dataclass
from typing import Literal, TypeAlias

Verdict: TypeAlias = Literal["reproduced", "a tie", "not at this scale", "contradicted"]
VERDICTS: tuple[Verdict, ...] = ("reproduced", "a tie", "not at this scale", "contradicted")
"""From best to worst."""


@dataclass(frozen=True, slots=True)
class Spread:
    """A figure over `num` runs."""

    mean: float
    lowest: float
    highest: float
    num: int

    @property
    def half_range(self) -> float:
        """0 for a single run, which says nothing about the spread."""
        return (self.highest - self.lowest) / 2


def spread_of(figures: Iterable[float]) -> Spread:
    """Mean and range of `figures`. Raises ValueError if there are none, or if one is not finite, as of a run that
    diverged."""
    values = list(figures)
    if not values or not all(map(math.isfinite, values)):
        raise ValueError(f"cannot take the spread of {values}")
    return Spread(math.fsum(values) / len(values), min(values), max(values), len(values))


def paired_differences[Key: Hashable](
    figures: Mapping[Key, float], baseline: Mapping[Key, float]
) -> dict[Key, float]:
    """Each figure minus the baseline's under the same seed (or whatever the keys are).

    Raises ValueError if either side lacks a seed: means over different seeds are not comparable.
    """
    _require_same_keys(figures, baseline)
    return {key: figure - baseline[key] for key, figure in figures.items()}


def paired_ratios[Key: Hashable](
    figures: Mapping[Key, float], baseline: Mapping[Key, float]
) -> dict[Key, float]:
    """Each figure divided by the baseline's under the same seed; otherwise as `paired_differences`."""
    _require_same_keys(figures, baseline)
    return {key: figure / baseline[key] for key, figure in figures.items()}


def _require_same_keys[Key: Hashable](figures: Mapping[Key, float], baseline: Mapping[Key, float]) -> None:
    if lone := sorted(map(str, figures.keys() ^ baseline.keys())):
        raise ValueError(f"without a counterpart: {', '.join(lone)}")


def judge(
    figure: Spread,
    *,
    at_most: float | None = None,
    at_least: float | None = None,
    no_effect: float,
    beyond_spread: bool = False,
) -> Verdict:
    """The verdict on the claim that `figure` is `at_most` or `at_least` this; one of the two bounds is given.

    `no_effect` is the figure of an arm that does no better than what it is compared with: 1 for a ratio, 0 for a difference.
    If the bound allows for worse ("costs at most 0.02"), the bound counts instead. With `beyond_spread`, every seed must
    bear the claim out, not only the mean.

    - reproduced: the mean is on the claimed side of the bound. With `beyond_spread`, every seed is, and is better than a
      bound that equals `no_effect`;
    - a tie: as above, but a difference is no larger than half its range over the seeds;
    - contradicted: no seed shows any of the claimed effect, or, if the bound allows for worse, no seed keeps to the bound;
    - not at this scale: anything else. The effect is smaller than claimed, or too small for the spread.
    """
    if at_most is not None:
        sign, bound = -1.0, -at_most
    else:
        assert at_least is not None, "there is nothing to judge without a bound"
        sign, bound = 1.0, at_least
    worst, best = sorted((sign * figure.lowest, sign * figure.highest))
    nothing = sign * no_effect
    wants_effect = bound > nothing or (bound == nothing and beyond_spread)  # else having none is enough
    decisive = worst if beyond_spread else sign * figure.mean
    if decisive >= bound and (decisive > nothing or not wants_effect):
        return "a tie" if no_effect == 0 and abs(figure.mean) <= figure.half_range else "reproduced"
    is_without = best <= nothing if wants_effect else best < bound
    return "contradicted" if is_without else "not at this scale"
