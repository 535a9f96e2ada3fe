"""The verdicts on a script's sites as sentences and as a table. Their entries come from `against_alone`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from p2pcodistill.cards.overview import metric_in_words
from p2pcodistill.report.columns import Column, FittedTable
from p2pcodistill.report.figure_words import ABSENT, number, significant_digits
from p2pcodistill.report.sample import sample_in_words
from p2pcodistill.report.significance import LARGE_GAP_RATIO, TOO_FEW_EXAMPLES, TOO_FEW_SEEDS

type _Entry = Mapping[str, Any]

MAX_LISTED_SITES = 8
"""A sentence or a last screen lists no more."""
MEASURED_HERE = "is measured on this machine, and decides nothing"
"""The legend of the relative time of a run in virtual time."""
_UNCOUNTED = "The size of the validation set is not known: log num_rows= with val_loss."
_OUTCOMES = {
    "diverged": "diverged",
    "worse": "ended worse",
    "probably worse": "probably ended worse",
    "better": "ended better",
    "probably better": "probably ended better",
    "tie": "tied",
    TOO_FEW_EXAMPLES: f"remained inconclusive ({TOO_FEW_EXAMPLES})",
    TOO_FEW_SEEDS: f"remained inconclusive ({TOO_FEW_SEEDS})",
}


def sites_in_words(names: Sequence[str]) -> str:
    """Such as `sites 0, 1 and 2`, or for many, `40 sites (0, 1, 2, ...)`."""
    if len(names) == 1:
        return f"site {names[0]}"
    if len(names) > MAX_LISTED_SITES:
        return f"{len(names)} sites ({', '.join(names[:3])}, ...)"
    return f"sites {', '.join(names[:-1])} and {names[-1]}"


def outcomes_in_words(outcomes: Mapping[str, str]) -> str:
    """Such as `site 1 ended worse; site 0 ended better`, given each site's outcome or the reason for its tie."""
    return "; ".join(
        f"{sites_in_words(sites)} {words}"
        for outcome, words in _OUTCOMES.items()
        if (sites := [site for site, own in outcomes.items() if own == outcome])
    )


def verdict_lines(entries: Sequence[_Entry], judge: str = "simulation") -> list[str]:
    """A line for each arm, which names the harmed sites first, and says why there is no verdict on others."""
    arms = dict.fromkeys(entry["arm"] for entry in entries)
    lines = []
    for arm in arms:
        own = [entry for entry in entries if entry["arm"] == arm]
        opening = (
            f"{arm} against the local-only baseline:" if len(arms) > 1 else "Against the local-only baseline,"
        )
        outcomes = outcomes_in_words({of["site"]: of["tie_reason"] or of["verdict"] for of in own})
        sentences = [f"{opening} {outcomes}."] if outcomes else []
        where = f" in the arm {arm}" if len(arms) > 1 else ""
        for why in dict.fromkeys(of["why"] for of in own if of["why"]):
            named = sites_in_words([of["site"] for of in own if of["why"] == why])
            sentences.append(
                f"The {judge} cannot tell whether {named} beat the local-only baseline{where}, because {why}."
            )
        lines.append(" ".join(sentences))
    if judge == "node":  # a simulation has a table for the rest
        lines += filter(None, map(_basis, entries))
        lines += [
            f"The run took {of['whole_time_ratio']:.2f} times as long as the baseline, "
            f"and {of['time_ratio']:.2f} without its waiting."
            for of in entries
            if of["whole_time_ratio"] and of["time_ratio"]
        ]
    return lines


def _basis(entry: _Entry) -> str:
    """What a real site's verdict rests on."""
    if entry["verdict"] in ("unknown", "diverged"):
        return ""
    size = f"The validation set has {sample_in_words(entry['sample'])}." if entry["sample"] else _UNCOUNTED
    seeds = f" With one seed, a change of under {LARGE_GAP_RATIO:.0%} may be chance."
    return size + seeds * ("probably" in entry["verdict"])


def verdict_table(
    entries: Sequence[_Entry],
    *,
    max_rows: int | None = None,
    has_reasons: bool = False,
    is_virtual: bool = False,
) -> FittedTable:
    """A row for each entry, with its validation and test metrics. Of more than `max_rows`, those that gain least.

    A table that `has_reasons` gives those for inconclusive results, which a terminal has in the sentences below.
    """
    arms = {entry["arm"] for entry in entries}
    caption = f"Arm: {', '.join(arms)}. " * (len(arms) == 1) + "In parentheses: the local-only baseline."
    if max_rows is not None and len(entries) > max_rows:
        caption = (
            f"{caption} These are the {max_rows} of {len(entries)} with the lowest gain; the report has all."
        )
        entries = sorted(entries, key=_gain)[:max_rows]

    def cell(ours: float | None, baseline: float | None) -> str:
        return f"{significant_digits(ours)} ({significant_digits(baseline)})"

    def outcome(entry: _Entry) -> str:
        reason = entry["tie_reason"]
        return "inconclusive" + f": {reason}" * has_reasons if reason else entry["verdict"]

    def logged(name: str) -> list[str]:
        return [cell(of["together"].get(name), of["alone"].get(name)) for of in entries]

    def tested(name: str) -> list[str]:
        found = [of.get("test", {}).get(name) for of in entries]
        return [cell(of["together"], of["alone"]) if of else ABSENT for of in found]

    columns = [Column("arm", [of["arm"] for of in entries], is_text=True)] if len(arms) > 1 else []
    columns += [
        Column("site", [of["site"] for of in entries], is_text=True),
        Column(
            "verdict",
            [*map(outcome, entries)],
            is_text=True,
        ),
        Column(
            "val set", [sample_in_words(of["sample"]) if of["sample"] else ABSENT for of in entries], leaves=2
        ),
        Column("val loss", logged("val_loss")),
    ]
    metrics = dict.fromkeys(name for of in entries for side in ("together", "alone") for name in of[side])
    for index, name in enumerate(name for name in metrics if name != "val_loss"):
        columns.append(Column(metric_in_words(name), logged(name), leaves=-index if index else 3))
    tests = dict.fromkeys(name for entry in entries for name in entry.get("test", ()))
    for index, name in enumerate(tests):
        columns.append(Column(f"test {metric_in_words(name)}", tested(name), leaves=-index if index else 4))
    columns.append(Column("relative\ntime", [number(of["time_ratio"], 2) for of in entries], leaves=-1))
    if (num_seeds := max(entry["num_seeds"] for entry in entries)) > 1:
        caption += f" Means of {num_seeds} seeds."
    if is_virtual and any(of["time_ratio"] for of in entries):
        caption += f" The relative time {MEASURED_HERE}."
    if not any(of["sample"] for of in entries):
        caption += f" {_UNCOUNTED}"
    return FittedTable("", columns, caption=caption)


def _gain(entry: _Entry) -> float:
    """Lowest for a site without a finite loss."""
    ours, baseline = (entry[side].get("val_loss") for side in ("together", "alone"))
    return float("-inf") if ours is None else (baseline - ours) / abs(baseline) if baseline else 0.0
