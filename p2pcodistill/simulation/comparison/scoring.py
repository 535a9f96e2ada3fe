"""Tests the models that the arms of a comparison have left, site by site, and shows the result."""

from __future__ import annotations

import contextlib
import hashlib
import logging
import statistics
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import torch

from p2pcodistill.config.tasks import TaskConfig
from p2pcodistill.metrics.scores import few_rows_caveat, show
from p2pcodistill.runfolder import RunPaths
from p2pcodistill.simulation.files import node_files
from p2pcodistill.simulation.jobs import make_jobs
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.tasks.folder import offered

ALL_SITES = "all sites"


@dataclass(frozen=True, slots=True)
class Results:
    """`values[row][arm]` has the task's first `metric` for each seed. A row is a site, or `ALL_SITES`."""

    metric: str
    num_test_rows: dict[str, int]
    values: dict[str, dict[str, list[float]]]


@contextlib.contextmanager
def _each_warning_once() -> Iterator[None]:
    """All models read the same rows, and would each warn of the same ones."""
    said: Counter[str] = Counter()

    def is_new(record: logging.LogRecord) -> bool:
        said[record.getMessage()] += 1
        return said[record.getMessage()] == 1

    logger = logging.getLogger("p2pcodistill")
    logger.addFilter(is_new)
    try:
        yield
    finally:
        logger.removeFilter(is_new)


@_each_warning_once()
def score_arms(
    scenario: ScenarioConfig, folder: Path, task: TaskConfig, tests: Mapping[str, Sequence[Path]]
) -> Results:
    """Test the models in the run `folder` of `scenario`. `tests` has the files of each row.

    In a site's row, that site's model is tested. For `ALL_SITES`, the models of all sites are, and their mean counts.
    """
    found: dict[tuple[str, str, int], list[float]] = defaultdict(list)
    known: dict[tuple[bytes, str], float] = {}  # sites often end with the same model
    metrics: list[str] = []
    num_rows = {}
    for job in make_jobs(scenario):
        for place in node_files(job, folder):
            file = RunPaths(place.run_folder).model
            path = file.with_suffix("") if file.with_suffix("").is_dir() else file
            digest, model = _digest_of(path), None
            for row, data in tests.items():
                if row not in (ALL_SITES, place.site) and job.arm.of_kind.sites != "one":
                    continue
                if (digest, row) not in known:
                    model = model or offered(task.name, "saved", "load")(task, path, torch.device("cpu"))
                    scores = model.evaluate(data, lambda _num_rows: None)
                    metrics = metrics or [*scores.metrics]
                    estimate = scores.metrics.get(metrics[0])
                    known[digest, row] = float("nan") if estimate is None else estimate.value
                    num_rows[row] = scores.num_rows
                found[row, job.arm.name, job.seed].append(known[digest, row])
    values = {
        row: {
            arm.name: [statistics.fmean(found[row, arm.name, seed]) for seed in scenario.seeds]
            for arm in scenario.arms
            if (row, arm.name, scenario.seeds[0]) in found
        }
        for row in tests
    }
    return Results(metrics[0], num_rows, values)


def _digest_of(model: Path) -> bytes:
    digest = hashlib.sha256()
    for path in sorted(model.glob("*.safetensors")) if model.is_dir() else [model]:
        with path.open("rb") as file:
            digest.update(hashlib.file_digest(file, "sha256").digest())
    return digest.digest()


def describe(results: Results, num_training_rows: Mapping[str, int]) -> Iterator[str]:
    """The lines of a table with a row for each site and a column for each arm."""
    arms = results.values[ALL_SITES]
    num_seeds = len(next(iter(arms.values())))
    over = "one seed" if num_seeds == 1 else f"mean of {num_seeds} seeds ± half their range"
    yield f"{results.metric.replace('_', ' ')} on the test rows ({over})"
    table = [["", "training rows", "test rows", *arms]]
    for row, by_arm in results.values.items():
        num_rows = results.num_test_rows[row]
        counts = [f"{num_training_rows[row]:,}", f"{num_rows:,}{'*' if few_rows_caveat(num_rows) else ''}"]
        table.append([row, *counts, *(_cell(by_arm.get(arm)) for arm in arms)])
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    for first, *cells in table:
        yield "  ".join([first.ljust(widths[0]), *map(str.rjust, cells, widths[1:])])
    if any(map(few_rows_caveat, results.num_test_rows.values())):
        yield "* too few rows for a reliable figure"
    if len(results.values) > 1:
        yield f"Each site's model is tested on that site's rows; for {ALL_SITES}, on the rows of all."


def _cell(values: Sequence[float] | None) -> str:
    if not values:
        return "-"
    spread = f" ± {(max(values) - min(values)) / 2:.3f}" if len(values) > 1 else ""
    return show(statistics.fmean(values)) + spread
