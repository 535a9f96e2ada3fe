"""`status` and `report` of a study: how its models compare, and a row for each run. `status` imports no matplotlib."""

from __future__ import annotations

import itertools
import json
import os
import shlex
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TextIO

from rich.console import Console

from p2pcodistill.consortium.study.decisions import pause_in_words
from p2pcodistill.consortium.study.report.comparison import StudyComparison
from p2pcodistill.consortium.study.report.results import Replicates, StudyResults
from p2pcodistill.consortium.study.runs import StudyRun
from p2pcodistill.core.files.private import make_folder
from p2pcodistill.core.words import counted, named, printable
from p2pcodistill.errors import escaped
from p2pcodistill.report.columns import Column, FittedTable
from p2pcodistill.report.figure_words import ABSENT
from p2pcodistill.report.model_tables import write_tables
from p2pcodistill.report.results import tell, write_summary
from p2pcodistill.results.status import figure_in_words
from p2pcodistill.training.data.writing import write_table

RUNS_FILE = "runs.csv"
MAX_TABLES, MAX_PICTURES = 32, 12
"""Each site names its own figures. JSON and CSV have all of them."""
_PIPED_WIDTH = 10_000
_SOURCES = (
    ("validation", "val_", "scores", "calls codistiller.log(val_loss=..., num_rows=...)"),
    ("test", "test_", "test", "has a test="),
)
_TITLES = {
    "val_": "Validation {}, as each script last logged it",
    "test_": "Test {} of the model with which each site has ended",
    "consensus_test_": "Test {} of the consensus model",
    "lone_test_": "Test {} of each site's local-only baseline",
    "lone_val_": "Validation {} of each site's local-only baseline",
}


def show_study(results: StudyResults, *, as_json: bool, stream: TextIO) -> None:
    """Print all runs, with the first validation figure and the first test figure, and then how the models compare."""
    if as_json:
        print(json.dumps(results.as_json(), indent=2), file=stream)
        return
    console = Console(file=stream, width=None if stream.isatty() else _PIPED_WIDTH)
    print(_headline(results), end="\n\n", file=stream)
    firsts = (next((name for name in results.figures if name.startswith(of)), "") for of in ("val_", "test_"))
    for table in _tables(results, [*filter(None, firsts)]):
        console.print(table)
    findings: list[str] = []
    for comparison in StudyComparison.all_of(results)[:1]:
        console.print(comparison.table())
        findings += comparison.findings()
    print(*map(escaped, [*findings, *_notes(results), *_alerts(results)]), sep="\n", file=stream)


def report_study(results: StudyResults, out: Path, stream: TextIO) -> None:
    """Write the page, the summary and the tables as CSV into `out`, and print what the study has found."""
    from p2pcodistill.consortium.study.report.page import write_page

    make_folder(out)
    models = {_group_in_words(group): table for group in results.groups if (table := group.model_table)}
    comparisons = StudyComparison.all_of(results)[:MAX_PICTURES]
    pictures = write_page(
        out,
        comparisons,
        models,
        title=f"The study {results.study.name}, seen from {results.study.site}",
        headline=_headline(results),
        notes=[*_notes(results)],
        tables=_tables(results, results.figures[:MAX_TABLES]),
        alerts=[*_alerts(results)],
    )
    write_summary(results.as_json(), out)
    written = [*_write_runs(results, out / RUNS_FILE), *write_tables(models, "runs", out), *pictures]
    findings = [told for comparison in comparisons[:1] for told in comparison.findings()]
    tell(
        [],
        [_headline(results), *findings, *_scripts(results), *written],
        out,
        stream,
        warnings=[*_alerts(results)],
    )


def _headline(results: StudyResults) -> str:
    study, states = results.study, Counter(result.state for result in results.runs)
    counts = ", ".join(f"{count} {state}" for state, count in states.items()) or "the lead has submitted none"
    stale = (
        "" if study.is_following else f" The node of {study.site} is not running, so this may be out of date."
    )
    runs = counted(len(study.runs), "run")
    return f"{study.name} has {runs}: {counts}. The sites have agreed to {study.num_left} more.{stale}"


def _without(of: StudyRun | Replicates) -> str:
    return f" without {', '.join(of.without)}" if of.without else ""


def _runs(numbers: Sequence[int]) -> str:
    """As in `runs 1, 2, 4 to 9`."""
    words: list[str] = []
    for _, pairs in itertools.groupby(enumerate(sorted(numbers)), lambda pair: pair[1] - pair[0]):
        row = [str(number) for _, number in pairs]
        words += [f"{row[0]} to {row[-1]}"] if row[2:] else row
    return f"run{'s' if numbers[1:] else ''} {', '.join(words)}"


def _group_in_words(group: Replicates) -> str:
    numbers = [result.run.number for result in group.complete]
    runs = f"{'mean of ' if numbers[1:] else ''}{_runs(numbers)}{_without(group)}"
    values = ", ".join(f"{name}={value}" for name, value in group.values.items())
    return escaped(f"{runs} ({values})" if values else runs)


def _tables(results: StudyResults, figures: Sequence[str]) -> list[FittedTable]:
    """Of the `figures` that have any value; without any, one of the runs' states."""
    known = {name for of in results.runs for name, told in of.figures.items() if {*told.values()} != {None}}
    shown = [figure for figure in figures if figure in known]
    return [_table(results, figure) for figure in shown or [""] if results.runs]


def _table(results: StudyResults, figure: str) -> FittedTable:
    """A row for each run, and three for each group of folds or seeds."""
    parameters = results.study.parameters
    sites = [*dict.fromkeys(site for result in results.runs for site in result.figures.get(figure, {}))]
    rows, ends = [], set()
    for result in results.runs:
        run, told, mean = result.run, result.figures.get(figure, {}), result.mean(figure)
        values = [printable(str(run.values.get(name, ABSENT))) for name in parameters]
        cells = [figure_in_words(told[site]) if site in told else ABSENT for site in sites]
        cells.append(ABSENT if mean is None else figure_in_words(mean))
        rows.append([str(run.number), *values, result.state + _without(run), *cells])
    for group in results.groups:
        if sites and group.num_submitted > 1:
            ends.add(len(rows) - 1)
            covered = group.covered(figure)
            spreads = [*(group.spread(figure, site) for site in sites), group.spread(figure, covered)]
            labels = [printable(str(group.values.get(name, ""))) for name in parameters]
            labels.append(f"{len(group.complete)} of {group.num_submitted} complete{_without(group)}")
            for kind in ("mean", "min", "max"):
                rows.append(
                    [kind, *labels, *(figure_in_words(getattr(of, kind)) if of else ABSENT for of in spreads)]
                )
                labels = [""] * len(labels)
    texts = ["run", *parameters, "state"]
    by_column = iter(zip(*rows, strict=True))
    columns = [Column(heading, next(by_column), is_text=True) for heading in texts]
    columns += [Column(site, next(by_column), leaves=-index) for index, site in enumerate(sites)]
    counts = {len(result.figures[figure]) for result in results.runs if result.mean(figure) is not None}
    whom = (
        counted(counts.pop(), "site") if len(counts) == 1 else "those who tell"
    )  # a terminal may lack room for some
    columns.append(Column(f"mean of\n{whom}", next(by_column), leaves=1))
    titles = (title.format(figure.removeprefix(of)) for of, title in _TITLES.items() if figure.startswith(of))
    return FittedTable(next(titles, "Runs"), columns, ends=frozenset(ends))


def _alerts(results: StudyResults) -> Iterator[str]:
    """What casts doubt on the means, and what holds the study up."""
    runs = [of.run for group in results.groups for of in group.complete]
    runs += [run for run in results.study.runs if run.state == "running"]
    for site, why in dict.fromkeys(pair for run in runs for pair in run.doubts.items()):
        numbers = [run.number for run in runs if run.doubts.get(site) == why]
        yield f"The figures of {_runs(numbers)} are in doubt because of {named(site)}: {why}. Its node names the file."
    for result in results.runs:
        for site, why in result.awaited.items():
            yield f"Run {result.run.number} waits for {named(site)}: {why}."
    if results.study.pauses:
        yield pause_in_words(results.study.pauses, results.study.lead_file)


def _notes(results: StudyResults) -> Iterator[str]:
    study = results.study
    repeats = {run.repeats: run.number for run in study.runs if run.state != "cancelled"}
    for result in results.runs:
        run = result.run
        yield from (
            f"Run {run.number} is incomplete because of {named(site)}: {why}."
            for site, why in result.failures.items()
        )
        if run.number in repeats:
            yield f"Run {repeats[run.number]} repeats run {run.number}."
        elif run.state == "incomplete" and study.lead_file is not None and study.num_left:
            file = shlex.quote(os.path.relpath(study.lead_file))
            yield f"To repeat run {run.number}: p2pcodistill submit {file} --repeat {run.number}"
        if result.outstanding:
            yield f"The last figures of run {run.number} have yet to come from {', '.join(map(named, result.outstanding))}."
    yield from _scripts(results)
    for site, why in dict.fromkeys(pair for result in results.runs for pair in result.untested.items()):
        numbers = [of.run.number for of in results.runs if of.untested.get(site) == why]
        yield f"{site} only tests, and has no figures of {_runs(numbers)}: {why}."
    for kind, prefix, field, how in _SOURCES:
        lacking = {of.run.number: of.lacking(prefix) for of in results.runs if of.run.state == "complete"}
        whom = []
        for site in sorted(set().union(*lacking.values())):
            numbers = [number for number, sites in lacking.items() if site in sites]
            whom.append(site if len(numbers) == len(lacking) else f"{site} for {_runs(numbers)}")
        if whom:
            yield (
                f"No {kind} figures have come from {', '.join(map(named, whom))}. A site tells them if, "
                "during the run, it has "
                f'"{field}" in cards.fields, and its script {how} with at least cards.min_rows examples.'
            )


def _scripts(results: StudyResults) -> Iterator[str]:
    """Who has run which script, if these differ between sites or between runs."""
    used: dict[str, dict[str, list[int]]] = {}
    for result in results.runs:
        for site, card in result.cards.items():
            if card.script:
                used.setdefault(printable(card.script), {}).setdefault(site, []).append(result.run.number)
    if len(used) > 1:
        num_scripts = Counter(site for sites in used.values() for site in sites)

        def where(site: str, numbers: list[int]) -> str:
            return f"{site} ({_runs(numbers)})" if num_scripts[site] > 1 else site

        told = (
            f"{digest} at {', '.join(map(where, sites, sites.values(), strict=True))}"
            for digest, sites in used.items()
        )
        yield f"The scripts differ: {'; '.join(told)}."


def _write_runs(results: StudyResults, path: Path) -> Iterator[str]:
    rows = [
        {"run": of.run.number}
        | {f"parameter {name}": of.run.values.get(name) for name in results.study.parameters}
        | {"state": of.run.state, "site": site, "figure": figure, "value": value}
        for of in results.runs
        for figure, by_site in (of.figures or {"": {"": None}}).items()
        for site, value in by_site.items()
    ]
    if rows:
        write_table(path, [{heading: [row[heading] for row in rows] for heading in rows[0]}])
        yield f"All metrics of all runs are in {path}"
