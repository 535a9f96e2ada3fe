"""`weak_links`: what a slow upload costs four equal sites on a ring, at real nodes, with ten million weights.

    python -m benchmarks weak_links DATA [--seeds 0 1 2] [--transfers 0.1 1 4] [--ways alone flower waiting averaged]

DATA is as for `photos`. `waiting` is `--average --wait`, and `averaged`, which only runs if it is named, `--average`.
An interval is a thirtieth of the run. A first run without a limit measures the usual delta frame. The upload is then limited
so that this frame takes `--transfers` intervals to reach both neighbours. `--frame-bytes` replaces that run.
The measured median, `transfer_intervals`, is lower: a limit lets 0.25 s of its rate and the last chunk pass at once, which
is most of a tiny frame, and the weakest link gets coarser frames.

Steps are stretched to a set time, which is therefore the time of training alone. `overrun` is the share of it by which the
processor was too slow for that. Exchanges need the processor, too: `cores` is how many the run would keep busy in that time.
Unless the machine has more, the benchmark measures the processor, so raise `--step-ms`.

Flower's rounds are synchronous, so its error does not depend on the link. It runs once without a limit, and its time is
computed: the steps plus its uploads at the same rate. That favours it, as downloads and the server cost nothing.
"""

from __future__ import annotations

import argparse
import itertools
import json
import statistics
import sys
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from benchmarks.figure import print_figure
from benchmarks.learning.photos import Job, deal, read_photos
from benchmarks.learning.wide_photo_site import WideSite
from benchmarks.sites.processes import FLOWER, ROOT, run_flower, run_modules, traffic_of
from benchmarks.sites.site_pair import write_node_files
from p2pcodistill.core.telemetry.log import EventTail

NUM_INTERVALS = 30
FLOWER_ROUNDS = (30, 5)
"""As many as the nodes plan, and few, for a weak link."""
FLAGS = {"waiting": ["--average", "--wait", "3600"], "averaged": ["--average"]}
Figures = dict[str, float]


def exchanges_in(events: Sequence[Mapping[str, Any]], num_neighbours: int) -> Figures:
    """What a node's log says of its exchanges. Checkpoints and means count for each neighbour.

    `waiting` is a share of the time from the end of the wait for the first checkpoints to the site's last exchange."""

    def named(name: str) -> list[Mapping[str, Any]]:
        return [each for each in events if each["event"] == name]

    published = named("frame-published")
    last_step = max(each["step"] for each in published)
    first_s, last_s = (
        published[0]["time_unix_s"],
        next(each["time_unix_s"] for each in published if each["step"] == last_step),
    )
    waited_s = 0.0
    # A wait may go through several phases before it ends.
    waits = [each for each in events if each["event"] in ("teachers-awaited", "wait-ended")]
    for wait, following in itertools.pairwise(waits):
        if wait.get("phase") in ("start", "keyframe"):
            first_s = following["time_unix_s"]
        elif wait.get("phase") not in (None, "end"):
            waited_s += following["time_unix_s"] - wait["time_unix_s"]
    loaded = {
        (each["teacher"], each["teacher_step"])
        for each in named("teacher-swapped")
        if each["step"] < last_step
    }
    sizes = [each["num_bytes"] for each in published if each["kind"] == "delta"]
    durations_s = [each["duration_s"] for each in named("frame-fetched") if each["kind"] == "delta"]
    return {
        "exchanges": len(loaded) / num_neighbours,
        "means": len(named("weights-averaged")) / num_neighbours,
        "waiting": waited_s / (last_s - first_s) if waited_s else 0.0,
        "keyframe_bytes": published[0]["num_bytes"],
        "frame_bytes": statistics.median(sizes or [0]),
        "transfer_s": statistics.median(durations_s or [0]),
    }


def measure(data: dict[str, Any], job: Job, seed: int, way: str, mbit: float | None = None) -> Figures:
    """The means over the sites of one run."""
    with tempfile.TemporaryDirectory() as name:
        folder, module = Path(name), WideSite.__module__
        deal(folder, data, job if way in FLAGS else replace(job, step_ms=(0, 0)), seed, pools=False)
        results = [folder / f"{site}.json" for site in job.sites]
        processor_s = 0.0
        if way == "alone":
            for site in map(WideSite, results):
                while site.update():
                    pass
                site.test()
        elif way == "flower":
            rounds = {
                "codistillation": {"exchange_interval_steps": job.interval_steps},
                "training": {"num_steps": job.num_steps},
            }
            write_node_files(folder, module, rounds, sites=job.sites)
            run_flower(folder, module, results)
        else:
            limit = {} if mbit is None else {"max_upload_mbit": mbit}
            write_node_files(folder, module, {"topology": "ring", **limit}, sites=job.sites)
            nodes = [
                ["p2pcodistill", "node", str(each.with_suffix(".toml")), *FLAGS[way]] for each in results
            ]
            processor_s = run_modules(nodes, folder, {"PYTHONPATH": str(ROOT)})
            print((folder / "output.log").read_text()[-4000:], file=sys.stderr)
        sites = [json.loads(each.read_text()) | traffic_of(each.with_suffix("")) for each in results]
        for figures, own in zip(sites, job.sites, strict=True) if way in FLAGS else ():
            figures.update(
                exchanges_in([*EventTail(folder / own / "events.jsonl").read()], _neighbours_of(job))
            )
    means = {key: statistics.fmean(each[key] for each in sites if key in each) for key in sites[0]}
    return means | {"processor_s": processor_s}


def _neighbours_of(job: Job) -> int:
    return min(2, job.num_sites - 1)


def _parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("data")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0])
    parser.add_argument("--transfers", type=float, nargs="+", default=[0.1, 1, 4])
    parser.add_argument(
        "--ways", nargs="+", choices=["alone", "flower", *FLAGS], default=["alone", "flower", "waiting"]
    )
    parser.add_argument("--frame-bytes", type=float)
    for flag, default in {"--sites": 4, "--width": 2688, "--interval-steps": 10, "--step-ms": 3000}.items():
        parser.add_argument(flag, type=int, default=default)
    options = parser.parse_args(arguments)
    if "flower" in options.ways and not FLOWER.exists():
        parser.error("Flower is missing: name the other --ways, or install it with make .venv-peers/.ready")
    return options


def main(arguments: Sequence[str]) -> None:
    """Make the runs with each seed."""
    options = _parse(arguments)
    data, num_steps = read_photos(options.data), NUM_INTERVALS * options.interval_steps
    job = Job(
        num_sites=options.sites,
        num_steps=num_steps,
        step_ms=(options.step_ms, options.step_ms),
        rate=0.005,
        width=options.width,
    )
    alone_s = num_steps * options.step_ms / 1000
    interval_s = alone_s / NUM_INTERVALS

    def tell(case: str, seed: int, found: Figures, **more: float) -> None:
        on = f"CIFAR-10 at 16 pixels, {job.num_sites} sites, {found['num_weights']:.0f} weights"
        on += f", {num_steps} steps of {options.step_ms} ms"
        details: dict[str, Any] = {key: round(value, 4) for key, value in more.items()}
        print_figure(
            "weak_links",
            round(1 - found["all"], 4),
            "test error",
            on=on,
            case=f"{case} seed {seed}",
            **details,
        )

    def at_nodes(way: str, link: str, seed: int, mbit: float | None) -> Figures:
        found = measure(data, job, seed, way, mbit)
        kept = ("work", "exchanges", "means", "waiting", "bytes", "frame_bytes", "keyframe_bytes")
        tell(
            f"{way}-{link}",
            seed,
            found,
            time=found["training_s"] / alone_s,
            time_with_ending=found["seconds"] / alone_s,
            overrun=found["overrun_s"] / alone_s,
            cores=found["processor_s"] / alone_s,
            transfer_intervals=found["transfer_s"] / interval_s,
            **{key: found[key] for key in kept} | ({"mbit": mbit} if mbit else {}),
        )
        return found

    frame_bytes = (
        options.frame_bytes or at_nodes("waiting", "unlimited", options.seeds[0], None)["frame_bytes"]
    )
    # In percent of an interval, as the name of a case cannot have a point.
    links = {
        f"{100 * each:.0f}%": 8e-6 * _neighbours_of(job) * frame_bytes / (each * interval_s)
        for each in options.transfers
    }
    for seed, way in itertools.product(options.seeds, options.ways):
        if way == "alone":
            tell(way, seed, measure(data, job, seed, way))
        elif way == "flower":
            for num_rounds in FLOWER_ROUNDS:
                found = measure(data, replace(job, interval_steps=num_steps // num_rounds), seed, way)
                for link, mbit in links.items():
                    upload_s = 8e-6 * found["bytes"] / mbit
                    time, waiting = 1 + upload_s / alone_s, upload_s / (alone_s + upload_s)
                    tell(
                        f"flower{num_rounds}-{link}",
                        seed,
                        found,
                        time=time,
                        waiting=waiting,
                        bytes=found["bytes"],
                        mbit=mbit,
                    )
        else:
            for link, mbit in links.items():
                at_nodes(way, link, seed, mbit)


if __name__ == "__main__":
    main(sys.argv[1:])
