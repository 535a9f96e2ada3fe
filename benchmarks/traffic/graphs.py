"""`graphs`: what graphs and a schedule give their sites, and what these send.

    python -m benchmarks graphs text
    python -m benchmarks graphs photos DATA
    python -m benchmarks graphs digits

`text` is `p2pcodistill simulate graphs`, whose four sites only codistil. In `photos`, eight sites of unequal size and with
skewed labels run `--average --wait`; their DATA is that of the benchmark `photos`, and `pair` divides them into four pairs.
In `digits`, 16 sites with 60 of scikit-learn's digits each do the same, also with one peer at a time.
All run in virtual time with three seeds, and frames come some steps late. The same command with the same code resumes.
"""

from __future__ import annotations

import functools
import itertools
import json
import sys
import tempfile
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.figure import print_figure
from benchmarks.kept_runs import KeptRuns
from benchmarks.learning.digit_site import DigitSite, train_alone
from benchmarks.learning.late_links import TABLES, train_together
from benchmarks.learning.photo_site import PhotoSite
from benchmarks.learning.photos import Job, deal, read_photos
from benchmarks.sites.scenarios import simulate

SEEDS = (0, 1, 2)
GRAPHS = {
    "text": ("alone", "pair", "ring", "full"),
    "photos": ("alone", "pair", "ring", "exponential", "full"),
    "digits": ("alone", "ring", "exponential", "one-peer-exponential"),
}
JOB = Job(500, num_pixels=32, num_sites=8, num_steps=500, alpha=0.5)
DIGIT_ROWS, DIGIT_STEPS = (60,) * 16, 150
_UNITS = {
    "text": "final loss",
    "photos": "test accuracy on all classes",
    "digits": "test loss on all classes",
}


class _Site(PhotoSite):
    def update(self) -> bool:
        if super().update():
            return True
        self.codistiller.finish()
        return False


def on_text(graph: str, seed: int) -> dict[str, Any]:
    """The sites' mean final loss as the `value`, and a site's bytes."""
    found = simulate("topologies/graphs.toml", graph, seed)
    return {"value": found["loss"], "bytes": found["bytes"] / (2 if graph == "pair" else 4)}


def on_photos(data: dict[str, Any], graph: str, seed: int, job: Job = JOB) -> dict[str, Any]:
    """The sites' mean test accuracy on all classes as the `value`, and each one's `own` accuracy, work and bytes."""
    sites: list[PhotoSite] = []
    sent: list[int] = []
    with tempfile.TemporaryDirectory() as name:
        deal(Path(name), data, job, seed, pools=False)
        files = [Path(name, f"{site}.json") for site in job.sites]
        if graph == "alone":
            for site in map(_Site, files):
                while site.update():
                    pass
                sites.append(site)
        else:
            size = 2 if graph == "pair" else len(files)
            for first in range(0, len(files), size):
                make = functools.partial(_make, files[first : first + size])
                trained, counts = train_together(make, size, TABLES["averaged"], seed, graph)
                sites += trained
                sent += counts
        for site in sites:
            site.test()
        tested = [json.loads(file.read_text()) for file in files]
    of_each = {key: [round(each[key], 4) for each in tested] for key in ("own", "work")}
    return {"value": round(fmean(each["all"] for each in tested), 4), **of_each, "bytes": sent or [0]}


def _make(files: list[Path], index: int, join: Any) -> _Site:
    return _Site(files[index], join)


def on_digits(graph: str, seed: int) -> dict[str, Any]:
    """The sites' mean test loss on all classes as the `value`, their mean `error`, and a site's bytes."""
    make, num_sites = functools.partial(DigitSite, seed, DIGIT_ROWS, DIGIT_STEPS), len(DIGIT_ROWS)
    if graph == "alone":
        sites, sent = train_alone(make, num_sites), [0]
    else:
        sites, sent = train_together(make, num_sites, TABLES["averaged"], seed, graph)
    loss, error = fmean(site.test_loss() for site in sites), fmean(site.error() for site in sites)
    return {"value": round(loss, 4), "error": round(error, 4), "bytes": round(fmean(sent))}


def main(arguments: list[str]) -> None:
    """Train on each graph with each seed."""
    if arguments not in (["text"], ["digits"]) and (len(arguments), arguments[:1]) != (2, ["photos"]):
        raise SystemExit(__doc__)
    job, *data = arguments
    measure = (
        functools.partial(on_photos, read_photos(*data))
        if data
        else {"text": on_text, "digits": on_digits}[job]
    )
    kept = KeptRuns("graphs", str([job, *(Path(each).resolve() for each in data)]))
    for seed, graph in itertools.product(SEEDS, GRAPHS[job]):
        case = f"{job}-{graph} seed {seed}"
        print_figure(
            "graphs",
            unit=_UNITS[job],
            on="virtual time",
            case=case,
            **kept.result(case, measure, graph, seed),
        )


if __name__ == "__main__":
    main(sys.argv[1:])
