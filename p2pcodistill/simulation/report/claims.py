"""Claims, settled with the figures of a run's arms.

How each measure is taken under every seed (`claim_config` says what a claim has to name):

- `final-loss`, `metric`: from the last evaluation, mean over sites. `loss-difference`, `loss-ratio`, `metric-difference`:
  the arm's figure minus, or divided by, the baseline's under the same seed.
- `steps-ratio`, `seconds-ratio`, `bytes-ratio`: what the arm (the mean of its sites) takes to reach the baseline's best
  loss, divided by what the baseline took: two equal curves give 1. If the arm never reaches that loss, its figure is what it
  took in all, and no less than 1. Such seeds are listed in `never`, and never count as evidence that the arm gets there
  soon.
- `gap-closed`: (against - arm) / (against - towards), of final losses. Undefined where there is no gap.
- `churn`, `churn-ratio`: for every two seeds, how far apart the predictions of the same site are, mean over sites. The ratio
  is to the baseline's churn between the same two seeds.
- `arm-churn`: how far the predictions of a site are from the baseline's for that site under the same seed, mean over sites.
- `training-loss`: on the labels of training batches, mean over the last tenth of the steps and over sites.
- `calibrated-loss`: of each site's final model, with logits divided by the temperature that suits the held-out examples
  best; mean over sites. It is what remains of `final-loss` once models are neither over- nor underconfident.
- `calibration-error`: of each site's final model, mean over sites. `diversity`: of an arm's sites, mean over pairs.

If there are several baselines, the one against which the claim fares worst counts, without those that diverged. A claim
without a bound cannot fare worse: there, the baseline with the lowest final loss counts.

An arm and its baseline are compared over the sites that both have, if there are any. Sites differ, so the mean of eight
cannot be compared with the mean of two.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any, TypeAlias

import numpy as np

from p2pcodistill.metrics.calibration import calibration_error
from p2pcodistill.report.reaching import AXES, amount_for_good, amount_to_loss, best_loss
from p2pcodistill.simulation.report.arm_figures import ArmFigures, over_common_sites
from p2pcodistill.simulation.report.claim_config import ClaimConfig
from p2pcodistill.simulation.report.measures import (
    Labels,
    Probabilities,
    calibrated_log_loss,
    churn,
    diversity,
)
from p2pcodistill.simulation.report.verdicts import (
    VERDICTS,
    Spread,
    Verdict,
    judge,
    paired_differences,
    paired_ratios,
    spread_of,
)


@dataclass(frozen=True, slots=True)
class Settled:
    """A claim and its outcome. `figure` is None if it cannot be determined; `why` then has the reason."""

    claim: ClaimConfig
    baseline: str | None
    """The one of the claim's baselines that counts."""
    figures: Mapping[str, float]
    """By seed, or by a pair of seeds."""
    figure: Spread | None
    verdict: Verdict | None
    """None without a figure, or without a bound."""
    never: tuple[str, ...] = ()
    """The seeds under which the arm never reached the baseline's best loss."""
    diverged: tuple[str, ...] = ()
    """Those of the claim's baselines that diverged, and were left out."""
    why: str = ""

    def to_record(self) -> dict[str, Any]:
        """As JSON."""
        return {
            "text": self.claim.text,
            "source": self.claim.source,
            "arm": self.claim.arm,
            "measure": self.claim.measure,
            "metric": self.claim.metric,
            "baseline": self.baseline,
            "at_most": self.claim.at_most,
            "at_least": self.claim.at_least,
            "figures": dict(self.figures),
            "figure": None
            if self.figure is None
            else asdict(self.figure) | {"half_range": self.figure.half_range},
            "verdict": self.verdict,
            "never": list(self.never),
            "diverged": list(self.diverged),
            "why": self.why,
        }


class _NoFigure(Exception):
    """Says why a figure cannot be determined."""


@dataclass(frozen=True, slots=True)
class _Compared:
    """The arms of a claim, over the sites that they share.

    Claims are checked when they are read: a measure that needs `baseline` or `towards` has it.
    """

    claim: ClaimConfig
    arm: ArmFigures
    against: ArmFigures | None = None
    aim: ArmFigures | None = None

    @property
    def baseline(self) -> ArmFigures:
        """The one of the claim's baselines that is looked at."""
        assert self.against is not None
        return self.against

    @property
    def towards(self) -> ArmFigures:
        """The arm at the other end of a gap."""
        assert self.aim is not None
        return self.aim


_Measure: TypeAlias = Callable[[_Compared], Mapping[Any, float]]
"""Figures by seed, or by a pair of seeds."""


def settle(
    claims: Sequence[ClaimConfig], arms: Mapping[str, ArmFigures], *, num_seeds: int = 1
) -> list[Settled]:
    """The outcome of each claim. `arms` are by name; a claim waits until its arms have finished under `num_seeds`."""
    return [_settle(claim, arms, num_seeds) for claim in claims]


def _settle(claim: ClaimConfig, arms: Mapping[str, ArmFigures], num_seeds: int) -> Settled:
    try:
        _require_finished(claim, arms, num_seeds)
    except _NoFigure as reason:
        return Settled(claim, None, {}, None, None, why=str(reason))
    if not claim.against:
        return _settle_compared(_Compared(claim, arms[claim.arm]))
    baselines = [arms[name] for name in claim.against]
    compared = [arm for arm in baselines if all(map(math.isfinite, arm.final_losses.values()))]
    if not claim.is_judged or not compared:
        compared = [strongest(baselines)]
    diverged = [arm.name for arm in baselines if not all(map(math.isfinite, arm.final_losses.values()))]
    others = [] if claim.towards is None else [arms[claim.towards]]
    outcomes = [
        _settle_compared(_Compared(claim, *over_common_sites(arms[claim.arm], baseline, *others)))
        for baseline in compared
    ]
    settled = min(outcomes, key=_how_it_fares)
    return replace(settled, diverged=tuple(name for name in diverged if name != settled.baseline))


def _settle_compared(of: _Compared) -> Settled:
    claim, name = of.claim, None if of.against is None else of.against.name
    try:
        figures = {str(seed): figure for seed, figure in _FIGURES[claim.measure](of).items()}
        figure = _spread(figures)
        if claim.measure == "gap-closed":
            figure = replace(figure, mean=_mean_gap_closed(of))
    except (_NoFigure, ValueError) as reason:  # predictions of other examples, for one, cannot be compared
        return Settled(claim, name, {}, None, None, why=str(reason))
    amounts = _amounts(of) if claim.measure in _AXES else ()
    never = {str(seed): in_all < whole for seed, amount, in_all, whole in amounts if amount is None}
    verdict = _judge(claim, figure)
    if never:
        # The figure is only a lower bound. And an arm that took less than its baseline in all might still have got there.
        unsure = {"reproduced"} if claim.at_most is not None else {"contradicted"}
        if any(never.values()):
            unsure = {"reproduced", "contradicted"}
        verdict = "not at this scale" if verdict in unsure else verdict
    return Settled(claim, name, figures, figure, verdict, tuple(never))


def _how_it_fares(settled: Settled) -> tuple[int, float]:
    """A sort key, lowest for the worst outcome: by the verdict, then by the figure that decided it. No figure is worst of
    all."""
    if settled.figure is None or settled.verdict is None:
        return -len(VERDICTS), 0.0
    figure, is_beyond = settled.figure, settled.claim.beyond_spread
    if settled.claim.at_most is None:
        return -VERDICTS.index(settled.verdict), figure.lowest if is_beyond else figure.mean
    return -VERDICTS.index(settled.verdict), -(figure.highest if is_beyond else figure.mean)


def _require_finished(claim: ClaimConfig, arms: Mapping[str, ArmFigures], num_seeds: int) -> None:
    for name in claim.arms:
        if name not in arms or not arms[name].is_finished:
            raise _NoFigure(f"{name} has not finished")
        if len(arms[name].curves) < num_seeds:
            raise _NoFigure(f"{name} has finished under {len(arms[name].curves)} of {num_seeds} seeds")
        if arms[name].curves.keys() != arms[claim.arm].curves.keys():
            raise _NoFigure(f"{name} has finished under different seeds from {claim.arm}")


def strongest(arms: Sequence[ArmFigures]) -> ArmFigures:
    """The arm with the lowest final loss, mean over seeds. Arms that diverged under a seed come last."""

    def loss(arm: ArmFigures) -> float:
        losses = list(arm.final_losses.values())
        return math.fsum(losses) / len(losses) if all(map(math.isfinite, losses)) else math.inf

    return min(arms, key=loss)


def _judge(claim: ClaimConfig, figure: Spread) -> Verdict | None:
    if not claim.is_judged:
        return None
    no_effect = claim.needs.no_effect if claim.no_effect is None else claim.no_effect
    assert no_effect is not None, "claims are checked when they are read"
    return judge(
        figure,
        at_most=claim.at_most,
        at_least=claim.at_least,
        no_effect=no_effect,
        beyond_spread=claim.beyond_spread,
    )


def _spread(figures: Mapping[str, float]) -> Spread:
    diverged = [seed for seed, figure in figures.items() if not math.isfinite(figure)]
    if diverged:
        raise _NoFigure(
            f"there is no figure under seed {', '.join(diverged)}: the run diverged, or was not evaluated"
        )
    if not figures:
        raise _NoFigure("there are too few runs")
    return spread_of(figures.values())


# --- measures -----------------------------------------------------------------------------------------------------


_AXES = {f"{name}-ratio": axis for name, axis in AXES.items()}


def _amounts(of: _Compared) -> Iterator[tuple[int, float | None, float, float]]:
    """For each seed: what the arm takes to the baseline's best loss, if it gets there; what it has taken in all; and what
    the baseline took."""
    axis = _AXES[of.claim.measure]
    for seed, curve in of.arm.curves.items():
        best = _best_loss(of.baseline, seed)
        whole = amount_to_loss(of.baseline.curves[seed], best, axis)
        if not curve or not whole:
            raise _NoFigure(f"{of.baseline.name} took none, so there is no ratio to it")
        yield seed, amount_for_good(curve, best, axis), axis(curve[-1]), whole


def _amount_ratio(of: _Compared) -> dict[int, float]:
    return {
        seed: max(1.0, in_all / whole) if amount is None else amount / whole
        for seed, amount, in_all, whole in _amounts(of)
    }


def _best_loss(baseline: ArmFigures, seed: int) -> float:
    if not baseline.curves[seed]:
        raise _NoFigure(f"{baseline.name} was never evaluated under seed {seed}")
    best = best_loss(baseline.curves[seed])
    if best is None:
        raise _NoFigure(f"{baseline.name} diverged under seed {seed}")
    return best


def _gap_closed(of: _Compared) -> dict[int, float]:
    gained = paired_differences(of.baseline.final_losses, of.arm.final_losses)
    gaps = paired_differences(of.baseline.final_losses, of.towards.final_losses)
    without = [str(seed) for seed, gap in gaps.items() if not gap > 0]
    if without:
        raise _NoFigure(
            f"{of.towards.name} is no better than {of.baseline.name} under seed {', '.join(without)}: no gap"
        )
    return paired_ratios(gained, gaps)


def _mean_gap_closed(of: _Compared) -> float:
    """From the mean losses: in a mean of ratios, a seed with a small gap would weigh too much."""
    lone, own, pooled = (math.fsum(arm.final_losses.values()) for arm in (of.baseline, of.arm, of.towards))
    return (lone - own) / (lone - pooled)


def _churn_of(arm: ArmFigures) -> dict[str, float]:
    figures = {}
    for first, second in itertools.combinations(arm.predictions, 2):
        one, other = arm.predictions[first], arm.predictions[second]
        sites = [site for site in one if site in other]
        if not sites:
            raise _NoFigure(f"{arm.name} has left no predictions to compare")
        apart = [churn(one[site]().probabilities_NC, other[site]().probabilities_NC) for site in sites]
        figures[f"{first}-{second}"] = math.fsum(apart) / len(apart)
    return figures


def _churn_ratio(of: _Compared) -> dict[str, float]:
    theirs = _churn_of(of.baseline)
    if not all(theirs.values()):
        raise _NoFigure(f"retrains of {of.baseline.name} do not differ, so there is no ratio to them")
    return paired_ratios(_churn_of(of.arm), theirs)


def _arm_churn(of: _Compared) -> dict[int, float]:
    figures = {}
    for seed, predicted in of.arm.predictions.items():
        theirs = of.baseline.predictions.get(seed, {})
        if not (sites := [site for site in predicted if site in theirs]):
            raise _NoFigure(f"{of.arm.name} and {of.baseline.name} have left no predictions of the same site")
        apart = []
        for site in sites:
            own, other = predicted[site](), theirs[site]()
            if not np.array_equal(own.labels_N, other.labels_N):
                raise _NoFigure(
                    f"the predictions of {of.arm.name} and {of.baseline.name} are not in the same order"
                )
            apart.append(churn(own.probabilities_NC, other.probabilities_NC))
        figures[seed] = math.fsum(apart) / len(apart)
    return figures


def _of_predictions(measure: Callable[[Probabilities, Labels], float]) -> _Measure:
    """A measure of each site's final predictions, mean over sites."""

    def figures_of(of: _Compared) -> dict[int, float]:
        figures = {}
        for seed, predicted in of.arm.predictions.items():
            values = [
                measure(its.probabilities_NC, its.labels_N) for its in (read() for read in predicted.values())
            ]
            if not values:
                raise _NoFigure(f"{of.arm.name} has left no predictions")
            figures[seed] = math.fsum(values) / len(values)
        return figures

    return figures_of


def _diversity(of: _Compared) -> dict[int, float]:
    figures = {}
    for seed, predicted in of.arm.predictions.items():
        if len(predicted) < 2:
            raise _NoFigure(f"{of.arm.name} has not left the predictions of two sites")
        figures[seed] = diversity([read().probabilities_NC for read in predicted.values()])
    return figures


def _metric_of(arm: ArmFigures, claim: ClaimConfig) -> dict[int, float]:
    for curve in arm.curves.values():
        if curve and claim.metric not in curve[-1].metrics:
            known = ", ".join(curve[-1].metrics) or "none"
            raise _NoFigure(f"{arm.name} has no metric {claim.metric!r}; its metrics are {known}")
    return arm.final(lambda point: point.metrics[str(claim.metric)])


_FIGURES: Mapping[str, _Measure] = {
    "final-loss": lambda of: of.arm.final_losses,
    "loss-difference": lambda of: paired_differences(of.arm.final_losses, of.baseline.final_losses),
    "loss-ratio": lambda of: paired_ratios(of.arm.final_losses, of.baseline.final_losses),
    **dict.fromkeys(_AXES, _amount_ratio),
    "gap-closed": _gap_closed,
    "churn": lambda of: _churn_of(of.arm),
    "churn-ratio": _churn_ratio,
    "arm-churn": _arm_churn,
    "training-loss": lambda of: of.arm.training_losses,
    "calibrated-loss": _of_predictions(calibrated_log_loss),
    "calibration-error": _of_predictions(calibration_error),
    "diversity": _diversity,
    "metric": lambda of: _metric_of(of.arm, of.claim),
    "metric-difference": lambda of: paired_differences(
        _metric_of(of.arm, of.claim), _metric_of(of.baseline, of.claim)
    ),
}
