"""Measures, site by site, how the global, the own and the lone model do on each site's own test rows.

    python simulations/own_model.py simulations/comparisons/crossner.toml crossner.jsonl --site-column site --seeds 0 1 2

The table's column `split` says `train` or `test`. The sites run in virtual time and end as real ones do: each holds out its
own validation rows, tunes the length of its baseline on them, and recommends a model. The test rows decide nothing.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch

from p2pcodistill.config.site import GroupSpec, NodeConfig
from p2pcodistill.config.strict import parse_model
from p2pcodistill.config.table_format import TableFormat
from p2pcodistill.metrics.paired import RowLosses, paired_loss_difference
from p2pcodistill.simulation.comparison.units import Columns, read_units, write_rows
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.virtual.specs import spec_of
from p2pcodistill.topology.build import build_topology
from p2pcodistill.trainer.home.after_run import finish_at_home
from p2pcodistill.trainer.home.loading import load_weights
from p2pcodistill.trainer.home.verdict import measure
from p2pcodistill.trainer.learner import Learner
from p2pcodistill.trainer.loop import Join, Training

CPU = torch.device("cpu")
PLACES = {"lone": "baseline/model", "global": "model", "own": "own-model"}


class Site:
    """The reference loop with all of its ending, as a `copies.Student`."""

    def __init__(self, spec: GroupSpec, join: Join) -> None:
        self.training = Training(spec, CPU, None, join=join)
        self.training.begin()

    def update(self) -> bool:
        if self.training.is_under_way:
            self.training.advance()
        if self.training.is_under_way:
            return True
        self.training.end()
        finish_at_home(self.training)
        return False


def run(
    table: dict[str, Any], folder: Path, names: list[str], seed: int, *, on_all: bool
) -> Iterator[dict[str, Any]]:
    """Train with the rows in `folder`, and yield the figures of each site."""
    specs = {}
    for name in names:
        own = {
            "name": name,
            "global_model": {},
            "task": table["task"] | {"data": [f"{folder}/{name}.train.jsonl"]},
        }
        own["training"] = table.get("training", {}) | {"seed": seed, "precision": "float32"}
        config = parse_model(NodeConfig, table | own, source="the file")
        specs[name] = spec_of(config, folder / f"{name}-{seed}").model_copy(update={"trains_baseline": True})
        specs[name].training_folder.mkdir(parents=True)
    Copies(
        build_topology("full", names),
        lambda name, join: Site(specs[name], join),
        codistillation=config.codistillation,
        global_model=config.global_model,
    ).run()
    for name, spec in specs.items():
        told = json.loads(spec.model_path.with_name("recommendation.json").read_text())
        at_home = test(spec, [folder / f"{name}.test.jsonl"])
        chosen, lone = (at_home[model].losses for model in (told["recommended"], "lone"))
        assert isinstance(chosen, RowLosses) and isinstance(lone, RowLosses)
        result = {
            "site": name,
            "seed": seed,
            "num_test_rows": len(lone.losses_N),
            "recommended": told["recommended"],
        }
        result["interval_on_validation_rows"] = told["differences"][f"{told['joint']}-lone"][1:]
        result["interval_on_test_rows"] = paired_loss_difference(chosen, lone).interval
        result["at_home"] = {model: {"loss": of.loss, **of.metrics} for model, of in at_home.items()}
        if on_all:
            everywhere = test(spec, sorted(folder.glob("*.test.jsonl")))
            result["on_all"] = {model: {"loss": of.loss, **of.metrics} for model, of in everywhere.items()}
        yield result


def test(spec: GroupSpec, files: list[Path]) -> dict[str, Any]:
    """The site's three models on these rows."""
    task = spec.task.model_copy(update={"held_out": tuple(files), "max_held_out_examples": 10**6})
    learner, measured = Learner(spec.model_copy(update={"task": task}), CPU), {}
    for model, place in PLACES.items():
        load_weights(learner.model, spec.model_path.parent / place)
        measured[model] = measure(learner, learner.model)
    return measured


def main() -> None:
    """Print a line of JSON for each site and seed."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("file", type=Path, help="a TOML file with [task], as for p2pcodistill compare")
    parser.add_argument("data", type=Path)
    parser.add_argument("--site-column", default="site")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0])
    parser.add_argument("--max-test-rows", type=int, help="of each site, the first ones")
    parser.add_argument("--on-all", action="store_true", help="also test each model on the rows of all sites")
    options = parser.parse_args()
    torch.set_num_threads(1)
    table = tomllib.loads(options.file.read_text())
    if table["task"]["name"] == "images":
        table["task"]["pictures_folder"] = str(options.data.absolute().parent)
    units = read_units([options.data], TableFormat(), Columns(options.site_column, "split"))
    names = {
        site: site.lower().replace(".", "-").replace(" ", "-")
        for site in sorted({unit.site for unit in units})
    }
    with tempfile.TemporaryDirectory() as scratch:
        for site, name in names.items():
            for split, most in (("train", None), ("test", options.max_test_rows)):
                rows = [
                    unit.rows[0] for unit in units if unit.site == site and unit.is_test == (split == "test")
                ]
                write_rows(Path(scratch, f"{name}.{split}.jsonl"), rows[:most])
        for seed in options.seeds:
            for result in run(table, Path(scratch), [*names.values()], seed, on_all=options.on_all):
                print(json.dumps(result), flush=True)


if __name__ == "__main__":
    main()
