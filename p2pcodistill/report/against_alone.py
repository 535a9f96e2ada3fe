"""Whether each site ended better or worse than its local-only baseline, by the validation loss of its script.

A site is only compared with itself, seed by seed, because each may validate on other data.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Any, TypeAlias

from p2pcodistill.core.telemetry.state.scores import ROWS_METRIC
from p2pcodistill.report.arms import ArmResult
from p2pcodistill.report.fairness import looks_like_score, obstacles
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.significance import LossVerdict, Paired, site_verdicts, verdict

_Pairs: TypeAlias = list[tuple[ArmResult, ArmResult]]
"""An arm and its baseline, for each seed."""
_UNDEFINED = (
    "the validation metric is undefined there (NaN), as an AUC is on examples of one class: validate with a metric that "
    "every site can compute, such as the log loss"
)
_UNDEFINED_WITHOUT_EXAMPLES = (
    "the validation metric is undefined there (NaN), and no validation examples were counted: give every site some, on "
    "which the metric is defined"
)


def against_alone(arms: Sequence[ArmResult], baseline: str | None) -> list[dict[str, Any]]:
    """For `summary.json`: an entry for each site of each arm that collaborates, against the local-only arm `baseline`.

    Its metrics are means over the seeds under which the site has finished in both. If the verdict is `unknown`, the
    entry says `why`.
    """
    paired = _paired(arms, baseline)
    samples = {
        name: {site: _sample(_runs(site, pairs)) for site, pairs in sites.items()}
        for name, sites in paired.items()
    }
    families = {
        name: {
            site: Paired(_losses(site, sites[site]), of["count"] if of else None)
            for site, of in samples[name].items()
        }
        for name, sites in paired.items()
    }
    entries = []
    for name, of_sites in site_verdicts(families).items():
        sites = paired[name]
        seeds = {pair[0].seed: pair for pairs in sites.values() for pair in pairs}
        votes = {
            seed: looks_like_score([run for arm in pair for run in arm.sites.values()])
            for seed, pair in seeds.items()
        }
        for site, found in of_sites.items():
            entries.append(
                {"arm": name, "site": site, **_entry(site, sites[site], found, samples[name][site], votes)}
            )
    return entries


def _paired(arms: Sequence[ArmResult], baseline: str | None) -> dict[str, dict[str, _Pairs]]:
    """By arm and site."""
    local = {arm.seed: arm for arm in arms if arm.name == baseline}
    pairs: dict[str, dict[str, _Pairs]] = {}
    for arm in arms:
        if arm.kind == "alone" or arm.seed not in local:
            continue
        for site, history in arm.sites.items():
            of_site = pairs.setdefault(arm.name, {}).setdefault(site, [])
            both = history, local[arm.seed].sites.get(site)
            if all(each and each.reached_end and each.evaluations for each in both):
                of_site.append((arm, local[arm.seed]))
    return pairs


def _runs(site: str, pairs: _Pairs) -> list[tuple[SiteHistory, SiteHistory]]:
    return [(together.sites[site], alone.sites[site]) for together, alone in pairs]


def _losses(site: str, pairs: _Pairs) -> list[tuple[float, float]]:
    return [_like_losses(one.sites[site], other.sites[site]) for one, other in pairs]


def _like_losses(one: SiteHistory, other: SiteHistory) -> tuple[float, float]:
    """The last losses of two runs. If only one is the script's own, which may be of another kind, those of `validate`."""
    return _losses_of_validate(one, other) or (one.evaluations[-1][1], other.evaluations[-1][1])


def _losses_of_validate(one: SiteHistory, other: SiteHistory) -> tuple[float, float] | None:
    ours, theirs = one.last_evaluation, other.last_evaluation
    if (
        ours
        and theirs
        and ours.is_logged != theirs.is_logged
        and ours.validate_loss is not None
        and theirs.validate_loss is not None
    ):
        return ours.validate_loss, theirs.validate_loss
    return None


def _sample(runs: Sequence[tuple[SiteHistory, SiteHistory]]) -> dict[str, Any] | None:
    """The smallest validation of these `runs`. Seeds do not add up, as they draw from the same data."""
    counts = [run.held_out(of_validate=bool(_losses_of_validate(*both))) for both in runs for run in both]
    least = min(filter(None, counts), key=lambda each: each.count, default=None)
    return (
        None if least is None else {"count": least.count, "unit": least.unit, "is_partial": least.is_partial}
    )


def _entry(
    site: str, pairs: _Pairs, found: LossVerdict, sample: Mapping[str, Any] | None, votes: Mapping[int, bool]
) -> dict[str, Any]:
    """`votes` has `looks_like_score` for each seed."""
    runs, losses = _runs(site, pairs), _losses(site, pairs)
    outcome, why = found.outcome, None
    has_diverged = any(not (ours.is_undefined or math.isfinite(ours.evaluations[-1][1])) for ours, _ in runs)
    if not has_diverged and any(run.is_undefined for both in runs for run in both):
        why = _UNDEFINED if sample else _UNDEFINED_WITHOUT_EXAMPLES
    elif outcome == "unknown":
        why = "the baseline has diverged" if runs else "one of the two runs has not finished"
    elif outcome != "diverged":
        of_seeds = (
            obstacles(site, *pair, verdict([of]), is_voted_score=votes[pair[0].seed])
            for pair, of in zip(pairs, losses, strict=True)
        )
        why = next(itertools.chain.from_iterable(of_seeds), None)
    return {
        "verdict": "unknown" if why else outcome,
        "why": why,
        "tie_reason": None if why else found.tie_reason,
        "num_seeds": len(runs),
        "sample": sample,
        "time_ratio": _ratio([[run.state.times.busy_s for run in both] for both in runs]),
        "whole_time_ratio": _ratio([[run.state.times.total_s for run in both] for both in runs]),
        "together": _means([ours for ours, _ in runs], [ours for ours, _ in losses]),
        "alone": _means([alone for _, alone in runs], [alone for _, alone in losses]),
        **_tests(runs),
    }


def _ratio(times_s: Sequence[Sequence[float]]) -> float | None:
    """The time together against that alone, given both for each seed; None unless all runs have measured it."""
    if not (times_s and all(map(all, times_s))):
        return None
    return sum(ours for ours, _ in times_s) / sum(alone for _, alone in times_s)


def _tests(runs: Sequence[tuple[SiteHistory, SiteHistory]]) -> dict[str, Any]:
    """The means of the test metrics that are defined in all `runs`, with and without peers. They decide no verdict."""
    tests = {
        name: {
            "together": fmean(ours.test_metrics[name] for ours, _ in runs),
            "alone": fmean(alone.test_metrics[name] for _, alone in runs),
        }
        for first, _ in runs[:1]
        for name in first.test_metrics
        if all(name in run.test_metrics for both in runs for run in both)
    }
    return {"test": tests} if tests else {}


def _means(histories: Sequence[SiteHistory], losses: Sequence[float]) -> dict[str, float]:
    """The last logged metrics, without those that are not finite under every seed."""
    finals = [{"val_loss": loss, **run.final_metrics} for run, loss in zip(histories, losses, strict=True)]
    means = {name: fmean(of.get(name, math.nan) for of in finals) for final in finals[:1] for name in final}
    return {name: mean for name, mean in means.items() if math.isfinite(mean) and name != ROWS_METRIC}
