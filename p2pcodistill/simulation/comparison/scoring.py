"""Tests the models that the arms of a comparison have left, site by site, and shows the result.

The sites' own models are codistilled from the global one here, after the simulation.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import logging
import math
import os
import re
import statistics
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import torch

from p2pcodistill.cards.overview import metric_in_words
from p2pcodistill.core.runfolder import OWN_MODEL_FILE, RunPaths
from p2pcodistill.core.words import aligned_lines
from p2pcodistill.errors import DataError
from p2pcodistill.metrics.scores import Scores, few_rows_caveat, show
from p2pcodistill.own_model.own_training import own_steps
from p2pcodistill.report.main_metric import is_higher_better
from p2pcodistill.simulation.comparison.layout import ALL_SITES
from p2pcodistill.simulation.files import NodeFiles, node_files
from p2pcodistill.simulation.jobs import make_jobs
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.virtual.specs import spec_of_node
from p2pcodistill.training.config.sums import takes_head
from p2pcodistill.training.tasks.folder import saved_module
from p2pcodistill.training.tasks.model_folder import as_trained
from p2pcodistill.training.trainer.home.later import codistil_saved, with_its_length
from p2pcodistill.training.trainer.model_file import saved_as

_COLUMN = re.compile(r"(?<!\w)'[^']+'(?!\w)")
_LOSSES = ("log_loss", "loss")
OWN_ARM = "own-model"
_MIN_VALIDATION_ROWS = 8
_LOGGER = logging.getLogger("p2pcodistill")


@dataclass(frozen=True, slots=True)
class Results:
    """`values[row][arm]` has the task's first `metric` for each seed. A row is a site, or `ALL_SITES`."""

    metric: str
    num_test_rows: dict[str, int]
    values: dict[str, dict[str, list[float]]]
    log_losses: dict[str, dict[str, list[float]]] = field(default_factory=dict)
    """The same for the log loss, if the task has one besides."""


@contextlib.contextmanager
def _each_warning_once() -> Iterator[None]:
    """All models read the same rows, and would each warn of the same columns, with figures of their own training."""
    said: Counter[str] = Counter()

    def is_new(record: logging.LogRecord) -> bool:
        column = _COLUMN.search(message := record.getMessage())
        said[about := column[0] if column else message] += 1
        return said[about] == 1

    _LOGGER.addFilter(is_new)
    try:
        yield
    finally:
        _LOGGER.removeFilter(is_new)


@_each_warning_once()
def score_arms(
    scenario: ScenarioConfig,
    folder: Path,
    tests: Mapping[str, Sequence[Path]],
    validations: Mapping[str, Path],
) -> Results:
    """Test the models in the run `folder` of `scenario`. `tests` has the files of each row, and `validations` each site's
    own validation rows.

    In a site's row, that site's model is tested. For `ALL_SITES`, the models of all sites are, and their mean counts. The
    own models of the first arm with a global model count as a further arm.
    """
    task = scenario.task
    for job in make_jobs(scenario):
        for place in node_files(job, folder) if job.arm.name == teaching_arm(scenario) else ():
            _make_own_model(place, validations[place.site])
    found: dict[tuple[str, str, int], list[Scores]] = defaultdict(list)
    known: dict[tuple[bytes, str], Scores] = {}  # sites often end with the same model
    load = saved_module(task.name).load
    assert load is not None, "`compare` has checked that"
    for arm, seed, site, path in _models(scenario, folder):
        digest, model = _digest_of(path), None
        for row, data in tests.items():
            if site is None or row in (ALL_SITES, site):
                if (digest, row) not in known:
                    model = model or load(as_trained(task, path), path, torch.device("cpu"))
                    known[digest, row] = model.evaluate(data, lambda _num_rows: None)
                found[row, arm, seed].append(known[digest, row])
    arms = [arm.name for arm in scenario.arms]
    if (teacher := teaching_arm(scenario)) is not None:
        arms.insert(arms.index(teacher) + 1, OWN_ARM)

    def table(metric: str) -> dict[str, dict[str, list[float]]]:
        def mean(of_sites: Sequence[Scores]) -> float:
            return statistics.fmean(
                of.metrics[metric].value if metric in of.metrics else math.nan for of in of_sites
            )

        return {
            row: {
                arm: [mean(found[row, arm, seed]) for seed in scenario.seeds]
                for arm in arms
                if all((row, arm, seed) in found for seed in scenario.seeds)
            }
            for row in tests
        }

    first, *others = next(iter(known.values())).metrics
    num_rows = {row: scores.num_rows for (_, row), scores in known.items()}
    loss = next((name for name in others if name in _LOSSES), None)
    return Results(first, num_rows, table(first), table(loss) if loss else {})


def _models(scenario: ScenarioConfig, folder: Path) -> Iterator[tuple[str, int, str | None, Path]]:
    """The arm, the seed, the site (None if one stands for all) and the place of each model."""
    for job in make_jobs(scenario):
        for place in node_files(job, folder):
            path = saved_as(RunPaths(place.run_folder).model)
            yield job.arm.name, job.seed, None if job.arm.of_kind.sites == "one" else place.site, path
            own = saved_as(place.run_folder / OWN_MODEL_FILE)
            if job.arm.name == teaching_arm(scenario) and own.exists():
                yield OWN_ARM, job.seed, place.site, own


def model_places(scenario: ScenarioConfig, folder: Path, start: Path) -> dict[str, dict[str, list[str]]]:
    """By arm and site, the model of each seed as a path from `start`. If one model serves all, that is `ALL_SITES`."""
    found: dict[str, dict[str, dict[int, Path]]] = {}
    for arm, seed, site, path in _models(scenario, folder):
        found.setdefault(arm, {}).setdefault(site or ALL_SITES, {})[seed] = path
    for by_site in found.values():
        if (
            len({tuple(_digest_of(paths[seed]) for seed in scenario.seeds) for paths in by_site.values()})
            == 1
        ):
            by_site.setdefault(ALL_SITES, next(iter(by_site.values())))
    return {
        arm: {
            site: [os.path.relpath(paths[seed], start) for seed in scenario.seeds]
            for site, paths in by_site.items()
        }
        for arm, by_site in found.items()
    }


def _digest_of(model: Path) -> bytes:
    digest = hashlib.sha256()
    for path in sorted(model.glob("*.safetensors")) if model.is_dir() else [model]:
        with path.open("rb") as file:
            digest.update(hashlib.file_digest(file, "sha256").digest())
    return digest.digest()


def describe(
    results: Results, num_training_rows: Mapping[str, int], *, has_steps: bool = False
) -> Iterator[str]:
    """The lines of tables with a row for each site and a column for each arm: of the main metric, and of any log loss.
    `has_steps` says that the lone sites were trained by steps."""
    arms = results.values[ALL_SITES]
    num_seeds = len(next(iter(arms.values())))
    over = "one seed" if num_seeds == 1 else f"mean of {num_seeds} seeds ± half their range"
    yield f"{results.metric.replace('_', ' ')} on the test rows ({over})"
    yield from _table(results.values, num_training_rows, results.num_test_rows)
    if results.log_losses:
        yield from ("", "log loss on the same rows (lower is better)")
        yield from _table(results.log_losses, num_training_rows, results.num_test_rows)
    if any(map(few_rows_caveat, results.num_test_rows.values())):
        yield "* too few rows for a reliable figure"
    if len(results.values) > 1:
        yield f"Each site's model is tested on that site's rows; for {ALL_SITES}, on the rows of all."
    tables = {"log_loss": results.log_losses, results.metric: results.values}
    if wins := [told for metric, table in tables.items() if (told := _wins(metric, table))]:
        yield f"The own model beats training alone {', and '.join(wins)}."
        if has_steps:
            yield "The local-only baselines have made all steps. If they overfit, they would do better by stopping earlier."


def _table(
    values: Mapping[str, Mapping[str, Sequence[float]]],
    num_training_rows: Mapping[str, int],
    num_test_rows: Mapping[str, int],
) -> Iterator[str]:
    arms = values[ALL_SITES]
    table = [["", "training rows", "test rows", *arms]]
    for row, by_arm in values.items():
        num_rows = num_test_rows[row]
        counts = [f"{num_training_rows[row]:,}", f"{num_rows:,}{'*' if few_rows_caveat(num_rows) else ''}"]
        table.append([row, *counts, *(_cell(by_arm.get(arm)) for arm in arms)])
    yield from aligned_lines(table, numbers_from=1)


def _wins(metric: str, table: Mapping[str, Mapping[str, Sequence[float]]]) -> str:
    """At how many sites the own model is ahead, in the mean over the seeds; empty if no site has both figures."""
    sign = -1 if is_higher_better(metric) is False else 1
    leads = [
        sign * (statistics.fmean(by_arm[OWN_ARM]) - statistics.fmean(by_arm["alone"]))
        for row, by_arm in table.items()
        if row != ALL_SITES and {OWN_ARM, "alone"} <= by_arm.keys()
    ]
    if not leads:
        return ""
    ties = f" (level at {leads.count(0)})" if 0 in leads else ""
    return f"at {sum(lead > 0 for lead in leads)} of {len(leads)} sites in {metric_in_words(metric)}{ties}"


def _cell(values: Sequence[float] | None) -> str:
    if not values:
        return "-"
    spread = f" ± {(max(values) - min(values)) / 2:.3f}" if len(values) > 1 else ""
    return show(statistics.fmean(values)) + spread


def teaching_arm(scenario: ScenarioConfig) -> str | None:
    """The name of the arm whose sites get own models: the first one with a global model, if any."""
    if any(arm.name == OWN_ARM for arm in scenario.arms):
        return None
    return next((arm.name for arm in scenario.arms if scenario.of_arm(arm).global_model is not None), None)


def _make_own_model(place: NodeFiles, validation: Path) -> None:
    """Make the own model of the simulated site at `place`, unless it is there, or the site is to have none.

    The simulated sites share their validation rows, on which a site's own head would look bad. So its own rows in
    `validation` judge that, as at a real site. If they cannot, there is a warning.
    """
    if saved_as(place.run_folder / OWN_MODEL_FILE).exists():
        return
    spec = with_its_length(spec_of_node(place))
    share = spec.global_model.own_model_share if spec.global_model else 0.0
    if not (num_steps := own_steps(share, spec.training.num_steps)):
        return
    make = functools.partial(
        codistil_saved, model=saved_as(spec.model_path), num_steps=num_steps, report=lambda _: None
    )
    if spec.sums is not None and takes_head(spec.task):
        advice = "it has too few validation rows"
        if not getattr(spec.task, "classes", ()):  # they would follow from the rows
            advice = "list the classes in task.classes"
        elif len(validation.read_bytes().splitlines()) >= _MIN_VALIDATION_ROWS:
            with contextlib.suppress(DataError):  # too many of these rows may lack a label
                make(
                    spec.model_copy(update={"task": spec.task.model_copy(update={"held_out": (validation,)})})
                )
                return
        _LOGGER.warning("the own model of %s may be worse than at a real site: %s", place.site, advice)
    make(spec)
