"""Arms that differ in their graph, side by side: what each gains and costs, and the cheapest that is good enough.

A site is only compared with itself, seed by seed, because each may validate on other data.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Any

from p2pcodistill.cards.overview import metric_in_words
from p2pcodistill.report.against_alone import sites_in_words, verdict
from p2pcodistill.report.arms import ArmResult
from p2pcodistill.report.columns import Column, FittedTable
from p2pcodistill.report.figure_words import ABSENT, byte_count, score
from p2pcodistill.report.history import SiteHistory

_CLEARLY_WORSE = ("worse", "harms more", "diverged")
_ALIKE_BYTES_RATIO = 0.95
"""Two graphs send about as much if the lower traffic is this share of the higher."""


@dataclass(frozen=True, slots=True)
class _Site:
    """One site on one graph, under the seeds with which it has finished there and alone."""

    losses: Mapping[int, tuple[float, float]]
    """Together and alone, by seed."""
    verdict: str

    @property
    def shares(self) -> dict[int, tuple[float, float]]:
        """The `losses` in units of the mean lone one, so that sites with other data count equally. Without a verdict, the
        site counts as unchanged."""
        if self.verdict == "unknown":
            return dict.fromkeys(self.losses, (1.0, 1.0))
        unit = fmean(abs(alone) for _, alone in self.losses.values()) or 1.0
        return {seed: (ours / unit, alone / unit) for seed, (ours, alone) in self.losses.items()}

    @property
    def gains(self) -> dict[int, float]:
        """The share by which the loss is lower than alone, by seed."""
        return {seed: alone - ours for seed, (ours, alone) in self.shares.items()}


type _Sites = Mapping[str, _Site]


def compare_graphs(
    arms: Sequence[ArmResult],
    graphs: Collection[str],
    baseline: str | None,
    *,
    metric: str | None = None,
    ways: Sequence[Mapping[str, Any]] = (),
    is_complete: bool = True,
    hubs: Mapping[str, str | None] | None = None,
) -> dict[str, Any] | None:
    """For `summary.json`: the finished arms named in `graphs` against the lone arm `baseline`; None if either are missing.

    `metric` is the task's main one. `ways` has the verdicts on a script's sites, which know when a comparison is unfair.
    No graph is named as the `best` or the `cheapest` unless the run `is_complete`. `hubs` has the hub of each star.
    """
    runs = {name: [arm for arm in arms if arm.name == name and arm.is_finished] for name in graphs}
    lone = [arm for arm in arms if arm.name == baseline and arm.is_finished]
    verdicts = {(entry["arm"], entry["site"]): entry["verdict"] for entry in ways}
    sites = {name: found for name, own in runs.items() if (found := _sites(own, lone, verdicts))}
    if not sites:
        return None
    rows = {name: {"arm": name, **_gains(of), **_figures(runs[name], metric)} for name, of in sites.items()}
    ranked = [name for name, row in rows.items() if row["gain_ratio"] is not None] if is_complete else []
    best = max(ranked, key=lambda name: rows[name]["gain_ratio"], default=None)
    for name, row in rows.items():
        row["hub"] = (hubs or {}).get(name)
        row["against_best"] = row["against_alone"] if row["gain_ratio"] is None else "unknown"
        if best is not None and name in ranked:
            row["against_best"] = "best" if name == best else _against(sites[name], sites[best])
    fit = [name for name in ranked if rows[name]["against_best"] not in (*_CLEARLY_WORSE, "unknown")]
    return {
        "arms": [*rows.values()],
        "alone": {"arm": baseline, **_figures(lone, metric)},
        "metric": metric,
        "best": best,
        "cheapest": _cheapest([rows[name] for name in fit]),
    }


def _cheapest(rows: Sequence[Mapping[str, Any]]) -> str | None:
    """The graph with the fewest bytes. Of those with about as few, as all have with a global model, the busiest site
    decides."""
    if not rows:
        return None
    least = min(row["bytes_sent"] for row in rows)
    close = [row for row in rows if _ALIKE_BYTES_RATIO * row["bytes_sent"] <= least]
    return str(min(close, key=lambda row: row["max_bytes_sent"])["arm"])


def _sites(
    runs: Sequence[ArmResult], lone: Sequence[ArmResult], verdicts: Mapping[tuple[str, str], str]
) -> _Sites:
    alone = {(arm.seed, site): history for arm in lone for site, history in _finished(arm).items()}
    losses: dict[str, dict[int, tuple[float, float]]] = {}
    num_rows: dict[str, int | None] = {}
    for arm in runs:
        for site, history in _finished(arm).items():
            if (arm.seed, site) in alone:
                losses.setdefault(site, {})[arm.seed] = (
                    history.evaluations[-1][1],
                    alone[arm.seed, site].evaluations[-1][1],
                )
                num_rows[site] = history.state.scores.num_rows
    return {
        site: _Site(of, verdicts.get((runs[0].name, site)) or verdict([*of.values()], num_rows[site]))
        for site, of in losses.items()
    }


def _finished(arm: ArmResult) -> dict[str, SiteHistory]:
    return {
        site: history for site, history in arm.sites.items() if history.reached_end and history.evaluations
    }


def _having(outcome: str, sites: _Sites) -> list[str]:
    return [name for name, site in sites.items() if site.verdict == outcome]


def _by_seed(of_sites: Iterable[Mapping[int, tuple[float, float]]]) -> list[tuple[float, float]]:
    """The means over the sites of both figures, for each seed."""
    pairs: dict[int, list[tuple[float, float]]] = {}
    for of_site in of_sites:
        for seed, pair in of_site.items():
            pairs.setdefault(seed, []).append(pair)
    return [(fmean(one for one, _ in of), fmean(other for _, other in of)) for of in pairs.values()]


def _gains(sites: _Sites) -> dict[str, Any]:
    shares = _by_seed(site.shares for site in sites.values())
    gains = [alone - ours for ours, alone in shares]
    of_sites = {name: fmean(site.gains.values()) for name, site in sites.items() if site.verdict != "unknown"}
    diverged = _having("diverged", sites)
    is_known = bool(of_sites) and not diverged
    worst = diverged[0] if diverged else min(of_sites, key=of_sites.__getitem__, default=None)
    outcome = verdict(shares) if is_known else "diverged" if diverged else "unknown"
    if outcome == "better" and not _having(
        "better", sites
    ):  # only their verdicts know how few rows they rest on
        outcome = "probably better"
    return {
        "num_seeds": len(gains),
        "gain_ratio": fmean(gains) if is_known else None,
        "gain_half_range": (max(gains) - min(gains)) / 2 if is_known and len(gains) > 1 else None,
        "against_alone": outcome,
        "worst_site": worst,
        "worst_gain_ratio": of_sites[worst] if is_known and worst is not None else None,
        "harmed_sites": _having("worse", sites),
        "sites_without_verdict": _having("unknown", sites),
    }


def _against(sites: _Sites, best: _Sites) -> str:
    """The verdict on the mean of the `sites` against that on the `best` graph, under the seeds that both have."""
    paired = []
    for name in (name for name in sites if name in best):
        ours, theirs = sites[name].shares, best[name].shares
        paired.append({seed: (ours[seed][0], theirs[seed][0]) for seed in ours if seed in theirs})
    outcome = verdict(_by_seed(paired))
    if outcome != "worse" and len(_having("worse", sites)) > len(_having("worse", best)):
        return "harms more"
    return outcome


def _figures(runs: Sequence[ArmResult], metric: str | None) -> dict[str, Any]:
    """Means over the seeds. Sites that a fault has removed have sent bytes, too, but have no result."""
    sent = [[history.num_bytes_sent for history in arm.sites.values()] for arm in runs]
    ended = [[*_finished(arm).values()] for arm in runs]
    seconds = [max((run.state.times.total_s or run.duration_s for run in of), default=0.0) for of in ended]
    scores = [run.final_metrics.get(metric or "", math.nan) for of in ended for run in of]
    return {
        "score": fmean(scores) if scores and all(map(math.isfinite, scores)) else None,
        "bytes_sent": round(fmean(map(fmean, sent))),
        "max_bytes_sent": round(fmean(map(max, sent))),
        "seconds": fmean(seconds),
    }


# --- in words ----------------------------------------------------------------------------------------------------


def graphs_table(compared: Mapping[str, Any]) -> FittedTable:
    """A row for each graph of what `compare_graphs` has returned, and one for training alone."""
    graphs, metric = compared["arms"], compared["metric"]
    rows = [*graphs, compared["alone"]]
    columns = [
        Column("graph", [*map(_graph_cell, rows)], is_text=True),
        Column("gain", [*map(_gain_cell, graphs), ABSENT]),
        Column("worst site", [*map(_worst_cell, graphs), ABSENT], is_text=True),
    ]
    if metric:
        columns.append(Column(metric_in_words(metric), [score(metric, of["score"]) for of in rows], leaves=1))
    columns += [
        Column("sent by\na site", [byte_count(row["bytes_sent"]) for row in rows]),
        Column("by the\nbusiest", [byte_count(row["max_bytes_sent"]) for row in rows], leaves=0),
        Column("time", [_time_cell(row["seconds"]) for row in rows]),
        Column("against\nthe best", [*(row["against_best"] for row in graphs), ABSENT], is_text=True),
    ]
    caption = (
        "The gain is the fall of the validation loss against training alone, as a mean over the sites. The time is that "
        "of the slowest site from its first step, with its waiting."
    )
    if (num_seeds := max(row["num_seeds"] for row in graphs)) > 1:
        caption += f" Means of {num_seeds} seeds, ± half their range."
    if any(row["sites_without_verdict"] and row["gain_ratio"] is not None for row in graphs):
        caption += " * Sites without a verdict count as unchanged."
    return FittedTable("", columns, caption=caption)


def _graph_cell(row: Mapping[str, Any]) -> str:
    return with_hub(row["arm"], row.get("hub"))


def with_hub(arm: str, hub: str | None) -> str:
    """The label of an arm in tables and pictures. That of a star names its `hub`."""
    return f"{arm} (hub {hub})" if hub else arm


def _gain(ratio: float) -> str:
    return f"{ratio:+z.1%}"


def _gain_cell(row: Mapping[str, Any]) -> str:
    if row["gain_ratio"] is None:
        return ABSENT
    spread = "" if row["gain_half_range"] is None else f" ± {100 * row['gain_half_range']:.1f}"
    return _gain(row["gain_ratio"]) + spread + "*" * bool(row["sites_without_verdict"])


def _worst_cell(row: Mapping[str, Any]) -> str:
    if row["worst_site"] is None:
        return ABSENT
    gain = "diverged" if row["worst_gain_ratio"] is None else _gain(row["worst_gain_ratio"])
    return f"{gain} ({row['worst_site']})"


def _time_cell(seconds: float) -> str:
    return f"{seconds:,.{int(seconds < 100)}f} s" if seconds else ABSENT


def graph_lines(compared: Mapping[str, Any]) -> list[str]:
    """Which graph to take, and what speaks against it, given what `compare_graphs` has returned."""
    rows = {row["arm"]: row for row in compared["arms"]}
    if compared["best"] is None:
        return ["No graph can be named as the best, since results or verdicts are missing."]
    best, cheapest = rows[compared["best"]], rows[compared["cheapest"]]
    gain = f"a gain of {_gain(best['gain_ratio'])}"
    if cheapest is best:
        told = [
            f"The cheapest graph that is not clearly worse than the best is the best itself: {best['arm']}, with {gain}."
        ]
    else:
        mean, most = (cheapest[key] / (best[key] or 1) for key in ("bytes_sent", "max_bytes_sent"))
        told = [
            f"The cheapest graph that is not clearly worse than the best is {cheapest['arm']}, with a gain of "
            f"{_gain(cheapest['gain_ratio'])} against {_gain(best['gain_ratio'])} on {best['arm']}. Its sites send "
            f"{mean:.0%} of the bytes, and its busiest {most:.0%}."
        ]
        if mean >= 1:
            told.append("Between graphs that send about as much, the busiest site decides.")
    if harmed := cheapest["harmed_sites"]:
        told.append(f"With {cheapest['arm']}, {sites_in_words(harmed)} ended worse than alone.")
    if not any(row["against_alone"] == "better" for row in rows.values()):
        told.append("No graph was clearly better than training alone.")
    elif cheapest["against_alone"] != "better":
        told.append(f"Unlike another graph, {cheapest['arm']} was not clearly better than training alone.")
    if best["num_seeds"] == 1:
        told.append("With one seed, only a gap of 5% in the loss is clear: add --seeds 0 1 2.")
    elif cheapest["against_best"] == "probably worse":
        told.append(f"More --seeds can tell whether {cheapest['arm']} is worse than {best['arm']}.")
    return told
