"""Ranks the arms of a simulation, be they graphs or training modes, by their mean gain over the local-only baseline.

A site is only compared with itself, seed by seed, because each may validate on other data. Without a baseline, the
mean of the arms takes its place as the unit, and the arms are only compared with each other.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import cached_property
from statistics import fmean
from typing import Any

from p2pcodistill.core.telemetry.state.scores import ROWS_METRIC
from p2pcodistill.report.arms import ArmResult, dropouts
from p2pcodistill.report.fairness import looks_like_score
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.metric_order import ScriptMetric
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
type _Runs = Collection[tuple[int, str]]
"""Seeds and sites."""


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
    order: ScriptMetric | None = None,
    ways: Sequence[Mapping[str, Any]] = (),
    is_complete: bool = True,
    is_virtual: bool = False,
) -> dict[str, Any] | None:
    """For `summary.json`: the finished arms of these `names` against the arm `baseline`; None if either have not
    finished. If there is no `baseline`, the rows have no gains, and the ranking has None as `alone`.

    `metric` is the task's main one. `ways` has the verdicts on a script's sites, which know when a comparison is unfair.
    The `best` arm has the highest gain of those that have not diverged and do not harm more sites than another. It is
    None unless the run `is_complete`. If it `is_virtual`, the arms' `seconds` are those of the simulated clock.
    Each row has the metric `order` as `ordered`, which changes no verdict.
    """
    runs = {name: [arm for arm in arms if arm.name == name and arm.is_finished] for name in names}
    local = [arm for arm in arms if arm.name == baseline and arm.is_finished]
    known = {(of["arm"], of["site"]): LossVerdict(of["verdict"], of.get("tie_reason")) for of in ways}
    compared = [*itertools.chain(*runs.values(), local)]
    if baseline is None:
        local, known = _mean_arms(compared), _verdicts_without_baseline(compared)
    left_out = dropouts(compared)
    sites = _sites(runs, local, known, left_out)
    if not sites:
        return None

    def results(of_arm: Sequence[ArmResult]) -> Row:
        return _results(of_arm, left_out, metric, order) | _costs(of_arm, is_virtual)

    rows = {name: {"arm": name, **_gains(of), **results(runs[name])} for name, of in sites.items()}
    gaining = {name: sites[name] for name, row in rows.items() if row["gain_ratio"] is not None}
    against_baseline = {name: _against_baseline(of) for name, of in gaining.items() if baseline is not None}
    for name, found in verdicts(against_baseline, num_arms=len(gaining) + 1, alpha=BASELINE_ALPHA).items():
        rows[name] |= {"against_alone": found.outcome, "tie_reason_alone": found.tie_reason}
    ranked = sorted(gaining, key=lambda name: -rows[name]["gain_ratio"]) if is_complete else []
    best, against_best = _against_best(
        {name: sites[name] for name in ranked}, rows, has_baseline=baseline is not None
    )
    for name, row in rows.items():
        found = against_best.get(name, LossVerdict("unknown" if name in gaining else row["against_alone"]))
        row |= {"against_best": found.outcome, "tie_reason": found.tie_reason}
        if baseline is None:
            row["gain_over_mean_ratio"] = row["gain_ratio"]
            row |= dict.fromkeys(("gain_ratio", "gain_half_range", "worst_gain_ratio"))
    kept = {
        (arm.seed, frozenset(site for site in _finished(arm) if (arm.seed, site) not in left_out))
        for arm in compared
    }
    return {
        "arms": [*rows.values()],
        "alone": None if baseline is None else {"arm": baseline, **results(local)},
        "metric": metric,
        "order": order and asdict(order),
        "dropouts": [
            *dict.fromkeys(site for arm in compared for site in arm.sites if (arm.seed, site) in left_out)
        ],
        "has_same_sites": len(kept) == len(dict(kept)),
        "best": best,
        "is_virtual": is_virtual,
        "is_provisional": min(row["num_seeds"] for row in rows.values()) < NUM_SEEDS,
    }


def may_recommend(ranking: Mapping[str, Any]) -> bool:
    """False without a baseline, which might be better than all arms, and with a test metric: test data decide nothing."""
    return ranking["alone"] is not None and not (ranking["order"] and ranking["order"]["is_test"])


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
    left_out: _Runs,
) -> dict[str, _Sites]:
    """By arm, without arms that have no site to compare. A script's verdicts are `known`; a task's are found here."""
    paired = {name: sites for name, own in runs.items() if (sites := _paired_sites(own, local, left_out))}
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


def _paired_sites(runs: Sequence[ArmResult], local: Sequence[ArmResult], left_out: _Runs) -> _Sites:
    """The sites of one arm, as yet without verdicts. One that has diverged is never `left_out`."""
    baselines = {(arm.seed, site): history for arm in local for site, history in _finished(arm).items()}
    losses: dict[str, dict[int, tuple[float, float]]] = {}
    histories: dict[str, SiteHistory] = {}
    for arm in runs:
        for site, history in _finished(arm).items():
            is_kept = (arm.seed, site) not in left_out or not math.isfinite(history.evaluations[-1][1])
            if is_kept and (baseline := baselines.get((arm.seed, site))):
                losses.setdefault(site, {})[arm.seed] = (
                    history.evaluations[-1][1],
                    baseline.evaluations[-1][1],
                )
                histories[site] = history
    return {site: _RankedSite(of, LossVerdict("unknown"), histories[site]) for site, of in losses.items()}


def _mean_arms(arms: Sequence[ArmResult]) -> list[ArmResult]:
    """For each seed, an arm whose sites end with the mean of their finite losses in these `arms`."""
    losses: dict[int, dict[str, list[float]]] = {}
    for arm in arms:
        for site, history in _finished(arm).items():
            losses.setdefault(arm.seed, {}).setdefault(site, []).append(history.evaluations[-1][1])

    def mean_of(of_site: Sequence[float]) -> SiteHistory:
        return SiteHistory(
            evaluations=[(0, fmean([*filter(math.isfinite, of_site)] or of_site))], finished=True
        )

    return [
        ArmResult("", "alone", seed, {site: mean_of(of) for site, of in sites.items()})
        for seed, sites in losses.items()
    ]


def _verdicts_without_baseline(arms: Sequence[ArmResult]) -> dict[tuple[str, str], LossVerdict]:
    """By arm and site: a tie, unless the loss has diverged, is undefined in some arm, or seems to be a score."""
    runs = [(arm.name, site, history) for arm in arms for site, history in _finished(arm).items()]
    undefined = {site for _, site, history in runs if history.is_undefined}
    is_score = looks_like_score([history for *_, history in runs])
    found = {(name, site): "unknown" if is_score or site in undefined else "tie" for name, site, _ in runs}
    for name, site, history in runs:
        if not (history.is_undefined or math.isfinite(history.evaluations[-1][1])):
            found[name, site] = "diverged"
    return {key: LossVerdict(outcome) for key, outcome in found.items()}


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
    ranked: Mapping[str, _Sites], rows: Mapping[str, Row], *, has_baseline: bool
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
    gates = {name: Paired(_against_baseline(sites).losses) for name, sites in ranked.items() if has_baseline}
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


def _results(
    runs: Sequence[ArmResult], left_out: _Runs, metric: str | None, order: ScriptMetric | None
) -> Row:
    """The means over the sites, and then over the seeds, with half their range over these."""
    by_seed = [
        [of for site, of in _finished(arm).items() if (arm.seed, site) not in left_out] for arm in runs
    ]
    histories = [*itertools.chain(*by_seed)]

    def over_seeds(value: Callable[[SiteHistory], float]) -> tuple[float | None, float | None]:
        means = [fmean(map(value, of_seed)) for of_seed in by_seed if of_seed]
        if not (means and all(map(math.isfinite, means))):
            return None, None
        return fmean(means), (max(means) - min(means)) / 2 if len(means) > 1 else None

    def common(metrics: Callable[[SiteHistory], Mapping[str, float]]) -> list[dict[str, float | None]]:
        """The means and the half ranges of the metrics that are finite in all runs."""

        def of_name(name: str) -> tuple[float | None, float | None]:
            return over_seeds(lambda run: metrics(run).get(name, math.nan))

        found = {
            name: of_name(name) for first in histories[:1] for name in metrics(first) if name != ROWS_METRIC
        }
        return [{name: of[at] for name, of in found.items() if of[0] is not None} for at in (0, 1)]

    loss, loss_half_range = over_seeds(lambda run: run.evaluations[-1][1])
    logged, _ = common(lambda run: run.final_metrics)
    tested, test_half_ranges = common(lambda run: run.test_metrics)
    row: Row = {
        "val_loss": loss,
        "val_loss_half_range": loss_half_range,
        "score": logged.get(metric or ""),
        "metrics": logged,
        "test": tested,
        "test_half_ranges": test_half_ranges,
    }
    if order is not None:
        mean, half_range = over_seeds(order.final)
        row["ordered"] = {
            "mean": mean,
            "half_range": half_range,
            "is_early": any(map(order.is_early, histories)),
        }
    return row


def _costs(runs: Sequence[ArmResult], is_virtual: bool) -> Row:
    """Means over the seeds. Sites that a fault has removed have sent bytes, too."""
    sent = [[history.num_bytes_sent for history in arm.sites.values()] for arm in runs]

    def seconds_of(run: SiteHistory) -> float:
        # In virtual time, a script's totals include real processor time.
        return run.whole_duration_s if is_virtual else run.state.times.total_s or run.duration_s

    return {
        "bytes_sent": round(fmean(map(fmean, sent))),
        "max_bytes_sent": round(fmean(map(max, sent))),
        "seconds": fmean(max(map(seconds_of, _finished(arm).values()), default=0.0) for arm in runs),
    }
