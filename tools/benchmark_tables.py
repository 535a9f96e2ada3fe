"""Writes the tables of benchmarks/RESULTS.md from the stored summaries of the benchmarks: `make docs`.

`python -m benchmarks --store NAME` stores a summary in `benchmarks/summaries/`. `benchmarks/rows.toml` has the words of
each row, and no result. The page asks for what stands between two comments:

    <!-- benchmarks: graphs -->    a table of rows.toml, `natural-sites` or `random-jobs FAMILY`
    <!-- end of benchmarks -->

The table `choice` stands in the README and in the manual instead, without the names of its runs.
"""

from __future__ import annotations

import re
import sys
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from statistics import fmean
from typing import Any, TypeAlias

from benchmarks import summary
from benchmarks.__main__ import BENCHMARKS
from tools import blocks, natural_sites, random_jobs
from tools.blocks import digest_in

PAGE = Path(__file__).parent.parent / "benchmarks/RESULTS.md"
PAGES = (PAGE, *(PAGE.parents[1] / name for name in ("README.md", "docs/explanations/choosing.md")))
TABLES = tomllib.loads(PAGE.with_name("rows.toml").read_text(encoding="utf-8"))
NOT_MEASURED = "not measured yet"
_PLACEHOLDER = re.compile(r"\{(?P<figure>[^.:}]+)(?:\.(?P<field>[\w.]+))?:(?P<format>[^}±]+)(?P<range>±)?\}")
_TIMED = {
    "exchange_vs_hivemind",
    "gpu_sites",
    "large_exchange",
    "many_sites",
    "photos",
    "price",
    "rehearsal",
    "versus_torchft",
    "wan_goodput",
}
"""Benchmarks whose rows a busy machine can change: they show times, or depend on how late real nodes' frames come."""

Summaries: TypeAlias = Mapping[str, Sequence[summary.Run]]


def stored() -> Summaries:
    """The runs of each benchmark."""
    return {name: summary.stored(name) for name in BENCHMARKS}


def with_benchmarks(text: str, summaries: Summaries) -> str:
    """The text of a page, with the figures of these summaries."""

    def block(name: str, *family: str) -> list[str]:
        if name == "natural-sites":
            runs = summaries["natural_sites"]
            return _with_origin(
                natural_sites.table(natural_sites.results_of(runs)), _origin("natural_sites", runs)
            )
        if name == "random-jobs":
            prefix = f"random_jobs {family[0]}-"
            runs = [run for run in summaries["random_jobs"] if any(prefix in each for each in run.figures)]
            return _with_origin(random_jobs.table(runs, *family), _origin("random_jobs", runs))
        if "cases" in TABLES[name]:
            return _table_of_cases(name, summaries)
        rows = [row(cells, summaries) for cells in TABLES[name]["rows"]]
        if name == "choice":
            return blocks.table(TABLES[name]["columns"], *(cells[:-1] for cells in rows))
        return _table(TABLES[name]["columns"], *rows)

    return blocks.with_blocks(text, "benchmarks", block)


def _table_of_cases(name: str, summaries: Summaries) -> list[str]:
    """The one row of rows.toml, for each case that has been measured. Not every machine has room for all."""
    table, benchmark = TABLES[name], name.replace("-", "_")
    measured = {figure for run in summaries[benchmark] for figure in run.figures}
    rows = [
        row([words, *(cell.replace("CASE", figure) for cell in table["cells"])], summaries)
        for case, words in table["cases"].items()
        if (figure := f"{benchmark} {case}") in measured
    ]
    return _table(table["columns"], *rows) if rows else [f"No run is stored. Benchmark: `{benchmark}`"]


def _table(heading: Sequence[str], *rows: Sequence[str]) -> list[str]:
    """The last cells say where the rows come from. If they all name one benchmark, a line below names it once."""
    names = {cells[-1].partition(", ")[0] for cells in rows}
    if len(names) > 1 or any(";" in cells[-1] for cells in rows):
        return blocks.table([*heading, "benchmark, version"], *rows)
    if len({cells[-1] for cells in rows}) == 1:
        return _with_origin([heading, *(cells[:-1] for cells in rows)], rows[0][-1])
    with_versions = ([*cells[:-1], cells[-1].partition(", ")[2]] for cells in rows)
    return _with_origin([[*heading, "version"], *with_versions], *names)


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
        if not values or None in values:
            return NOT_MEASURED
        if placeholder["format"] == "s":
            return " and ".join(dict.fromkeys(values))
        if placeholder["format"] == "MB":
            return f"{fmean(values) / 1e6:.1f} MB"
        mean, spread = format(fmean(values), placeholder["format"]), (max(values) - min(values)) / 2
        if not placeholder["range"] or len(values) == 1:
            return mean
        return f"{mean} ± {format(spread, placeholder['format']).strip('+%')}"

    filled = [_PLACEHOLDER.sub(figure, cell) for cell in cells]
    return [*filled, "; ".join(_origin(benchmark, runs) for benchmark, runs in sources.items())]


def _lines(pattern: str, summaries: Summaries) -> Iterator[tuple[str, summary.Run, dict[str, Any]]]:
    for benchmark, runs in summaries.items():
        for run in runs:
            for name, line in run.figures.items():
                if fnmatchcase(name, pattern):
                    yield benchmark, run, line


def _value(line: Mapping[str, Any], field: str) -> Any:
    value: Any = line
    for name in field.split("."):
        if (value := value.get(name)) is None:
            return None
    if isinstance(value, list):
        return fmean(value)
    return value


def _origin(benchmark: str, runs: Sequence[summary.Run]) -> str:
    versions = sorted({run.version or run.commit for run in runs}, key=lambda each: (len(each), each))
    origin = f"`{benchmark}`, {' and '.join(versions)}"
    if benchmark in _TIMED and any(run.was_busy for run in runs):
        origin += "†"
    return origin


if __name__ == "__main__":
    for page in PAGES:
        page.write_text(with_benchmarks(page.read_text(encoding="utf-8"), stored()), encoding="utf-8")
        print(f"wrote {page}", file=sys.stderr)
    results = natural_sites.results_of(summary.stored("natural_sites"))
    if digest_in(natural_sites.PICTURE) != natural_sites.digest(results):
        natural_sites.draw(results)
        print(f"wrote {natural_sites.PICTURE}", file=sys.stderr)
