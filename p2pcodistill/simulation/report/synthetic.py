"""A run without training: its result as the simulation hands it over, and what `summary.json` holds of it."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias

from pydantic import TypeAdapter

from p2pcodistill.report.columns import Column, FittedTable
from p2pcodistill.report.figure_words import byte_count, number, percent
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.html.edges import EdgeResult
from p2pcodistill.report.steps_behind import mean_over_time
from p2pcodistill.report.summary import Summary, mean_of_all

Curve: TypeAlias = list[list[float]]
"""Rows of a time in seconds, and the values at that time."""
_FIGURES = (
    "mean_steps_behind",
    "up_to_date_ratio",
    "everyone_knows_everyone_s",
    "known_ratio",
    "delivered_ratio",
    "bytes_sent",
    "virtual_s",
)


@dataclass(frozen=True, slots=True)
class SyntheticSite:
    """One site at the end. `faults` are (kind, completed steps)."""

    name: str
    num_steps: int
    finished: bool
    num_node_starts: int
    faults: tuple[tuple[str, int], ...]
    num_bytes_sent: int

    def history(self) -> SiteHistory:
        """The part of a site's history that exists without training."""
        return SiteHistory(
            num_steps=self.num_steps,
            finished=self.finished,
            num_node_starts=self.num_node_starts,
            faults=list(self.faults),
        )


@dataclass(frozen=True, slots=True)
class SyntheticResult:
    """One run without training, under one seed. Seconds are virtual, and sites and edges are in member order.

    A student is *behind* by the steps to the newest checkpoint that its teacher has published. A site *knows of* another if
    something of that site has gone into its checkpoints, over however many sites.
    """

    seed: int
    topology: str
    diameter: int | None
    """The longest of all shortest paths from teacher to student; None if there is a pair without a path."""
    num_steps: int
    exchange_interval_steps: int
    virtual_s: float
    processor_s: float
    num_events: int
    """Callbacks of the clock."""
    num_deliveries: int
    """Versions that came into use at students, each counted once per student."""
    num_due_deliveries: int
    """What `num_deliveries` would be if every student had used every version of its teachers."""
    num_resent_bytes: int
    """Bytes of frames that were fetched more than once."""
    is_complete: bool
    """Whether every student has the last version of each of its teachers."""
    sites: tuple[SyntheticSite, ...]
    edges: tuple[EdgeResult, ...]
    seconds_at_steps_behind: tuple[tuple[int, float], ...]
    """How long edges were so many steps behind, all edges together."""
    steps_behind: Curve
    """(seconds, mean over edges, maximum over edges)."""
    known: Curve
    """(seconds, share of the sites that know of an origin: mean over origins, slowest origin, fastest origin)."""
    known_ratio: float
    everyone_knows_everyone_s: float | None
    by_hops: tuple[tuple[int, int, float, float, float], ...]
    """(hops, number of pairs that first came to know of each other over so many, seconds until the first, the mean and the
    last of them did)."""
    arrivals_s: tuple[tuple[float | None, ...], ...] = ()
    """When each site (row) first knew of each origin (column); None: never. Empty for many sites."""

    @property
    def mean_steps_behind(self) -> float | None:
        """Mean over time and edges."""
        return mean_over_time(dict(self.seconds_at_steps_behind))

    @property
    def up_to_date_ratio(self) -> float | None:
        """Share of the time, over all edges, in which students were less than an exchange behind."""
        interval_steps = self.exchange_interval_steps
        return mean_over_time(dict(self.seconds_at_steps_behind), lambda steps: steps < interval_steps)

    @property
    def num_bytes_sent(self) -> int:
        """By all sites."""
        return sum(site.num_bytes_sent for site in self.sites)

    def to_json(self) -> str:
        """One object, to be read by `from_json`."""
        return json.dumps(dataclasses.asdict(self), allow_nan=False)

    @classmethod
    def from_json(cls, text: str) -> SyntheticResult:
        """The inverse of `to_json`."""
        return TypeAdapter(cls).validate_json(text)


def summarise_synthetic(scenario_name: str, results: Sequence[SyntheticResult]) -> Summary:
    """What `summary.json` holds for a scenario without training. `results` has one for each seed, at least one.

    Each figure is the mean over seeds, None if it is None for one of them; `by_seed` has those of each seed:

    - `mean_steps_behind`: how many steps students were behind the newest checkpoint that their teacher had published, mean
      over time and edges; `up_to_date_ratio`: share of the time in which they were less than an exchange behind.
    - `everyone_knows_everyone_s`: when something of every site had gone into every other's checkpoints; `known_ratio`: the
      share of all pairs for which it had at the end; `max_hops` and `diameter`: the longest path over which sites first came
      to know of each other, and the longest in the graph.
    - `delivered_ratio`: versions that came into use at students / all that their teachers published (the others were
      overtaken).
    - `bytes_sent`, `bytes_resent`: of all sites; `bytes_per_link`: least, median and most that a teacher's site sent to a
      student's.
    - `virtual_s`, `processor_s`: how long it took the sites, and this machine.
    """
    first = results[0]
    by_seed = [_figures(result) for result in results]
    return {
        "scenario": scenario_name,
        "topology": first.topology,
        "num_sites": len(first.sites),
        "num_edges": len(first.edges),
        "num_steps": first.num_steps,
        "seeds": [result.seed for result in results],
        **{name: mean_of_all([figures[name] for figures in by_seed]) for name in _FIGURES},
        "by_seed": by_seed,
    }


def _figures(result: SyntheticResult) -> dict[str, Any]:
    per_link = sorted(edge.num_bytes for edge in result.edges) or [0]
    return {
        "seed": result.seed,
        "mean_steps_behind": result.mean_steps_behind,
        "up_to_date_ratio": result.up_to_date_ratio,
        "everyone_knows_everyone_s": result.everyone_knows_everyone_s,
        "known_ratio": result.known_ratio,
        "max_hops": max((row[0] for row in result.by_hops), default=0),
        "diameter": result.diameter,
        "delivered_ratio": result.num_deliveries / result.num_due_deliveries
        if result.num_due_deliveries
        else None,
        "num_deliveries": result.num_deliveries,
        "bytes_sent": result.num_bytes_sent,
        "bytes_resent": result.num_resent_bytes,
        "bytes_per_link": {
            "least": per_link[0],
            "median": per_link[len(per_link) // 2],
            "most": per_link[-1],
        },
        "num_faults": sum(len(site.faults) for site in result.sites),
        "is_complete": result.is_complete,
        "virtual_s": result.virtual_s,
        "processor_s": result.processor_s,
        "num_events": result.num_events,
    }


def synthetic_headline(summary: Summary) -> str:
    """The outcome in a few plain sentences."""
    first = summary["by_seed"][0]
    sentences = []
    if summary["mean_steps_behind"] is None:
        sentences.append(
            "Teachers' checkpoints only arrived after training had ended."
            if all(seed["num_deliveries"] for seed in summary["by_seed"])
            else "No student ever received a teacher's checkpoint."
        )
    else:
        sentences.append(
            f"Students were {number(summary['mean_steps_behind'], 1)} steps behind their teachers on average, and less than "
            f"one exchange behind for {percent(summary['up_to_date_ratio'])} of the time."
        )
    if summary["everyone_knows_everyone_s"] is not None:
        diameter = "" if first["diameter"] is None else f" (the diameter of the graph is {first['diameter']})"
        sentences.append(
            f"Knowledge from every site had reached every other after {seconds(summary['everyone_knows_everyone_s'])}, "
            f"over at most {first['max_hops']} hops{diameter}."
        )
    else:
        sentences.append(
            f"At the end, {share(summary['known_ratio'])} of all pairs of sites knew of each other."
        )
    per_link = first["bytes_per_link"]
    sentences.append(
        f"Each link carried {byte_count(per_link['median'])} one way (median; "
        f"{byte_count(per_link['least'])} to {byte_count(per_link['most'])})."
    )
    if not all(seed["is_complete"] for seed in summary["by_seed"]):
        sentences.append("Not every student got the last version of each of its teachers.")
    if len(summary["seeds"]) > 1:
        sentences.append(f"Times and shares are means of {len(summary['seeds'])} seeds.")
    return " ".join(sentences)


def synthetic_table(summary: Summary) -> FittedTable:
    """A line per seed; the headline is the caption."""
    seeds = summary["by_seed"]
    columns = [
        Column("seed", [str(of["seed"]) for of in seeds]),
        Column("steps\nbehind", [number(of["mean_steps_behind"], 1) for of in seeds]),
        Column("up to\ndate", [percent(of["up_to_date_ratio"]) for of in seeds], leaves=7),
        Column("all know\nall after", [_known_after(of) for of in seeds]),
        Column("most\nhops", [str(of["max_hops"]) for of in seeds], leaves=5),
        Column("deli-\nvered", [f"{of['num_deliveries']:,}" for of in seeds], leaves=3),
        Column("of all\nversions", [percent(of["delivered_ratio"]) for of in seeds], leaves=6),
        Column("sent", [byte_count(of["bytes_sent"]) for of in seeds], leaves=8),
        Column("sent\nagain", [byte_count(of["bytes_resent"]) for of in seeds], leaves=2),
        Column("virtual\ntime", [seconds(of["virtual_s"]) for of in seeds], leaves=4),
        Column("processor\ntime", [seconds(of["processor_s"]) for of in seeds], leaves=1),
    ]
    title = f"{summary['scenario']}: {summary['num_sites']} sites, {summary['topology']}, {summary['num_steps']} steps"
    return FittedTable(title, columns, caption=synthetic_headline(summary))


def _known_after(figures: Mapping[str, Any]) -> str:
    known_s = figures["everyone_knows_everyone_s"]
    return f"{share(figures['known_ratio'])} know" if known_s is None else seconds(known_s)


def share(ratio: float) -> str:
    """A share in percent, which is only 100% if it is complete."""
    return percent(ratio) if ratio == 1 or ratio < 0.99 else percent(min(ratio, 0.9999), 2)


def seconds(duration_s: float) -> str:
    """A duration in a suitable unit."""
    if duration_s < 120:
        return f"{duration_s:.1f} s"
    if duration_s < 7200:
        return f"{duration_s / 60:.1f} min"
    return f"{duration_s / 3600:.1f} h"
