"""Whether each site ended better or worse than alone, by the validation loss that its script logs.

A site is only compared with itself, seed by seed, because each may validate on other data.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from statistics import fmean, stdev
from typing import Any, TypeAlias

from p2pcodistill.cards.overview import metric_in_words
from p2pcodistill.core.telemetry.state.scores import ROWS_METRIC
from p2pcodistill.report.arms import ArmResult
from p2pcodistill.report.columns import Column, FittedTable
from p2pcodistill.report.fairness import obstacles
from p2pcodistill.report.figure_words import ABSENT
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.sample import CONFIDENCE, rows_needed, sample_in_words

_Pairs: TypeAlias = list[tuple[ArmResult, ArmResult]]
"""An arm and its baseline, for each seed."""
_MIN_CHANGE_RATIO = 0.001
_LARGE_CHANGE_RATIO = 0.05
"""Under a single seed, a smaller change may well reverse on other held-out rows."""
_UNCOUNTED = "The size of the validation is not known: log num_rows= with val_loss."
_OUTCOMES = {
    "worse": "ended worse than alone",
    "probably worse": "probably ended worse than alone",
    "diverged": "diverged",
    "better": "ended better than alone",
    "probably better": "probably ended better than alone",
    "tie": "tied with training alone",
}


def against_alone(arms: Sequence[ArmResult], baseline: str | None) -> list[dict[str, Any]]:
    """For `summary.json`: an entry for each site of each codistilled arm, against the lone arm `baseline`.

    Its figures are means over the seeds under which the site has finished in both. If the verdict is `unknown`, the
    entry says `why`.
    """
    pairs = _paired(arms, baseline)
    return [{"arm": name, "site": site, **_compare(site, of_site)} for (name, site), of_site in pairs.items()]


def _paired(arms: Sequence[ArmResult], baseline: str | None) -> dict[tuple[str, str], _Pairs]:
    lone = {arm.seed: arm for arm in arms if arm.name == baseline}
    pairs: dict[tuple[str, str], _Pairs] = {}
    for arm in arms:
        if arm.kind != "codistilled" or arm.seed not in lone:
            continue
        for site, history in arm.sites.items():
            of_site = pairs.setdefault((arm.name, site), [])
            both = history, lone[arm.seed].sites.get(site, SiteHistory())
            if all(each.reached_end and each.evaluations for each in both):
                of_site.append((arm, lone[arm.seed]))
    return pairs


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


def _compare(site: str, pairs: _Pairs) -> dict[str, Any]:
    runs = [(together.sites[site], alone.sites[site]) for together, alone in pairs]
    losses = _losses(site, pairs)
    sample = _sample(runs)
    outcome, why = verdict(losses, sample["count"] if sample else None), None
    has_diverged = any(not (ours.is_undefined or math.isfinite(ours.evaluations[-1][1])) for ours, _ in runs)
    if not has_diverged and any(run.is_undefined for both in runs for run in both):
        why = (
            "the validation figure is undefined there (NaN), as an AUC is on rows of one class: validate by a figure "
            "that every site has, such as the log loss"
        )
    elif outcome == "unknown":
        why = "training alone has diverged" if runs else "one of the two runs has not finished"
    elif outcome != "diverged":
        of_seeds = zip(pairs, losses, strict=True)
        why = next((why for pair, of in of_seeds for why in obstacles(site, *pair, verdict([of]))), None)
    return {
        "verdict": "unknown" if why else outcome,
        "why": why,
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
    """The means of the test figures that are defined in all `runs`, together and alone. They decide no verdict."""
    values: dict[str, list[tuple[float, float]]] = {}
    for together, alone in runs:
        if (ours := together.state.own_test) and (lone := alone.state.own_test):
            for name, value in ours.figures.items():
                if value is not None and (other := lone.figures.get(name)) is not None:
                    values.setdefault(name, []).append((value, other))
    tests = {
        name: {"together": fmean(pair[0] for pair in pairs), "alone": fmean(pair[1] for pair in pairs)}
        for name, pairs in values.items()
        if len(pairs) == len(runs)
    }
    return {"test": tests} if tests else {}


def verdict(losses: Sequence[tuple[float, float]], count: int | None = None) -> str:
    """One of `_OUTCOMES` or `unknown`, given a site's loss together and alone under each seed.

    It is a tie if the mean difference is tiny, or if a paired, one-sided t-test cannot tell it from the spread of the seeds.
    With few seeds, that test also misses large differences. These are probable if no seed speaks against them.
    Any gap is a tie if the losses rest on a `count` of rows or tokens that leaves it to chance.
    """
    from scipy.special import stdtrit  # late: most reports do without

    if not all(math.isfinite(together) for together, _ in losses):
        return "diverged"
    if not losses or not all(math.isfinite(alone) for _, alone in losses):
        return "unknown"
    if count and _is_left_to_chance(
        fmean(each for each, _ in losses), fmean(each for _, each in losses), count
    ):
        return "tie"
    differences = [together - alone for together, alone in losses]
    mean = fmean(differences)
    scale = fmean(abs(alone) for _, alone in losses)
    tiny = _MIN_CHANGE_RATIO * scale
    margin = 0.0
    if len(losses) > 1:
        margin = stdtrit(len(losses) - 1, CONFIDENCE) * stdev(differences) / math.sqrt(len(losses))
    direction = "better" if mean < 0 else "worse"
    if len(losses) == 1 and tiny < abs(mean) < _LARGE_CHANGE_RATIO * scale:
        return f"probably {direction}"
    if abs(mean) > max(tiny, margin):
        return direction
    is_contradicted = any(difference * mean < 0 and abs(difference) > tiny for difference in differences)
    if abs(mean) > _LARGE_CHANGE_RATIO * scale and not is_contradicted:
        return f"probably {direction}"
    return "tie"


def _is_left_to_chance(together: float, alone: float, count: int) -> bool:
    """Whether these losses differ, but on too few rows or tokens to tell them apart."""
    return abs(together - alone) > _MIN_CHANGE_RATIO * abs(alone) and count < rows_needed(together, alone)


def _means(histories: Sequence[SiteHistory], losses: Sequence[float]) -> dict[str, float]:
    """The last logged figures, without those that are not finite under every seed."""
    finals = [{"val_loss": loss, **run.final_metrics} for run, loss in zip(histories, losses, strict=True)]
    means = {name: fmean(of.get(name, math.nan) for of in finals) for final in finals[:1] for name in final}
    return {name: mean for name, mean in means.items() if math.isfinite(mean) and name != ROWS_METRIC}


def verdict_lines(entries: Sequence[Mapping[str, Any]], judge: str = "simulation") -> list[str]:
    """A line for each arm, which names the sites that were harmed first, and says what cannot be told."""
    arms = dict.fromkeys(entry["arm"] for entry in entries)
    lines = []
    for arm in arms:
        told = []
        for outcome, words in _OUTCOMES.items():
            if sites := [of["site"] for of in entries if of["arm"] == arm and of["verdict"] == outcome]:
                told.append(f"{sites_in_words(sites)} {words}")
        where = f" in the arm {arm}" if len(arms) > 1 else ""
        opening = f"In the arm {arm}" if where else "By the validation loss"
        sentences = [f"{opening}, {'; '.join(told)}."] if told else []
        untold = [of for of in entries if of["arm"] == arm and of["verdict"] == "unknown"]
        for why in dict.fromkeys(of["why"] for of in untold):
            named = sites_in_words([of["site"] for of in untold if of["why"] == why])
            sentences.append(
                f"The {judge} cannot tell whether {named} ended better than alone{where}, because {why}."
            )
        lines.append(" ".join(sentences))
    if judge == "node":  # a simulation has a table for the rest
        lines += filter(None, map(_basis, entries))
        lines += [
            f"The run took {of['whole_time_ratio']:.2f} times as long as alone, "
            f"and {of['time_ratio']:.2f} without its waiting."
            for of in entries
            if of["whole_time_ratio"] and of["time_ratio"]
        ]
    elif sites := [*dict.fromkeys(of["site"] for of in entries if _has_too_few(of))]:
        lines.append(
            f"At {sites_in_words(sites)}, the validation is so small that chance may explain the gap."
        )
    return lines


def _basis(entry: Mapping[str, Any]) -> str:
    """What a real site's verdict rests on."""
    if entry["verdict"] in ("unknown", "diverged"):
        return ""
    if entry["sample"] is None:
        told = _UNCOUNTED
    else:
        told = f"That rests on {sample_in_words(entry['sample'])}"
        if _has_too_few(entry):
            return f"{told}, so few that chance may explain the gap."
        told += "."
    seeds = f" With one seed, a change of under {_LARGE_CHANGE_RATIO:.0%} may be chance."
    return told + seeds * ("probably" in entry["verdict"])


def _has_too_few(entry: Mapping[str, Any]) -> bool:
    """Whether the sample is known to be too small for the gap."""
    if not entry["sample"] or entry["verdict"] in ("unknown", "diverged"):
        return False
    return _is_left_to_chance(
        entry["together"]["val_loss"], entry["alone"]["val_loss"], entry["sample"]["count"]
    )


def is_harmed(entry: Mapping[str, Any]) -> bool:
    """Whether the site has ended worse than alone, and neither its one seed nor its few rows may explain that."""
    is_of_one_seed = "probably" in entry["verdict"] and entry["num_seeds"] == 1
    return entry["verdict"].endswith(("worse", "diverged")) and not (is_of_one_seed or _has_too_few(entry))


def best_arms(entries: Sequence[Mapping[str, Any]], arms: Sequence[ArmResult]) -> list[str]:
    """The arms that are too close to the leading one to tell apart, with that one, and the cheapest first; none if no site
    has gained. An arm is not close if it harms more sites, or if only the leading one has a gain that is beyond chance."""
    ranks = _ranks(entries)
    if not ranks:
        return []
    lead, *others = sorted(ranks, key=ranks.__getitem__)
    sure = {of["arm"] for of in entries if of["verdict"] == "better"}
    close = [lead] + [
        arm
        for arm in others
        if ranks[arm][0] == ranks[lead][0]
        and (arm in sure or lead not in sure)
        and not _is_clearly_ahead(arms, lead, arm)
    ]
    ratios = {arm: [of["time_ratio"] for of in entries if of["arm"] == arm] for arm in close}
    return sorted(close, key=lambda arm: fmean(ratios[arm])) if all(map(all, ratios.values())) else close


def _ranks(entries: Sequence[Mapping[str, Any]]) -> dict[str, tuple[int, float]]:
    """For each arm in which a site has gained: how many it harms, and the mean share by which it changes the sites' losses.
    A site without a verdict counts as unchanged, and a harm that may be chance only counts by its size."""
    ranks = {}
    for arm in dict.fromkeys(of["arm"] for of in entries if of["verdict"].endswith("better")):
        own = [of for of in entries if of["arm"] == arm]
        losses = [
            (of["together"]["val_loss"], of["alone"]["val_loss"])
            for of in own
            if of["verdict"].endswith(("better", "worse"))
        ]
        ranks[arm] = (
            sum(map(is_harmed, own)),
            sum((ours - alone) / max(abs(ours), abs(alone)) for ours, alone in losses) / len(own),
        )
    return ranks


def _is_clearly_ahead(arms: Sequence[ArmResult], name: str, other: str) -> bool:
    """Whether a site ended `better` in the arm `name` than in the arm `other`."""
    return any(
        verdict(_losses(site, pairs)) == "better"
        for (arm, site), pairs in _paired(arms, other).items()
        if arm == name
    )


def sites_in_words(names: Sequence[str]) -> str:
    """Such as `sites 0, 1 and 2`."""
    if len(names) == 1:
        return f"site {names[0]}"
    return f"sites {', '.join(names[:-1])} and {names[-1]}"


def verdict_table(entries: Sequence[Mapping[str, Any]]) -> FittedTable:
    """A row for each entry, with all that the script has logged."""

    def cell(entry: Mapping[str, Any], name: str) -> str:
        together, alone = (
            f"{of[name]:#.4g}" if name in of else ABSENT for of in (entry["together"], entry["alone"])
        )
        return f"{together} ({alone})"

    keys = ["site", "verdict"]
    if len({entry["arm"] for entry in entries}) > 1:
        keys.insert(0, "arm")
    columns = [Column(key, [entry[key] for entry in entries], is_text=True) for key in keys]
    columns.append(Column("loss (alone)", [cell(entry, "val_loss") for entry in entries]))
    ratios = [f"{of['time_ratio']:.2f}" if of["time_ratio"] else ABSENT for of in entries]
    columns.append(Column("time / alone", ratios, leaves=1))
    metrics = dict.fromkeys(name for entry in entries for name in entry["together"] if name != "val_loss")
    for index, name in enumerate(metrics):
        columns.append(
            Column(f"{metric_in_words(name)} (alone)", [cell(of, name) for of in entries], leaves=-index)
        )
    caption = "One seed cannot tell a small difference from chance: add --seeds 0 1 2."
    if (num_seeds := max(entry["num_seeds"] for entry in entries)) > 1:
        caption = f"Means of {num_seeds} seeds. Their spread could explain a tie or a probable difference."
    if any(of["sample"] for of in entries):
        samples = [sample_in_words(of["sample"]) if of["sample"] else ABSENT for of in entries]
        columns.insert(len(keys), Column("rests on", samples, is_text=True))
    else:
        caption += f" {_UNCOUNTED}"
    return FittedTable("", columns, caption=caption)
