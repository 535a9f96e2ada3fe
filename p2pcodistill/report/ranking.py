"""Ranks the arms of a simulation, be they graphs or training modes, by their mean gain over the local-only baseline.

A site is only compared with itself, seed by seed, because each may validate on other data.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from statistics import fmean
from typing import Any

from p2pcodistill.core.telemetry.state.scores import ROWS_METRIC
from p2pcodistill.report.arms import ArmResult
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.significance import (
    ALPHA,
    BASELINE_ALPHA,
    MIN_GAP_RATIO,
    NUM_SEEDS,
    PAIRS_ALPHA,
    LossVerdict,
    Paired,
    may_be_harmed,
    site_verdicts,
    verdicts,
)

type Row = dict[str, Any]
"""The results of one arm, as `summary.json` holds them."""
type _BySeed = Mapping[int, float]


@dataclass(frozen=True)
class _RankedSite:
    """One site in one arm, under the seeds with which it has finished there and in the baseline."""

    losses: Mapping[int, tuple[float, float]]
    """In the arm and in the baseline, by seed."""
    verdict: LossVerdict
    history: SiteHistory

    @cached_property
    def relative(self) -> tuple[_BySeed, _BySeed]:
        """Both losses in units of the baseline's mean, so that all sites count equally. Without a verdict, the site
        counts as unchanged."""
        if self.verdict.outcome == "unknown":
            return (dict.fromkeys(self.losses, 1.0),) * 2
        unit = fmean(abs(baseline) for _, baseline in self.losses.values()) or 1.0
        ours, baseline = ({seed: pair[at] / unit for seed, pair in self.losses.items()} for at in (0, 1))
        return ours, baseline

    @property
    def is_harmed(self) -> bool:
        """See `may_be_harmed`."""
        return may_be_harmed(Paired([*self.losses.values()]), self.verdict)


type _Sites = Mapping[str, _RankedSite]


def rank_arms(
    arms: Sequence[ArmResult],
    names: Collection[str],
    baseline: str | None,
    *,
    metric: str | None = None,
    ways: Sequence[Mapping[str, Any]] = (),
    is_complete: bool = True,
    is_virtual: bool = False,
) -> dict[str, Any] | None:
    """For `summary.json`: the finished arms of these `names` against the arm `baseline`; None if either are missing.

    `metric` is the task's main one. `ways` has the verdicts on a script's sites, which know when a comparison is unfair.
    The `best` arm has the highest gain of those that have not diverged and do not harm more sites than another. It is
    None unless the run `is_complete`. If it `is_virtual`, the arms' `seconds` are those of the simulated clock.
    """
    runs = {name: [arm for arm in arms if arm.name == name and arm.is_finished] for name in names}
    local = [arm for arm in arms if arm.name == baseline and arm.is_finished]
    known = {(of["arm"], of["site"]): LossVerdict(of["verdict"], of.get("tie_reason")) for of in ways}
    sites = _sites(runs, local, known)
    if not sites:
        return None
    rows = {
        name: {"arm": name, **_gains(of), **_results(runs[name], metric, is_virtual)}
        for name, of in sites.items()
    }
    gaining = {name: sites[name] for name, row in rows.items() if row["gain_ratio"] is not None}
    against_baseline = {name: _against_baseline(of) for name, of in gaining.items()}
    for name, found in verdicts(against_baseline, num_arms=len(gaining) + 1, alpha=BASELINE_ALPHA).items():
        rows[name] |= {"against_alone": found.outcome, "tie_reason_alone": found.tie_reason}
    ranked = sorted(gaining, key=lambda name: -rows[name]["gain_ratio"]) if is_complete else []
    best, against_best = _against_best({name: sites[name] for name in ranked}, rows)
    for name, row in rows.items():
        found = against_best.get(name, LossVerdict("unknown" if name in gaining else row["against_alone"]))
        row |= {"against_best": found.outcome, "tie_reason": found.tie_reason}
    return {
        "arms": [*rows.values()],
        "alone": {"arm": baseline, **_results(local, metric, is_virtual)},
        "metric": metric,
        "best": best,
        "is_virtual": is_virtual,
        "is_provisional": min(row["num_seeds"] for row in rows.values()) < NUM_SEEDS,
    }


def as_good_as_best(ranking: Mapping[str, Any]) -> list[Row]:
    """The best arm, and those that tie with it by a small gap. A large gap that fails the test shows no equality."""
    return [
        row for row in ranking["arms"] if row["against_best"] in ("best", "tie") and not row["tie_reason"]
    ]


def has_clear_gain(row: Row) -> bool:
    """Whether the arm is better than the baseline in the mean, or at one of its sites."""
    return row["against_alone"] == "better" or bool(row["improved_sites"])


def has_gain(row: Row) -> bool:
    """Whether the arm is ahead of the baseline, however slightly, or clearly so at one of its sites."""
    return row["gain_ratio"] is not None and (row["gain_ratio"] > MIN_GAP_RATIO or has_clear_gain(row))


# --- against the baseline ----------------------------------------------------------------------------------------


def _sites(
    runs: Mapping[str, Sequence[ArmResult]],
    local: Sequence[ArmResult],
    known: Mapping[tuple[str, str], LossVerdict],
) -> dict[str, _Sites]:
    """By arm, without arms that have no site to compare. A script's verdicts are `known`; a task's are found here."""
    paired = {name: sites for name, own in runs.items() if (sites := _paired_sites(own, local))}
    if any((name, site) not in known for name, sites in paired.items() for site in sites):
        families = {
            name: {
                site: Paired([*of.losses.values()], of.history.state.scores.num_rows)
                for site, of in sites.items()
            }
            for name, sites in paired.items()
        }
        tested = site_verdicts(families)
        known = {(name, site): found for name, of in tested.items() for site, found in of.items()} | {**known}
    return {
        name: {site: replace(of, verdict=known[name, site]) for site, of in sites.items()}
        for name, sites in paired.items()
    }


def _paired_sites(runs: Sequence[ArmResult], local: Sequence[ArmResult]) -> _Sites:
    """The sites of one arm, as yet without verdicts."""
    baselines = {(arm.seed, site): history for arm in local for site, history in _finished(arm).items()}
    losses: dict[str, dict[int, tuple[float, float]]] = {}
    histories: dict[str, SiteHistory] = {}
    for arm in runs:
        for site, history in _finished(arm).items():
            if baseline := baselines.get((arm.seed, site)):
                losses.setdefault(site, {})[arm.seed] = (
                    history.evaluations[-1][1],
                    baseline.evaluations[-1][1],
                )
                histories[site] = history
    return {site: _RankedSite(of, LossVerdict("unknown"), histories[site]) for site, of in losses.items()}


def _finished(arm: ArmResult) -> dict[str, SiteHistory]:
    return {
        site: history for site, history in arm.sites.items() if history.reached_end and history.evaluations
    }


def _having(outcome: str, sites: _Sites) -> list[str]:
    return [name for name, site in sites.items() if site.verdict.outcome == outcome]


def _mean_losses(of_sites: Iterable[tuple[_BySeed, _BySeed]]) -> list[tuple[float, float]]:
    """The means over the sites of two arms' losses, for each seed that both have."""
    pairs: dict[int, list[tuple[float, float]]] = {}
    for ours, theirs in of_sites:
        for seed in ours.keys() & theirs.keys():
            pairs.setdefault(seed, []).append((ours[seed], theirs[seed]))
    return [(fmean(one for one, _ in of), fmean(other for _, other in of)) for of in pairs.values()]


def _gains(sites: _Sites) -> Row:
    gains = [baseline - ours for ours, baseline in _mean_losses(site.relative for site in sites.values())]
    of_sites = {
        name: -fmean(Paired([*site.losses.values()]).gaps)
        for name, site in sites.items()
        if site.verdict.outcome != "unknown"
    }
    diverged = _having("diverged", sites)
    is_known = bool(of_sites) and not diverged
    worst = diverged[0] if diverged else min(of_sites, key=of_sites.__getitem__, default=None)
    return {
        "num_seeds": len(gains),
        "gain_ratio": fmean(gains) if is_known else None,
        "gain_half_range": (max(gains) - min(gains)) / 2 if is_known and len(gains) > 1 else None,
        "against_alone": "diverged" if diverged else "unknown",
        "tie_reason_alone": None,
        "worst_site": worst,
        "worst_gain_ratio": of_sites[worst] if is_known and worst is not None else None,
        "improved_sites": _having("better", sites),
        "harmed_sites": _having("worse", sites),
        "sites_without_verdict": _having("unknown", sites),
    }


def _against_baseline(sites: _Sites) -> Paired:
    """The mean over the sites rests on all their validation sets. Those that are not known to differ count as one."""
    counts: dict[str | None, int] = {}
    for site in sites.values():
        if counted := site.history.held_out():
            fingerprint = site.history.start.held_out if site.history.start else None
            counts[fingerprint] = max(counted.count, counts.get(fingerprint, 0))
    num_examples = None if _having("better", sites) else sum(counts.values())
    return Paired(_mean_losses(site.relative for site in sites.values()), num_examples)


# --- against each other ------------------------------------------------------------------------------------------


def _against_best(
    ranked: Mapping[str, _Sites], rows: Mapping[str, Row]
) -> tuple[str | None, dict[str, LossVerdict]]:
    """The best of the `ranked` arms, which come in the order of their gains, and the verdict on each against it."""
    if not ranked:
        return None, {}
    pairs = {
        (lower, higher): {
            name: (site.relative[0], ranked[higher][name].relative[0])
            for name, site in ranked[lower].items()
            if name in ranked[higher]
        }
        for higher, lower in itertools.combinations(ranked, 2)
    }
    # The gate only asks the seeds: the size of the validation set does not enter a verdict between arms.
    gates = {name: Paired(_against_baseline(sites).losses) for name, sites in ranked.items()}
    tested = verdicts(gates, num_arms=len(ranked) + 1, alpha=BASELINE_ALPHA)
    alpha = ALPHA if all(each.outcome in ("better", "worse") for each in tested.values()) else PAIRS_ALPHA
    of_means = verdicts(
        {pair: Paired(_mean_losses(of.values())) for pair, of in pairs.items()},
        num_arms=len(ranked),
        alpha=alpha,
    )
    harms_more = _harms_more(ranked, pairs, alpha)
    # An arm that does nothing harms no site, which is no reason to prefer it.
    rivals = next(
        filter(None, ([of for of in ranked if has(rows[of])] for has in (has_clear_gain, has_gain, bool)))
    )
    best = next(
        (name for name in rivals if not any((name, other) in harms_more for other in rivals)), rivals[0]
    )
    found = {}
    for name in ranked:
        found[name] = of_mean = of_means.get((name, best), LossVerdict("tie"))
        if rows[name]["num_seeds"] == 1:  # one run shows no noise, so no gap between arms is certain
            found[name] = LossVerdict("probably worse" if of_mean.outcome == "worse" else "tie")
        if found[name].outcome != "worse" and any((name, other) in harms_more for other in rivals):
            found[name] = LossVerdict("harms more")
    return best, found | {best: LossVerdict("best")}


def _harms_more(
    ranked: Mapping[str, _Sites],
    pairs: Mapping[tuple[str, str], Mapping[str, tuple[_BySeed, _BySeed]]],
    alpha: float,
) -> set[tuple[str, str]]:
    """Each pair of arms of which the first harms more sites, and is worse than the second at one of these. Without that
    condition, chance would decide between two arms that bring a site equally close to being harmed."""
    harmed = {name: {key for key, site in sites.items() if site.is_harmed} for name, sites in ranked.items()}
    if len({*map(len, harmed.values())}) == 1:
        return set()
    family = {
        (*pair, site): Paired(_mean_losses([of]))
        for pair, sites in pairs.items()
        for site, of in sites.items()
    }
    num_sites = max(map(len, ranked.values()))
    found = set()
    tested = verdicts(family, num_arms=len(ranked), num_sites=num_sites, alpha=alpha)
    for (one, other, site), each in tested.items():
        worse, better = (one, other) if each.outcome == "worse" else (other, one)
        is_decided = each.outcome in ("worse", "better")
        if is_decided and site in harmed[worse] and len(harmed[worse]) > len(harmed[better]):
            found.add((worse, better))
    return found


# --- what decides no rank ----------------------------------------------------------------------------------------


def _results(runs: Sequence[ArmResult], metric: str | None, is_virtual: bool) -> Row:
    """Means over the sites and seeds. Sites that a fault has removed have sent bytes, too, but have no result."""
    sent = [[history.num_bytes_sent for history in arm.sites.values()] for arm in runs]
    ended = [[*_finished(arm).values()] for arm in runs]
    histories = [*itertools.chain(*ended)]

    def seconds_of(run: SiteHistory) -> float:
        # In virtual time, a script's totals include real processor time.
        return run.whole_duration_s if is_virtual else run.state.times.total_s or run.duration_s

    seconds = [max(map(seconds_of, of), default=0.0) for of in ended]
    return {
        "val_loss": _finite_mean([run.evaluations[-1][1] for run in histories]),
        "score": _finite_mean([run.final_metrics.get(metric or "", math.nan) for run in histories]),
        "metrics": _common_means([run.final_metrics for run in histories]),
        "test": _common_means([run.test_metrics for run in histories]),
        "bytes_sent": round(fmean(map(fmean, sent))),
        "max_bytes_sent": round(fmean(map(max, sent))),
        "seconds": fmean(seconds),
    }


def _common_means(metrics: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """Of those that are finite in all runs."""
    means = {
        name: _finite_mean([of.get(name, math.nan) for of in metrics])
        for first in metrics[:1]
        for name in first
    }
    return {name: mean for name, mean in means.items() if mean is not None and name != ROWS_METRIC}


def _finite_mean(values: Sequence[float]) -> float | None:
    return fmean(values) if values and all(map(math.isfinite, values)) else None
