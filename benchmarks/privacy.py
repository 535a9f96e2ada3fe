"""What `[privacy]` costs in accuracy and in time, with the defaults, for each row, and with a delta of 1e-5.

    python -m benchmarks.privacy sst2 FOLDER     # train.tsv and dev.tsv of SST-2: the columns label and one of texts
    python -m benchmarks.privacy heart FILE      # the table of simulations/comparisons/heart.toml
    python -m benchmarks.privacy step FOLDER     # SST-2 again

`sst2` deals 1500 sentences of train.tsv to each of three sites, at random or with 85, 50 and 15% positive ones, and tests on
dev.tsv. `heart` trains a logistic regression at four hospitals, and takes the mean of their test accuracies. `step` takes
turns between private and plain steps. Sites run the reference loop and the nodes' protocol in virtual time.

A seed decides who has which rows, and the initial weights. Batches and noise cannot be seeded, so figures differ from run to
run. To choose settings (`--set`), add `--validation`, which scores on 1500 rows of train.tsv that no site has, and take
other seeds.
"""

from __future__ import annotations

import argparse
import csv
import functools
import logging
import math
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, TypeAlias

import torch

from benchmarks.board import MemoryBoard
from benchmarks.figure import print_figure
from benchmarks.sites.private_sites import prepare, train
from p2pcodistill.assembly.config import GroupSpec, NodeConfig
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.core.config.strict import override, parse_model
from p2pcodistill.errors import DataError, UserError
from p2pcodistill.training.data.tables import open_table
from p2pcodistill.training.tasks.folder import saved_module
from p2pcodistill.training.trainer.loop import Training
from p2pcodistill.training.trainer.model_file import folder_of

Row: TypeAlias = dict[str, str]

BASE = "google/bert_uncased_L-2_H-128_A-2"
TEXTS = {"name": "text-classification", "pretrained": BASE, "classes": ["0", "1"]}
NUM_TEXTS, NUM_UNUSED, NUM_HELD_OUT = 1500, 1500, 32
POSITIVE_SHARES = (0.85, 0.5, 0.15)
LABELS = ("like", "skewed")
STEP_BATCH_SIZES, NUM_TIMED_STEPS = (32, 150), 20

SCALES = {
    "age": [55, 10],
    "trestbps": [130, 20],
    "chol": [220, 80],
    "thalach": [140, 25],
    "oldpeak": [1, 1],
}
CATEGORIES = {"sex": [0, 1], "cp": [1, 2, 3, 4], "fbs": [0, 1], "restecg": [0, 1, 2], "exang": [0, 1]}
HEART = {
    "name": "table",
    "label_column": "disease",
    "classes": [0, 1],
    "features": [*SCALES, *CATEGORIES],
    "scales": SCALES,
    "categories": CATEGORIES,
}


def main(arguments: list[str]) -> int:
    """Print the figures. Returns 2 for data or settings that cannot be used."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("what", choices=("sst2", "heart", "step"))
    parser.add_argument("data", type=Path)
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2, 3, 4])
    parser.add_argument(
        "--epsilons", type=float, nargs="+", default=[8.0, 3.0, math.inf], help="inf: without [privacy]"
    )
    parser.add_argument("--labels", nargs="+", choices=LABELS, default=LABELS)
    parser.add_argument(
        "--lone",
        choices=("all", "one", "none"),
        default="all",
        help="which sites of sst2 also train alone; one: the next for each seed",
    )
    parser.add_argument("--only-lone", action="store_true", help="leave out the global model of sst2")
    parser.add_argument("--validation", action="store_true")
    parser.add_argument("--set", metavar="KEY=VALUE", action="append", default=[], help="at all sites")
    options = parser.parse_args(arguments)
    torch.set_num_threads(1)
    try:
        {"sst2": _sst2, "heart": _heart, "step": _step}[options.what](options)
    except UserError as error:
        print(error, file=sys.stderr)
        return 2
    return 0


def deal(rows: Sequence[Row], labels: str, seed: int) -> tuple[list[list[Row]], list[Row]]:
    """The rows of three sites, and some that none of them has. Raises DataError if there are too few."""
    order = random.Random(seed).sample(range(len(rows)), len(rows))
    if labels == "like":
        sites = [order[site * NUM_TEXTS :][:NUM_TEXTS] for site in range(len(POSITIVE_SHARES))]
    else:
        negative, positive = ([row for row in order if rows[row]["label"] == label] for label in "01")
        sites = []
        for share in POSITIVE_SHARES:
            count = round(share * NUM_TEXTS)
            sites.append(positive[:count] + negative[: NUM_TEXTS - count])
            del positive[:count], negative[: NUM_TEXTS - count]
    dealt = {row for site in sites for row in site}
    unused = [rows[row] for row in order if row not in dealt][:NUM_UNUSED]
    if len(dealt) < len(sites) * NUM_TEXTS or not unused:
        raise DataError(f"train.tsv needs more than {len(sites) * NUM_TEXTS // 2} rows for each of 0 and 1")
    return [[rows[row] for row in site] for site in sites], unused


def _sst2(options: argparse.Namespace) -> None:
    rows = _sentences(options.data / "train.tsv")
    test = None if options.validation else _sentences(options.data / "dev.tsv")
    on = f"{'unused rows of train.tsv' if test is None else 'dev.tsv'}, {BASE}, seeds {options.seeds}"
    for labels in options.labels:
        for epsilon in options.epsilons:
            together, alone = [], []
            for seed in options.seeds:
                sites, unused = deal(rows, labels, seed)
                score = functools.partial(
                    _percent,
                    task=TEXTS,
                    held_out=unused[:NUM_HELD_OUT],
                    tests=[test or unused],
                    epsilon=epsilon,
                    seed=seed,
                    changes=options.set,
                )
                if not options.only_lone:
                    together.append(score(sites))
                lone = {"all": sites, "one": [sites[seed % len(sites)]], "none": []}[options.lone]
                if lone and epsilon < math.inf:
                    alone.append(statistics.fmean(score([site]) for site in lone))
            name = f"{labels}_epsilon_{epsilon:g}"
            if together:
                _print_mean(f"private_sst2_{name}", together, "% accuracy", on)
            if alone:
                _print_mean(f"private_sst2_alone_{name}", alone, "% accuracy", on)
            if together and alone:
                leads = [ours - theirs for ours, theirs in zip(together, alone, strict=True)]
                unit = "points above lone private sites"
                _print_mean(f"private_sst2_lead_{name}", leads, unit, on)


def _heart(options: argparse.Namespace) -> None:
    rows = _read(options.data, ["hospital", "split", "disease", *SCALES, *CATEGORIES])
    hospitals = sorted({row["hospital"] for row in rows})
    sites, tests = (
        [[row for row in rows if (row["hospital"], row["split"]) == (name, split)] for name in hospitals]
        for split in ("train", "test")
    )
    if not all(sites + tests):
        raise DataError(f"{options.data}: each hospital needs rows whose split is train, and test")
    # Sites validate on their training rows, and would warn of that. Those figures are not used.
    logging.getLogger("p2pcodistill").setLevel(logging.ERROR)
    for epsilon in options.epsilons:
        values = [
            _percent(sites, task=HEART, tests=tests, epsilon=epsilon, seed=seed, changes=options.set)
            for seed in options.seeds
        ]
        on = f"{options.data.name}, seeds {options.seeds}"
        _print_mean(f"private_heart_epsilon_{epsilon:g}", values, "% accuracy", on)


def _step(options: argparse.Namespace) -> None:
    (site, *_), unused = deal(_sentences(options.data / "train.tsv"), "like", options.seeds[0])
    for batch_size in STEP_BATCH_SIZES:
        changes = [f"training.batch_size={batch_size}", "training.precision=float32", *options.set]
        with tempfile.TemporaryDirectory() as name:
            trainings = []
            for epsilon in (8.0, math.inf):
                folder = Path(name) / str(epsilon)
                table = _table(folder, "north", site, unused[:NUM_HELD_OUT], TEXTS, epsilon, 0, changes)
                trainings.append(_alone(parse_model(NodeConfig, table, source="site.toml"), folder))
            times_s = [[_time_step(each) for each in trainings] for _ in range(2 + NUM_TIMED_STEPS)][2:]
        private_s, plain_s = map(statistics.fmean, zip(*times_s, strict=True))
        print_figure(
            f"private_step_{batch_size}",
            round(private_s / plain_s, 2),
            "times the processor time of a step without [privacy]",
            on=f"{NUM_TIMED_STEPS} steps of {batch_size} sentences, {BASE}, one thread",
            private_ms=round(1000 * private_s),
            plain_ms=round(1000 * plain_s),
        )


def _alone(config: NodeConfig, folder: Path) -> Training:
    spec = prepare(config, folder)
    join = functools.partial(
        make_codistiller,
        config=config.codistillation,
        exchange=MemoryBoard().exchange(config.name, {}),
        teachers=({},),
        site=config.name,
        global_model=config.global_model,
        privacy=spec.privacy,
    )
    training = Training(spec, torch.device("cpu"), None, join=join)
    training.begin()
    return training


def _time_step(training: Training) -> float:
    start_s = time.process_time()
    training.advance()
    return time.process_time() - start_s


def _percent(
    sites: Sequence[Sequence[Row]],
    *,
    task: dict[str, Any],
    held_out: Sequence[Row] = (),
    tests: Sequence[Sequence[Row]],
    epsilon: float,
    seed: int,
    changes: Sequence[str],
) -> float:
    """Train a global model, and return its mean accuracy on the `tests`. Without `held_out`, sites validate on own rows."""
    start_s = time.process_time()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        tables = [
            _table(folder, f"site{number}", rows, held_out or rows, task, epsilon, seed, changes)
            for number, rows in enumerate(sites)
        ]
        spec = train(tables, folder)
        percent = statistics.fmean(_accuracy(spec, _write(folder / "test.csv", rows)) for rows in tests) * 100
    took = f"{time.process_time() - start_s:.0f} s"
    print(f"{len(sites)} site(s), epsilon {epsilon:g}, seed {seed}: {percent:.2f}%, {took}", file=sys.stderr)
    return percent


def _table(
    folder: Path,
    name: str,
    rows: Sequence[Row],
    held_out: Sequence[Row],
    task: dict[str, Any],
    epsilon: float,
    seed: int,
    changes: Sequence[str],
) -> dict[str, Any]:
    """The file of a site, whose data are written to `folder`. It tells its size to one digit, or 1500."""
    files = {"data": rows, "held_out": held_out}
    paths = {key: [str(_write(folder / f"{name}-{key}.csv", each))] for key, each in files.items()}
    table = {"name": name, "task": task | paths, "training": {"seed": seed}, "global_model": {}}
    if epsilon < math.inf:
        num_units = len(rows) if len(rows) == NUM_TEXTS else int(float(f"{len(rows):.1g}"))
        table["privacy"] = {"epsilon": epsilon, "num_units": num_units, "unit": "row"}
    return override(table, changes)


def _accuracy(spec: GroupSpec, test: Path) -> float:
    model = saved_module(spec.task.name).load(spec.task, folder_of(spec.model_path), torch.device("cpu"))
    return float(model.evaluate([test], lambda _num_rows: None).metrics["accuracy"].value)


def _print_mean(figure: str, values: Sequence[float], unit: str, on: str) -> None:
    mean = statistics.fmean(values)
    print_figure(
        figure,
        round(mean, 1),
        unit,
        on=on,
        standard_deviation=round(statistics.stdev(values), 1) if len(values) > 1 else None,
        by_seed=[round(value, 2) for value in values],
    )


def _sentences(path: Path) -> list[Row]:
    text = next((name for name in open_table(path).names if name != "label"), "sentence")
    return [{"text": row[text], "label": row["label"]} for row in _read(path, [text, "label"])]


def _read(path: Path, columns: Sequence[str]) -> list[Row]:
    return [dict(zip(columns, cells, strict=True)) for _, cells in open_table(path).rows(columns)]


def _write(path: Path, rows: Iterable[Row]) -> Path:
    first, *rest = rows
    path.parent.mkdir(exist_ok=True)
    with path.open("w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows([first, first.values(), *(row.values() for row in rest)])
    return path


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
