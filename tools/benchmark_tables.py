"""Writes the tables of benchmarks/RESULTS.md from the stored summaries of the benchmarks: `make docs`.

`python -m benchmarks --store NAME` stores a summary in `benchmarks/summaries/`. `benchmarks/rows.toml` has the words of
each row, and no result. The page asks for what stands between two comments:

    <!-- benchmarks: frames -->    a table of rows.toml, `natural-sites`, `random-jobs`, `pretraining-runs` or `model-sizes`
    <!-- end of benchmarks -->
"""

from __future__ import annotations

import re
import sys
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any, TypeAlias

from benchmarks import summary
from benchmarks.__main__ import BENCHMARKS
from tools import blocks, model_sizes, natural_sites, photos, pretraining, random_jobs, unlike_sites
from tools.blocks import digest_in

PAGE = Path(__file__).parent.parent / "benchmarks/RESULTS.md"
TABLES = tomllib.loads(PAGE.with_name("rows.toml").read_text(encoding="utf-8"))
NOT_MEASURED = "not measured yet"
_PLACEHOLDER = re.compile(r"\{(?P<figure>[^.:}]+)(?:\.(?P<field>[\w.]+))?:(?P<format>[^}]+)\}")
_UNTIMED = {
    "architectures",
    "codec_quality",
    "departures",
    "disjoint_labels",
    "faults",
    "fragment_turns",
    "fused_loss",
    "photo_graphs",
    "global_model_delay",
    "head_membership",
    "model_sizes",
    "newcomer",
    "outer_optimizer",
    "random_jobs",
    "skewed_labels",
    "slow_links",
    "sparse_steps",
    "written_text",
}
"""Benchmarks in virtual time or without a clock, whose rows a busy machine does not change."""

Summaries: TypeAlias = Mapping[str, Sequence[summary.Run]]


def stored() -> Summaries:
    """The runs of each benchmark."""
    return {name: summary.stored(name) for name in BENCHMARKS}


def with_benchmarks(text: str, summaries: Summaries) -> str:
    """The text of the page, with the figures of these summaries."""

    def block(name: str) -> list[str]:
        if name == "pretraining-runs":
            return blocks.table(*pretraining.table(pretraining.arms_of(summaries["versus_torchft"])))
        if name == "natural-sites":
            runs = summaries["natural_sites"]
            return _with_origin(
                natural_sites.table(natural_sites.results_of(runs)), _origin("natural_sites", runs)
            )
        if name == "random-jobs":
            runs = summaries["random_jobs"]
            return _with_origin(random_jobs.table(runs), _origin("random_jobs", runs))
        if name == "model-sizes":
            return _table(*model_sizes.table(summaries["model_sizes"], partial(_origin, "model_sizes")))
        rows = [row(cells, summaries) for cells in TABLES[name]["rows"]]
        return _table([*TABLES[name]["columns"], "benchmark, version"], *rows)

    return blocks.with_blocks(text, "benchmarks", block)


def _table(heading: Sequence[str], *rows: Sequence[str]) -> list[str]:
    """The last cells say where the rows come from. If they are all the same, a line below says it once."""
    if len(rows) > 1 and len({cells[-1] for cells in rows}) == 1:
        return _with_origin([cells[:-1] for cells in (heading, *rows)], rows[0][-1])
    return blocks.table(heading, *rows)


def _with_origin(rows: Sequence[Sequence[str]], origin: str) -> list[str]:
    return [*blocks.table(*rows), "", f"Benchmark: {origin}"]


def row(cells: Sequence[str], summaries: Summaries) -> list[str]:
    """The cells with their figures, and one more that says which runs these come from."""
    sources: dict[str, list[summary.Run]] = {}

    def figure(placeholder: re.Match[str]) -> str:
        values = []
        for benchmark, run, line in _lines(placeholder["figure"], summaries):
            sources.setdefault(benchmark, []).append(run)
            values.append(_value(line, placeholder["field"] or "value"))
        if not values:
            return NOT_MEASURED
        if placeholder["format"] == "MB":
            return f"{fmean(values) / 1e6:.1f} MB"
        return format(fmean(values), placeholder["format"])

    filled = [_PLACEHOLDER.sub(figure, cell) for cell in cells]
    return [*filled, "; ".join(_origin(benchmark, runs) for benchmark, runs in sources.items())]


def _lines(pattern: str, summaries: Summaries) -> Iterator[tuple[str, summary.Run, dict[str, Any]]]:
    for benchmark, runs in summaries.items():
        for run in runs:
            for name, line in run.figures.items():
                if fnmatchcase(name, pattern):
                    yield benchmark, run, line


def _value(line: Mapping[str, Any], field: str) -> float:
    value: Any = line
    for name in field.split("."):
        value = value[name]
    if isinstance(value, list):
        return fmean(value)
    return value


def _origin(benchmark: str, runs: Sequence[summary.Run]) -> str:
    versions = sorted({run.version or run.commit for run in runs}, key=lambda each: (len(each), each))
    origin = f"`{benchmark}`, {' and '.join(versions)}"
    if benchmark not in _UNTIMED and any(run.was_busy for run in runs):
        origin += "†"
    return origin


if __name__ == "__main__":
    PAGE.write_text(with_benchmarks(PAGE.read_text(encoding="utf-8"), stored()), encoding="utf-8")
    print(f"wrote {PAGE}", file=sys.stderr)
    arms = pretraining.arms_of(summary.stored("versus_torchft"))
    if digest_in(pretraining.PICTURE) != pretraining.digest(arms):
        pretraining.draw(arms)
        print(f"wrote {pretraining.PICTURE}", file=sys.stderr)
    losses = unlike_sites.losses_of(summary.stored("unlike_sites"))
    if digest_in(unlike_sites.PICTURE) != unlike_sites.digest(losses):
        unlike_sites.draw(losses)
        print(f"wrote {unlike_sites.PICTURE}", file=sys.stderr)
    results = natural_sites.results_of(summary.stored("natural_sites"))
    if digest_in(natural_sites.PICTURE) != natural_sites.digest(results):
        natural_sites.draw(results)
        print(f"wrote {natural_sites.PICTURE}", file=sys.stderr)
    means = photos.means_of(summary.stored("photos"))
    if digest_in(photos.GRAPHS_PICTURE) != photos.digest(means):
        photos.draw_graphs(means)
        print(f"wrote {photos.GRAPHS_PICTURE}", file=sys.stderr)
