"""`photo_graphs`: what the number of sites on a ring does to the accuracy and the upload of sites that average.

    python -m benchmarks photo_graphs DATA [GRAPH ...] [SEED ...]

The sites and DATA are those of `photos`, with 500 photos each. They run in virtual time, where a checkpoint comes about five
steps late, and where a validation takes no time. By default, all `GRAPHS` run with the seed 0. A site on a ring
takes about a minute of one core.
"""

from __future__ import annotations

import itertools
import json
import statistics
import sys
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Any

from benchmarks.figure import print_figure
from benchmarks.learning.photo_site import PhotoSite
from benchmarks.learning.photos import Job, deal, read_photos
from p2pcodistill.assembly.config import CodistillationConfig
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.link_shape import LinkShape

GRAPHS = ("ring-4", "ring-16")
JOB = Job(num_photos=500)
_STEP_S = 0.05
_LINK = LinkShape(bandwidth_mbit=1, latency_ms=40, jitter_ms=4)


def measure(folder: Path, data: dict[str, Any], graph: str, seed: int) -> tuple[list[float], list[int]]:
    """Each site's test accuracy on its own mix of classes, and all that it has sent."""
    kind, count = graph.split("-")
    job = replace(JOB, num_sites=int(count))
    names = job.sites
    deal(folder, data, job, seed, pools=False)
    sites: dict[str, PhotoSite] = {}
    copies = Copies(
        build_topology(kind, names),
        lambda name, join: sites.setdefault(name, PhotoSite(folder / f"{name}.json", join)),
        codistillation=CodistillationConfig(
            exchange_interval_steps=JOB.interval_steps, averaging_share="auto"
        ),
        step_time_s=_STEP_S,
        shapes=dict.fromkeys(itertools.combinations(names, 2), (_LINK, _LINK)),
    )
    copies.run()
    for site in sites.values():
        site.test()
    nodes = copies.network.sites
    return (
        [round(json.loads((folder / f"{name}.json").read_text())["own"], 4) for name in names],
        [sum(link.wire_from(name).num_bytes_sent for link in nodes[name].links.values()) for name in names],
    )


def main(arguments: list[str]) -> None:
    """Train on the named graphs with each seed."""
    if not arguments:
        raise SystemExit(__doc__)
    data, words = read_photos(arguments[0]), arguments[1:]
    if unknown := [word for word in words if word not in GRAPHS and not word.isdecimal()]:
        raise SystemExit(f"{unknown[0]!r} is no seed, and none of {', '.join(GRAPHS)}")
    seeds = [int(word) for word in words if word.isdecimal()] or [0]
    on = f"virtual time, CIFAR-10 at 16 x 16 pixels, {len(data['test_y'])} test photos"
    for seed, graph in itertools.product(seeds, [word for word in words if word in GRAPHS] or GRAPHS):
        with tempfile.TemporaryDirectory() as folder:
            own, sent = measure(Path(folder), data, graph, seed)
        mean, unit = round(statistics.fmean(own), 4), "test accuracy on the site's own mix of classes"
        print_figure("photo_graphs", mean, unit, on=on, case=f"{graph} seed {seed}", own=own, bytes=sent)


if __name__ == "__main__":
    main(sys.argv[1:])
