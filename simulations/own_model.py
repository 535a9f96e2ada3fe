"""Measures, site by site, how the global, the own and the lone model do on each site's own test rows.

    python -m simulations.own_model crossner crossner.jsonl --seeds 0 1 2
    python -m simulations.own_model heart heart.csv --site-column hospital

NAME is a file in simulations/comparisons, whose first lines say how to get the data. The table's column `split` says
`train` or `test`. The sites run in virtual time, with `[sums]` where `p2pcodistill new` writes that table, and end as real
ones do: each tunes its baseline and recommends a model on its own validation rows. The test rows decide nothing.

The figures go to simulations/measured/own_models/NAME.json, from which `make docs` writes the manual's tables.
"""

from __future__ import annotations

import argparse
import itertools
import json
import shlex
import tempfile
import time
import tomllib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd  # type: ignore[import-untyped]
import torch

from p2pcodistill import __version__, load_table_model
from p2pcodistill.assembly.config import GroupSpec, NodeConfig
from p2pcodistill.assembly.config.sums import is_exact, is_of_use
from p2pcodistill.assembly.config.tasks.table_format import TableFormat
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.runfolder import RECOMMENDATION_FILE
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.federated.own_model.own_training import Measured
from p2pcodistill.metrics.paired import RowLosses, paired_loss_difference
from p2pcodistill.simulation.comparison.units import Columns, read_units, write_rows
from p2pcodistill.simulation.copies import Copies, Student
from p2pcodistill.simulation.link_shape import LinkShape
from p2pcodistill.simulation.virtual.exact_student import ExactStudent
from p2pcodistill.simulation.virtual.specs import spec_of
from p2pcodistill.training.trainer.home.after_run import codistil_own_model, finish_at_home
from p2pcodistill.training.trainer.home.baseline import lone_training
from p2pcodistill.training.trainer.home.loading import load_weights
from p2pcodistill.training.trainer.home.verdict import measure
from p2pcodistill.training.trainer.learner import Learner
from p2pcodistill.training.trainer.loop import Join, Training
from p2pcodistill.training.trainer.model_file import save_model

HERE = Path(__file__).parent
CPU = torch.device("cpu")
PLACES = {"lone": "baseline/model", "global": "model", "own": "own-model"}
UNSTOPPED = "unstopped"
"""The lone model after all steps. Its loss is higher than at its best length, but its F1 or accuracy may be better."""
TIMES_FILE = "times.json"


class Site:
    """The reference loop with all of its ending, as a `copies.Student`. It notes the processor time of both."""

    def __init__(self, spec: GroupSpec, join: Join) -> None:
        self._training = Training(spec, CPU, None, join=join)
        self._training.begin()
        self._run_s = 0.0

    @property
    def is_preparing(self) -> bool:
        return self._training.is_summing

    def update(self) -> bool:
        training, start_s = self._training, time.process_time()
        if training.is_under_way:
            training.advance()
        self._run_s += time.process_time() - start_s
        if training.is_under_way:
            return True
        training.end()
        start_s = time.process_time()
        codistil_own_model(training)
        times = {"run_s": self._run_s, "own_model_s": time.process_time() - start_s}
        finish_at_home(training)  # which finds the own model's steps made
        spec, save_folder = training.learner.spec, training.learner.offers.save_folder
        save_model(lone_training(training).kept_model, spec.model_path.with_stem(UNSTOPPED), save_folder)
        spec.model_path.with_name(TIMES_FILE).write_text(json.dumps(times))
        return False


def train(
    table: dict[str, Any], folder: Path, names: Sequence[str], seed: int, link: LinkShape
) -> dict[str, GroupSpec]:
    """Train with the rows in `folder`, unless that is done. Returns what each site was told."""
    specs = {}
    for name in names:
        own = {
            "name": name,
            "global_model": {},
            "task": table["task"] | {"data": [f"{folder}/{name}.train.jsonl"]},
            "training": table.get("training", {}) | {"seed": seed, "precision": "float32"},
        }
        config = parse_model(NodeConfig, table | own, source="the file")
        if is_of_use(config.task):
            sums = {"thresholds": "pairs", "tells_precision": True, "may_change": ["*"]}
            config = parse_model(NodeConfig, table | own | {"sums": sums}, source="the file")
        shared = {"trains_baseline": True, "global_model": config.global_model, "sums": config.sums}
        specs[name] = spec_of(config, folder / f"{name}-{seed}").model_copy(update=shared)
        specs[name].training_folder.mkdir(parents=True, exist_ok=True)

    def student(name: str, join: Join) -> Student:
        if is_exact(config.task, config.sums):
            return ExactStudent(specs[name], join, names, lambda: copies.now_s)
        return Site(specs[name], join)

    if not all(spec.model_path.with_name(RECOMMENDATION_FILE).exists() for spec in specs.values()):
        copies = Copies(
            build_topology("full", names),
            student,
            codistillation=config.codistillation,
            global_model=config.global_model,
            sums=config.sums,
            shapes=dict.fromkeys(itertools.combinations(names, 2), (link, link)),
        )
        copies.run()
    return specs


def test_networks(
    spec: GroupSpec, files: Sequence[Path], models: Sequence[str] = (*PLACES, UNSTOPPED)
) -> dict[str, Measured]:
    """The site's models on these rows."""
    task = spec.task.model_copy(update={"held_out": tuple(files), "max_held_out_examples": 10**6})
    learner, measured = Learner(spec.model_copy(update={"task": task}), CPU), {}
    for model in models:
        load_weights(learner, spec.model_path.parent / PLACES.get(model, model))
        measured[model] = measure(learner, learner.model)
    return measured


def test_regressions(spec: GroupSpec, files: Sequence[Path]) -> dict[str, Measured]:
    """The same for an exact fit, with scikit-learn's model of the site's rows alone as a second opinion."""
    task: Any = spec.task
    rows, own_rows = (
        pd.concat([pd.read_json(file, lines=True) for file in of], ignore_index=True)
        for of in (files, task.data)
    )
    models = {model: load_table_model(spec.model_path.parent / place) for model, place in PLACES.items()}
    labels = own_rows.pop(task.label_column)
    if labels.nunique() > 1:
        features = own_rows.drop(columns=[*task.ignored_columns])
        models["scikit-learn"] = scikit_learn(has_classes=bool(task.classes)).fit(features, labels)
    truth_N = rows[task.label_column].to_numpy()
    return {
        name: Measured(
            RowLosses.of_classes(model.predict_proba(rows), truth_N)
            if task.classes
            else RowLosses((model.predict(rows) - truth_N) ** 2),
            {},
        )
        for name, model in models.items()
    }


def scikit_learn(*, has_classes: bool) -> Any:
    """A ridge regression whose penalty is chosen by cross-validation."""
    from sklearn.compose import make_column_selector, make_column_transformer
    from sklearn.impute import SimpleImputer
    from sklearn.linear_model import LogisticRegressionCV, RidgeCV
    from sklearn.pipeline import make_pipeline
    from sklearn.preprocessing import OneHotEncoder, StandardScaler

    columns = make_column_transformer(
        (make_pipeline(SimpleImputer(), StandardScaler()), make_column_selector(dtype_include="number")),
        (
            OneHotEncoder(handle_unknown="ignore", sparse_output=False),
            make_column_selector(dtype_exclude="number"),
        ),
    )
    if not has_classes:
        return make_pipeline(columns, RidgeCV(np.logspace(-1, 3, 9)))
    penalties = np.logspace(-3, 1, 9)
    return make_pipeline(
        columns, LogisticRegressionCV(Cs=penalties, scoring="neg_log_loss", solver="newton-cholesky")
    )


def figures_of(measured: dict[str, Measured]) -> dict[str, dict[str, float]]:
    kept = ("f1", "accuracy")
    return {
        model: {"loss": of.loss} | {name: of.metrics[name] for name in kept if name in of.metrics}
        for model, of in measured.items()
    }


def on_all_sites(spec: GroupSpec, folder: Path, models: Sequence[str]) -> dict[str, Any]:
    """The figures of these networks on the test rows of all sites. They take long, and are kept in the run folder."""
    file = spec.model_path.with_name(f"{'-'.join(models)}-on-all.json")
    if not file.exists():
        file.write_text(
            json.dumps(figures_of(test_networks(spec, sorted(folder.glob("*.test.jsonl")), models)))
        )
    figures: dict[str, Any] = json.loads(file.read_text())
    return figures


def results_of(specs: dict[str, GroupSpec], folder: Path, *, on_all: bool) -> Iterator[dict[str, Any]]:
    """The figures of each site."""
    first = next(iter(specs.values()))
    for name, spec in specs.items():
        test = test_regressions if is_exact(spec.task, spec.sums) else test_networks
        told = json.loads(spec.model_path.with_name(RECOMMENDATION_FILE).read_text())
        at_home = test(spec, [folder / f"{name}.test.jsonl"])
        chosen, lone = (at_home[model].losses for model in (told["recommended"], "lone"))
        assert isinstance(chosen, RowLosses) and isinstance(lone, RowLosses)
        result = {
            "site": name,
            "num_test_rows": len(lone.losses_N),
            "num_validation_rows": told["num_rows"],
            "recommended": told["recommended"],
            "interval_on_validation_rows": told["differences"][f"{told['joint']}-lone"][1:],
            "interval_on_test_rows": paired_loss_difference(chosen, lone).interval or [],
            "at_home": figures_of(at_home),
        }
        if on_all:
            result["on_all"] = on_all_sites(spec, folder, ["lone", "own"]) | on_all_sites(
                first, folder, ["global"]
            )
        if (times := spec.model_path.with_name(TIMES_FILE)).exists():
            result |= json.loads(times.read_text())
        yield result


def split(data: Path, site_column: str, folder: Path) -> list[str]:
    """Write each site's training and test rows into `folder`. Returns the sites."""
    rows: dict[tuple[str, bool], list[Any]] = {}
    for unit in read_units([data], TableFormat(), Columns(site_column, "split")):
        name = unit.site.lower().replace(".", "-").replace(" ", "-")
        rows.setdefault((name, bool(unit.is_test)), []).extend(unit.rows)
    for (name, is_test), of_site in rows.items():
        write_rows(folder / f"{name}.{'test' if is_test else 'train'}.jsonl", of_site)
    return sorted({name for name, _ in rows})


def main() -> None:
    """Train, test, and store the figures."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("name", metavar="NAME")
    parser.add_argument("data", metavar="DATA", type=Path)
    parser.add_argument("--site-column", default="site")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0])
    parser.add_argument("--on-all", action="store_true", help="also test each model on the rows of all sites")
    parser.add_argument("--latency-ms", type=int, default=0, help="of each link; a step takes 100 ms")
    parser.add_argument(
        "--runs", type=Path, help="keep the run folders here, and take finished ones from here"
    )
    parser.add_argument(
        "--out", type=Path, default=HERE / "measured/own_models", help="the folder for the figures"
    )
    options = parser.parse_args()
    torch.set_num_threads(1)
    table = tomllib.loads((HERE / "comparisons" / f"{options.name}.toml").read_text())
    if table["task"]["name"] == "images":
        table["task"]["pictures_folder"] = str(options.data.absolute().parent)
    results = []
    with tempfile.TemporaryDirectory() as scratch:
        folder = (options.runs or Path(scratch)).absolute() / options.name
        folder.mkdir(parents=True, exist_ok=True)
        names = split(options.data, options.site_column, folder)
        for seed in options.seeds:
            specs = train(table, folder, names, seed, LinkShape(latency_ms=options.latency_ms))
            for result in results_of(specs, folder, on_all=options.on_all):
                results.append(json.dumps(rounded(result | {"seed": seed})))
                print(results[-1], flush=True)
    command = ["python", "-m", "simulations.own_model", options.name, options.data.name]
    command += ["--site-column", options.site_column] * (options.site_column != "site")
    command += ["--seeds", *map(str, options.seeds)] * (options.seeds != [0]) + ["--on-all"] * options.on_all
    if options.latency_ms:
        command += ["--latency-ms", str(options.latency_ms)]
    options.out.mkdir(exist_ok=True)
    lines = ",\n".join(results)
    (options.out / f"{options.name}.json").write_text(
        f'{{"version": "{__version__}", "command": {json.dumps(shlex.join(command))}, "sites": [\n{lines}\n]}}\n'
    )


def rounded(result: Any) -> Any:
    return json.loads(json.dumps(result), parse_float=lambda text: float(f"{float(text):.5g}"))


if __name__ == "__main__":
    main()
