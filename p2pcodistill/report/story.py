"""What happened in a simulation, in three plain lines for somebody who has seen none before."""

from __future__ import annotations

import math
from statistics import mean

from p2pcodistill.cards.overview import metric_in_words
from p2pcodistill.core.words import counted
from p2pcodistill.report.arms import KINDS, Kind
from p2pcodistill.report.figure_words import byte_count, score
from p2pcodistill.report.main_metric import NAMED_LOSSES
from p2pcodistill.report.significance import Paired, may_be_harmed, verdicts
from p2pcodistill.report.summary import Summary
from p2pcodistill.report.table import has_pooled_read_less
from p2pcodistill.report.verdict_text import outcomes_in_words, verdict_lines


def story(summary: Summary) -> list[str]:
    """How the sites did together, how one with all their data did, and what the exchange cost.

    Args:
        summary: What `summarise` returned.

    Returns:
        Three lines. None at all unless the run has one arm of each kind, the pooled one has the data of the others, and
        all have finished. For a script, the verdict on each site instead.
    """
    if "against_alone" in summary:
        return verdict_lines(summary["ways"])
    arms = summary["arms"]
    if (
        not summary["has_gap"]
        or len({arm["name"] for arm in arms}) != len(KINDS)
        or None in summary["final_val_loss"].values()
        or not all(site["finished"] for arm in arms for site in arm["sites"].values())
    ):
        return []
    return [_together(summary), _pooled(summary), _cost(summary)]


def harmed_sites(summary: Summary) -> list[str]:
    """A line that names the sites of a scenario that a mean would hide: those that ended worse than their baseline."""
    compared, losses, counts = summary["compared_arms"], {}, {}
    for arm in summary["arms"]:
        for site, of in arm["sites"].items():
            if of["finished"]:  # a loss that is not finite is stored as None
                loss = of["final_val_loss"]
                losses[arm["name"], site, arm["seed"]] = math.nan if loss is None else loss
                if arm["name"] == compared.get("codistilled") and of["num_held_out"]:
                    counts[site] = of["num_held_out"]
    pairs: dict[str, list[tuple[float, float]]] = {}
    for (name, site, seed), loss in losses.items():
        alone = losses.get((compared.get("alone"), site, seed))
        if name == compared.get("codistilled") and alone is not None and math.isfinite(alone):
            pairs.setdefault(site, []).append((loss, alone))
    family = {site: Paired(of, counts.get(site)) for site, of in pairs.items()}
    harmed = {
        site: "probably worse" if found.tie_reason else found.outcome
        for site, found in verdicts(family, num_sites=len(family)).items()
        if may_be_harmed(family[site], found) or found.outcome == "probably worse"
    }
    if not harmed:
        return []
    sample = f" A site has at least {counted(min(counts.values()), 'validation example')}." if counts else ""
    return [
        f"{compared['codistilled']} against the local-only baseline: {outcomes_in_words(harmed)}.{sample}"
    ]


def _metric(summary: Summary) -> str | None:
    """The task's own metric, if all arms have it."""
    return None if None in summary["final_metric"].values() else str(summary["main_metric"])


def _figure(summary: Summary, kind: Kind) -> str:
    if metric := _metric(summary):
        return score(metric, summary["final_metric"][kind])
    return f"{summary['final_val_loss'][kind]:.3f}"


def _together(summary: Summary) -> str:
    how = "With the global model" if summary["has_global_model"] else "Learning from each other"
    together, alone, unit = _figure(summary, "codistilled"), _figure(summary, "alone"), summary["loss_unit"]
    name = metric_in_words(_metric(summary) or (unit if unit in NAMED_LOSSES else "loss"))
    hint = "" if _metric(summary) else " Lower is better."
    return f"{how}, the sites' {name} is {together}; alone, it is {alone}.{hint}"


def _pooled(summary: Summary) -> str:
    caveat = ", but has read it less often" if has_pooled_read_less(summary) else ""
    return f"One site with everybody's data reaches {_figure(summary, 'pooled')}{caveat}."


def _cost(summary: Summary) -> str:
    sent = mean(
        site["bytes_sent"]
        for arm in summary["arms"]
        if arm["kind"] == "codistilled"
        for site in arm["sites"].values()
    )
    traffic = f"sent {byte_count(round(sent)) if sent else 'nothing'}"
    if (ratio := summary["seconds_ratio_vs_alone"]) is None:
        return f"A site kept its data, and {traffic}."
    return f"A site kept its data, {traffic}, and trained {ratio:.1f} times as long as alone."
