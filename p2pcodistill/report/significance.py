"""Decides whether one validation loss is lower than another, from pairs of runs with the same seed.

Seeds are the only replicates: sites exchange weights, so their noise may be correlated. Comparisons that are reported
together form a family, and are tested together, so that many arms or sites do not make a false verdict more likely.

A simulation has three kinds of families: arms against the baseline, arms against each other, and the sites of an arm.
They share `ALPHA` as long as the arms may equal the baseline. The first kind is the gatekeeper of the other two, which
get all of `ALPHA` once their arms are known to differ from the baseline.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Hashable, Mapping, Sequence
from statistics import fmean
from typing import Literal, NamedTuple

from p2pcodistill.report.sample import rows_needed

ALPHA = 0.04
"""The share of simulations of equal arms that get a verdict. It leaves a margin to the 5 % that the manual promises."""
BASELINE_ALPHA, PAIRS_ALPHA, SITES_ALPHA = 0.025, 0.01, 0.005
"""The parts of `ALPHA` for the three kinds of families. The last is divided among the arms."""
MIN_GAP_RATIO = 0.001
"""A smaller gap is a tie, however steady it is: it would change nobody's choice."""
LARGE_GAP_RATIO = 0.05
"""With one seed, a smaller gap is only probable. With several, a larger one that fails the test calls for more seeds."""
NUM_SEEDS = 3
"""With fewer, a ranking is provisional."""

type TieReason = Literal["too few validation examples", "too few seeds"]
TOO_FEW_EXAMPLES: TieReason = "too few validation examples"
TOO_FEW_SEEDS: TieReason = "too few seeds"


class Paired(NamedTuple):
    """One comparison: a loss and its reference under each seed, and the size of the validation set, if it is known."""

    losses: Sequence[tuple[float, float]]
    num_examples: int | None = None

    @property
    def relative(self) -> list[tuple[float, float]]:
        """The `losses` in units of the mean reference."""
        unit = fmean(abs(reference) for _, reference in self.losses) or 1.0
        return [(loss / unit, reference / unit) for loss, reference in self.losses]

    @property
    def gaps(self) -> list[float]:
        """Each loss minus its reference, as a fraction of the mean reference."""
        return [loss - reference for loss, reference in self.relative]

    @property
    def log_ratios(self) -> list[float]:
        """What is tested. A loss's noise grows with its size, so arms with high and low losses only have like variances
        on this scale. Losses that are not all positive have their `gaps` instead."""
        if min(map(min, self.losses)) <= 0:
            return self.gaps
        return [math.log(loss) - math.log(reference) for loss, reference in self.losses]

    @property
    def is_finite(self) -> bool:
        """Whether there are losses, and none has diverged."""
        return bool(self.losses) and all(math.isfinite(loss) for pair in self.losses for loss in pair)


class LossVerdict(NamedTuple):
    """The `outcome` is `better`, `worse`, `tie`, `diverged` or `unknown`; with one seed, also `probably better` or
    `probably worse`. A tie has a `tie_reason` if the losses differ, but the evidence is too weak."""

    outcome: str
    tie_reason: TieReason | None = None


def verdict(losses: Sequence[tuple[float, float]], num_examples: int | None = None) -> str:
    """The outcome of a single comparison."""
    return verdicts({None: Paired(losses, num_examples)})[None].outcome


def verdicts[Key: Hashable](
    family: Mapping[Key, Paired], *, num_arms: int = 2, num_sites: int = 1, alpha: float = ALPHA
) -> dict[Key, LossVerdict]:
    """The verdict on each comparison of a `family`, which compares `num_arms` arms at each of `num_sites` sites.

    A gap is significant if the two-sided t-test of its `log_ratios` passes at `alpha`, and it also passes with the
    family's pooled variance and Bonferroni's correction. Three seeds estimate a variance so poorly that the correction
    would leave the first test no power. But one noisy arm inflates the pooled variance, so a gap also counts if it
    passes the first test with a fourfold correction.
    """
    significant = _significant(family, num_arms, num_sites, alpha)
    return {key: _verdict(each, key in significant) for key, each in family.items()}


def site_verdicts(arms: Mapping[str, Mapping[str, Paired]]) -> dict[str, dict[str, LossVerdict]]:
    """The verdict against the baseline on each site of each of a simulation's `arms`."""
    means = {name: _mean_of(sites.values()) for name, sites in arms.items()}
    differing = _significant(means, sum(mean.is_finite for mean in means.values()) + 1, 1, BASELINE_ALPHA)
    return {
        name: verdicts(
            sites, num_sites=len(sites), alpha=ALPHA if name in differing else SITES_ALPHA / len(arms)
        )
        for name, sites in arms.items()
    }


def _mean_of(sites: Collection[Paired]) -> Paired:
    """The mean of the `relative` losses, over the sites that have finite ones under all seeds."""
    num_seeds = max((len(site.losses) for site in sites), default=0)
    complete = [site.relative for site in sites if site.is_finite and len(site.losses) == num_seeds]
    by_seed = zip(*complete, strict=True)
    return Paired([(fmean(loss for loss, _ in of), fmean(other for _, other in of)) for of in by_seed])


def _significant[Key: Hashable](
    family: Mapping[Key, Paired], num_arms: int, num_sites: int, alpha: float
) -> set[Key]:
    gaps = {key: each.log_ratios for key, each in family.items() if each.is_finite and len(each.losses) > 1}
    if not gaps:
        return set()
    from scipy.special import chdtri, stdtrit  # late: most reports do without

    def critical(freedom: float, num_tests: float) -> float:
        return -float(stdtrit(freedom, alpha / max(1.0, num_tests) / 2))

    means = {key: fmean(each) for key, each in gaps.items()}
    squares = {key: math.fsum((gap - means[key]) ** 2 for gap in each) for key, each in gaps.items()}
    freedoms = {key: len(each) - 1 for key, each in gaps.items()}
    pooled_variance = math.fsum(squares.values()) / sum(freedoms.values())
    if num_sites > 1:
        # Sites differ in their noise, and the mean variance would let the noisy ones pass. So the largest counts, less
        # what chance adds to the largest of so many equal ones.
        by_chance = {each: float(chdtri(each, 0.5 / len(gaps))) for each in {*freedoms.values()}}
        pooled_variance = max(pooled_variance, *(squares[key] / by_chance[freedoms[key]] for key in gaps))
    pooled_freedom = fmean(freedoms.values()) * (num_arms - 1)
    # Sites may share all of their noise, or none of it.
    pooled_critical = max(
        critical(pooled_freedom * count, len(gaps) * count / num_sites) for count in {1, num_sites}
    )
    own_critical = {each: (critical(each, 1), critical(each, 4 * len(gaps))) for each in {*freedoms.values()}}

    def passes(key: Key) -> bool:
        signal = abs(means[key]) * math.sqrt(len(gaps[key]))
        plain, corrected = (
            each * math.sqrt(squares[key] / freedoms[key]) for each in own_critical[freedoms[key]]
        )
        return signal > corrected or signal > max(plain, pooled_critical * math.sqrt(pooled_variance))

    return {*filter(passes, gaps)}


def _verdict(paired: Paired, is_significant: bool) -> LossVerdict:
    losses = paired.losses
    if not all(math.isfinite(loss) for loss, _ in losses):
        return LossVerdict("diverged")
    if not paired.is_finite:
        return LossVerdict("unknown")
    gap = fmean(paired.gaps)
    is_large = abs(gap) >= LARGE_GAP_RATIO
    if abs(gap) <= MIN_GAP_RATIO or not (is_large or is_significant or len(losses) == 1):
        return LossVerdict("tie")
    loss, reference = map(fmean, zip(*losses, strict=True))
    if paired.num_examples and paired.num_examples < rows_needed(loss, reference):
        return LossVerdict("tie", TOO_FEW_EXAMPLES)  # which more seeds would not change
    direction = "better" if gap < 0 else "worse"
    if len(losses) == 1:
        return LossVerdict(direction if is_large else f"probably {direction}")
    return LossVerdict(direction) if is_significant else LossVerdict("tie", TOO_FEW_SEEDS)


def may_be_harmed(paired: Paired, found: LossVerdict) -> bool:
    """Whether the loss is worse than its reference, or only ties for lack of seeds although it is higher under each."""
    if found.tie_reason == TOO_FEW_SEEDS:
        return all(loss > reference for loss, reference in paired.losses)
    return found.outcome in ("worse", "diverged")
