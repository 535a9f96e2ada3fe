"""Writes the tables of benchmarks/RESULTS.md from the stored summaries of the benchmarks: `make docs`.

`python -m benchmarks --store NAME` stores a summary in `benchmarks/summaries/`. `benchmarks/rows.toml` has the words and the
bound of each row, and no result. The page asks for what stands between two comments:

    <!-- benchmarks: frames -->    a table of rows.toml, `headline`, `flower-runs`, `pretraining-runs`,
                                   `unlike-sites`, or `origins`
    <!-- end of benchmarks -->
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeAlias

from benchmarks import rows, summary
from benchmarks.__main__ import BENCHMARKS
from tools import blocks, pretraining, unlike_sites
from tools.blocks import digest_in

PAGE = Path(__file__).parent.parent / "benchmarks/RESULTS.md"

Summaries: TypeAlias = Mapping[str, Sequence[summary.Run]]


def stored() -> Summaries:
    """The runs of each benchmark."""
    return {name: summary.stored(name) for name in BENCHMARKS}


def with_benchmarks(text: str, summaries: Summaries) -> str:
    """The text of the page, with the figures of these summaries."""
    worded, special = (
        rows.tables(),
        {
            "origins": _origins,
            "unlike-sites": _unlike_sites,
            "flower-runs": _flower_runs,
            "pretraining-runs": _pretraining_runs,
        },
    )
    worded["headline"] = [
        replace(row, what=row.headline) for of in worded.values() for row in of if row.headline
    ]

    def block(name: str) -> list[str]:
        return blocks.table(
            *(special[name](summaries) if name in special else _rows(worded[name], summaries))
        )

    return blocks.with_blocks(text, "benchmarks", block)


def _rows(table: Sequence[rows.Row], summaries: Summaries) -> Iterator[list[str]]:
    """The rows that have a figure. The first of each run names its benchmark and its commit."""
    yield ["what is measured", "bound", "measured", "benchmark and commit"]
    sources = {
        figure: (name, run) for name, runs in summaries.items() for run in runs for figure in run.figures
    }
    above = None
    for row in table:
        try:
            name, run = sources[row.figure]
            line = run.figures[row.figure]
            value = row.value_in(line)
        except KeyError:
            continue
        origin = "" if run is above else f"`{name}`, {blocks.commits_as_code(run.commit)}"
        figure = row.written(value, line.get("spread") if row.field == "value" else None)
        yield [row.what, row.bound, figure if row.holds(value) else f"**{figure}**", origin]
        above = run


def runs_against_flower(summaries: Summaries) -> dict[tuple[str, int], dict[str, Any]]:
    """The figures of each run, by its name and seed."""
    return summary.by_case_and_seed(summaries["versus_flower"], "flower_run")


def _flower_runs(summaries: Summaries) -> Iterator[list[str]]:
    """A row for each run and seed that has been measured."""
    yield ["run", "seed", "test accuracy", "bytes sent", "processor time"]
    names = {
        "flower": "Flower, 300 steps of the usual classifier from a random head",
        "flower_head": "Flower, 300 steps from the head from sums",
        "no_step": "the head from sums alone",
        "defaults": "the defaults: that head and 300 steps",
        "slow_links": "the defaults on slow links: that head and 300 steps",
        "corrected": "that head and 300 steps with `corrects_label_shift = true`",
        "scikit_learn": "scikit-learn on the pooled embeddings",
    }
    runs = runs_against_flower(summaries)
    for name, seed in sorted(runs, key=lambda key: (key[1], [*names].index(key[0]))):
        run, costs = runs[name, seed], ["", ""]
        if "bytes" in run:
            costs = [f"{run['bytes'] / 1e6:.1f} MB", f"{run['processor_s']:.0f} s"]
        yield [names[name], str(seed), f"{run['value']:.1%}", *costs]


def _pretraining_runs(summaries: Summaries) -> Iterator[list[str]]:
    return pretraining.table(pretraining.arms_of(summaries["versus_torchft"]))


def _unlike_sites(summaries: Summaries) -> Iterator[list[str]]:
    return unlike_sites.table(unlike_sites.losses_of(summaries["unlike_sites"]))


def _origins(summaries: Summaries) -> Iterator[list[str]]:
    yield ["benchmark", "commit", "hardware", "note"]
    for run in (run for runs in summaries.values() for run in runs):
        yield [
            f"`{run.command.removeprefix('python -m benchmarks ')}`",
            blocks.commits_as_code(run.commit),
            run.hardware,
            run.note,
        ]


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
