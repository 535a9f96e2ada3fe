"""Costs and benefits of some topologies for sixteen sites, with equal connections and with one slow one.

The runs are in virtual time, without training: each site publishes checkpoints of the size of a real model's, and passes on
what it has learnt. A site's upload is shared evenly by its students, its download by its teachers.
`python -m benchmarks.topologies docs/images/topologies.png` draws the figure for `simulations/RESULTS.md`
(takes a while, and 10 GB of memory).
"""

from __future__ import annotations

import argparse
import itertools
import json
from collections.abc import Mapping, Sequence
from pathlib import Path

from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.core.topology.graph import Topology
from p2pcodistill.report.html import figures
from p2pcodistill.simulation.processes.links import neighbour_pairs
from p2pcodistill.simulation.processes.shaping import LinkShape
from p2pcodistill.simulation.synthetic.run import SyntheticRun
from p2pcodistill.simulation.synthetic.site import SyntheticModel, SyntheticSchedule

SPECS = (
    "ring:16",
    "random-regular:16,3",
    "torus:4x4",
    "hypercube:4",
    "exponential:16",
    "one-peer-exponential:16",
    "star:16",
)
MEMBERS = tuple(f"{index:02d}" for index in range(16))
THIN_SITE = MEMBERS[5]
"""Not the hub of the star."""
LINE_MBIT, THIN_LINE_MBIT, LATENCY_MS = 100.0, 5.0, 20.0
MODEL = SyntheticModel.of(100_000_000, keyframe_ratio=1.6)
SCHEDULE = SyntheticSchedule(num_versions=100, interval_steps=100, step_time_s=0.5, first_step=100)
EXCHANGE_S = SCHEDULE.interval_steps * SCHEDULE.step_time_s
LINE_CLASSES = {
    f"all sites have {LINE_MBIT:g} Mbit/s": dict.fromkeys(MEMBERS, LINE_MBIT),
    f"one site has only {THIN_LINE_MBIT:g} Mbit/s": dict.fromkeys(MEMBERS, LINE_MBIT)
    | {THIN_SITE: THIN_LINE_MBIT},
}
Figures = dict[str, float | None]
_PANELS = {
    "upload_mb": ("Upload of the busiest site", "MB per exchange", 1.0),
    "everyone_knows_s": ("All learnt from all", "minutes until then", 60.0),
    "staleness_exchanges": ("Stalest teacher", "exchanges behind, mean over time", 1.0),
}
"""Title, unit, and the number of measured units in one of these."""
_OFFSET = 0.19


def main() -> None:
    """Print the figures of each topology and set of connections, one JSON object per line, and draw them."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("picture", nargs="?", type=Path, help="PNG file to draw the figures to")
    options = parser.parse_args()
    results: dict[str, list[Figures]] = {}
    for spec in SPECS:
        topology = build_topology(spec, MEMBERS)
        for lines, mbit_of in LINE_CLASSES.items():
            measured = measure(topology, mbit_of)
            print(json.dumps({"topology": spec, "lines": lines} | measured), flush=True)
            results.setdefault(spec, []).append(measured)
    if options.picture is not None:
        draw(results, options.picture)


def shapes(
    topology: Topology, mbit_of: Mapping[str, float]
) -> dict[tuple[str, str], tuple[LinkShape, LinkShape]]:
    """The links between sites with these connections, each shared evenly by a site's students, and by its teachers."""

    def shape(sender: str, receiver: str) -> LinkShape:
        up_mbit = mbit_of[sender] / len(topology.students_of(sender))
        down_mbit = mbit_of[receiver] / len(topology.teachers_of(receiver))
        return LinkShape(min(up_mbit, down_mbit), latency_ms=LATENCY_MS)

    return {(a, b): (shape(a, b), shape(b, a)) for a, b in neighbour_pairs(topology)}


def measure(topology: Topology, mbit_of: Mapping[str, float]) -> Figures:
    """Measure one run. Staleness counts from the second half on, when all first keyframes should have arrived."""
    run = SyntheticRun(topology, MODEL, SCHEDULE, shapes=shapes(topology, mbit_of), keep_curves=True)
    until_s = SCHEDULE.num_versions * EXCHANGE_S + EXCHANGE_S
    run.run(until_s)
    sent = dict.fromkeys(topology.members, 0)
    for (sender, _), num_bytes in run.bytes_by_link().items():
        sent[sender] += num_bytes
    behind = [mean_from(edge.curve, until_s / 2) for edge in run.steps_behind.edges.values()]
    per_exchange_mb = 1 / (SCHEDULE.num_versions * 1e6)
    return {
        "upload_mb": round(max(sent.values()) * per_exchange_mb, 1),
        "mean_upload_mb": round(sum(sent.values()) / len(sent) * per_exchange_mb, 1),
        "everyone_knows_s": None if run.spread.complete_s is None else round(run.spread.complete_s, 1),
        "num_edges_in_use": len(behind),
        "staleness_exchanges": round(max(behind) / SCHEDULE.interval_steps, 2),
        "mean_staleness_exchanges": round(sum(behind) / len(behind) / SCHEDULE.interval_steps, 2),
    }


def mean_from(curve: Sequence[tuple[float, int]], start_s: float) -> float:
    """The mean over time of the step function `curve`, from `start_s` to its end."""
    total = duration_s = 0.0
    for (from_s, value), (to_s, _) in itertools.pairwise(curve):
        elapsed_s = to_s - max(from_s, start_s)
        if elapsed_s > 0:
            total, duration_s = total + value * elapsed_s, duration_s + elapsed_s
    return total / duration_s if duration_s else float(curve[-1][1])


def draw(results: Mapping[str, Sequence[Figures]], path: Path) -> None:
    """Draw a row for each topology, a panel for each figure, and a colour for each set of connections."""
    with figures.style():
        figure, panels = figures.new_figure(9.6, 4.3, num_columns=len(_PANELS), width_ratios=(1, 1, 1))
        rows = range(len(results) - 1, -1, -1)
        for axes, (key, (title, unit, per_unit)) in zip(panels, _PANELS.items(), strict=True):
            for index, (colour, lines) in enumerate(zip(figures.SITE_COLOURS, LINE_CLASSES, strict=False)):
                values = [(measured[index][key] or 0.0) / per_unit for measured in results.values()]
                heights = [row + _OFFSET * (1 - 2 * index) for row in rows]
                axes.barh(heights, values, height=2 * _OFFSET, color=colour, label=lines)
                for value, height in zip(values, heights, strict=True):
                    axes.annotate(
                        f"{value:.2g}" if value < 10 else f"{value:.0f}",
                        (value, height),
                        (3, 0),
                        textcoords="offset points",
                        va="center",
                        fontsize=8,
                    )
            axes.set_title(title)
            axes.set_xlabel(unit)
            axes.margins(x=0.16)
            axes.grid(False, axis="y")
            axes.set_yticks(rows, list(results) if axes is panels[0] else [""] * len(results))
            axes.tick_params(axis="y", length=0)
        figure.legend(*panels[0].get_legend_handles_labels(), loc="outside lower center", ncols=2)
        figures.save_png(figure, path)


if __name__ == "__main__":
    main()
