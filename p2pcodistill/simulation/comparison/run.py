"""Runs a comparison: deals the data, writes a scenario for them, simulates it, and tests the models."""

from __future__ import annotations

import functools
import io
import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from datetime import datetime
from pathlib import Path
from typing import Any, TextIO

import tomli_w

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.config.tasks import TaskConfig
from p2pcodistill.assembly.config.tasks.table_format import TableFormat, simplified
from p2pcodistill.core.config.strict import flags_of, override, parse_model
from p2pcodistill.errors import ConfigError, DataError
from p2pcodistill.report.terminal.plain import BriefView, time_stamp
from p2pcodistill.simulation.comparison.dealing import Dealing, Row, SitePartition, deal
from p2pcodistill.simulation.comparison.layout import ALL_SITES, OF_A_SCENARIO, RESULTS_FILE, TABLES
from p2pcodistill.simulation.comparison.scoring import describe, model_places, score_arms
from p2pcodistill.simulation.comparison.units import SplitColumns, read_units, write_rows
from p2pcodistill.simulation.files import create_run_folder
from p2pcodistill.simulation.processes.run import simulate
from p2pcodistill.simulation.scenario.file import load_scenario_table
from p2pcodistill.simulation.scenario.loading import load_scenario
from p2pcodistill.training.config.common_keys import HasLabels, ReadsTables
from p2pcodistill.training.config.sums import is_exact, is_of_use, is_regression
from p2pcodistill.training.tasks.folder import saved_module

_OF_ONE_SITE = ("data", "held_out", "shards", "num_shards")
_OF_VALUES = {"decimal", "missing", "max_missing_share"}
"""The keys of `[task.format]` that still apply once rows have been written as JSON Lines."""


@dataclass(frozen=True, slots=True)
class ComparisonRequest:
    """What the user has asked for; see `p2pcodistill compare --help`."""

    file: Path | None
    """None if `overrides` have all keys."""
    data: Sequence[Path]
    dealing: Dealing
    site_column: str | None = None
    split_column: str | None = None
    test: Sequence[Path] = ()
    seeds: Sequence[int] = (0,)
    overrides: Sequence[str] = ()
    folder: Path | None = None
    """The folder of the comparison, if the caller has made it."""
    is_brief: bool = False
    """Whether to print only the progress and warnings: the caller shows the results itself, and cannot resume."""


def compare(comparison: ComparisonRequest, *, run_root: Path, stream: TextIO) -> int:
    """Run it in a new folder in `run_root`, report on `stream`, and return the exit status. Raises UserError."""
    source = str(comparison.file or "compare")
    file = override(load_scenario_table(comparison.file) if comparison.file else {}, comparison.overrides)
    if "privacy" in file:
        raise ConfigError(
            f"compare trains without differential privacy, so its figures would not be those of {comparison.file}: give it "
            "a copy without the table [privacy]"
        )
    tables = {name: file[name] for name in TABLES if name in file}
    flags = flags_of(comparison.overrides) if comparison.file else {}
    # Other keys of a file are passed over, but a misspelt flag must not be.
    unknown = {
        name: file[name] for name, *_ in flags if name not in {*NodeConfig.model_fields, *OF_A_SCENARIO}
    }
    whole = {"name": "site", "global_model": {}, **tables, **unknown}
    config = parse_model(NodeConfig, whole, source=source, flags=flags)
    # A site's file, or a study with arms of its own, is compared as it is. An exact fit would disregard [training].
    decided = {"global_model", *OF_A_SCENARIO}
    if is_regression(config.task):
        decided.add("training")
    if is_of_use(config.task) and decided.isdisjoint(file):
        tables.setdefault("sums", {})
    if "sums" in tables and is_regression(
        config.task
    ):  # each arm has other rows, and only its predictions count
        tables["sums"] = {"thresholds": "pairs", "tells_precision": True, "may_change": ["*"]} | tables[
            "sums"
        ]
    task = config.task.located_in((comparison.file.parent if comparison.file else Path()).absolute())
    if not isinstance(task, ReadsTables) or saved_module(task.name).load is None:
        raise ConfigError(
            f"compare is for built-in tasks that read tables with labels or answers, not for {task.name}: write a scenario "
            "for p2pcodistill simulate"
        )
    data, table_format = comparison.data or task.data, task.format
    if not data:
        raise ConfigError(f"there is nothing to deal: name a table after {source}, or in its task.data")
    label = None
    if comparison.dealing.alpha is not None:
        label = (task.label_column if isinstance(task, HasLabels) else None) or "label"
    columns = SplitColumns(comparison.site_column, comparison.split_column, label, task.group_column)
    sites = deal(read_units(data, table_format, columns), comparison.dealing, keeps_test=not comparison.test)
    common_test = _read_test(comparison.test, task, table_format, like=next(iter(sites.values())).train[0])

    folder = comparison.folder or create_run_folder(run_root, "compare", datetime.now()).absolute()
    keys = task.model_dump(mode="json", exclude_unset=True, exclude_none=True, exclude={*_OF_ONE_SITE})
    keys["format"] = table_format.model_dump(mode="json", exclude_unset=True, include=_OF_VALUES)
    if "pictures_folder" in type(task).model_fields:  # paths of pictures start from the table's folder
        keys.setdefault("pictures_folder", str(Path(data[0]).absolute().parent))
    if task.name == "table":  # all rows come from one table, and only predictions count
        keys.setdefault("may_differ", ["*"])
    scenario = _scenario(sites, folder, tables | {"task": keys}, config, seeds=comparison.seeds)
    scenario |= {key: file[key] for key in OF_A_SCENARIO if file.get(key)}
    path = folder / "scenario.toml"
    path.write_text(tomli_w.dumps(scenario), encoding="utf-8")
    progress, show = stream, None
    if comparison.is_brief:
        stream, show = io.StringIO(), functools.partial(BriefView, stream=progress, stamp=time_stamp)
    anew = "no model has been tested; the same command begins the comparison anew"
    if status := simulate(path, run_root=folder, stream=stream, show=show, how_to_go_on=anew):
        return status

    tests = {
        name: [write_rows(folder / "test" / f"{name}.jsonl", rows.test)]
        for name, rows in sites.items()
        if rows.test
    }
    everything = [file for files in tests.values() for file in files]
    tests[ALL_SITES] = [write_rows(folder / "test.jsonl", common_test)] if common_test else everything
    loaded = load_scenario(path)
    print("Testing the models of all arms on the test rows ...", file=progress, flush=True)
    validations = {
        name: write_rows(folder / "validation" / f"{name}.jsonl", rows.validation)
        for name, rows in sites.items()
    }
    results = score_arms(loaded, (folder / "latest").resolve(), tests, validations)
    sizes = {name: len(rows.train) for name, rows in sites.items()}
    sizes[ALL_SITES] = sum(sizes.values())
    summary = {"seeds": [*comparison.seeds], "num_training_rows": sizes, **asdict(results)}
    summary |= {
        "site_labels": {name: rows.label for name, rows in sites.items() if rows.label},
        "models": model_places(loaded, (folder / "latest").resolve(), folder.resolve()),
        # The models have only seen rows to which these keys had been applied.
        "format": table_format.model_dump(mode="json", exclude_unset=True, include={"values", "units"}),
    }
    (folder / RESULTS_FILE).write_text(json.dumps(summary, indent=2) + "\n", encoding="utf-8")
    has_steps = loaded.training.num_steps > 0 and not is_exact(loaded.task, loaded.sums)
    lines = describe(results, sizes, has_steps=has_steps)
    print("", *lines, f"These figures are in {folder / RESULTS_FILE}", sep="\n", file=stream)
    return 0


def _read_test(paths: Sequence[Path], task: TaskConfig, table_format: TableFormat, *, like: Row) -> list[Row]:
    """The rows of `--test`. Raises DataError now, and not after training, if they lack a column that the task reads."""
    rows = (
        [row for unit in read_units(paths, table_format, SplitColumns()) for row in unit.rows]
        if paths
        else []
    )
    named = [
        value
        for key, value in task
        if key.endswith("_column") and key != "group_column" and isinstance(value, str)
    ]
    trained_on = {*map(simplified, like)}
    for name in named if rows else ():
        if simplified(name) in trained_on - {*map(simplified, rows[0])}:
            raise DataError(
                f"--test: {paths[0]} has no column {name!r}: name its columns as in the training data"
            )
    return rows


def _scenario(
    sites: dict[str, SitePartition],
    folder: Path,
    tables: dict[str, Any],
    config: NodeConfig,
    *,
    seeds: Sequence[int],
) -> dict[str, Any]:
    """Write the data of the `sites`, and return their scenario."""
    for name in ("train", "validation", "test"):
        (folder / name).mkdir()
    validation = write_rows(
        folder / "validation.jsonl", (row for rows in sites.values() for row in rows.validation)
    )
    num_steps = config.training.num_steps
    rarely = {
        "evaluation_interval_steps": max(1, num_steps // 3),
        "checkpoint_interval_steps": max(1, num_steps),
    }
    training = rarely | {key: value for key, value in tables.get("training", {}).items() if key != "seed"}
    # The baselines exchange as often as the global model, whose default may be another.
    interval = {"exchange_interval_steps": config.codistillation.exchange_interval_steps}
    can_average = num_steps > 0 and not config.task.exact_keys  # some regressions cannot be trained by steps
    return tables | {
        "name": "arms",
        "mode": "virtual",
        "seeds": [*seeds],
        "sites": [
            {"name": name, "data": [str(write_rows(folder / "train" / f"{name}.jsonl", rows.train))]}
            for name, rows in sites.items()
        ],
        "data": {"held_out": [str(validation)]},
        "group": {"num_threads": 1},
        "training": training,
        "codistillation": tables.get("codistillation", {}) | interval,
        "arms": [
            {"name": "alone", "kind": "alone"},
            *[{"name": "fedavg", "kind": "fedavg", "weighting": "size"}] * can_average,
            {"name": "global-model", "kind": "global-model"},
            # It reads as many rows as all sites together.
            {
                "name": "pooled",
                "kind": "pooled",
                "training": {"batch_size": len(sites) * config.training.batch_size},
            },
        ],
        "report": {"title": f"{len(sites)} simulated sites"},
    }
