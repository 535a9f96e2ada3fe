"""The table of the benchmark `model_sizes`, which `benchmark_tables.py` writes from its summary."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from benchmarks.summary import Run

_ARMS = {"adamw": "data-parallel", "sparse": "sparse steps", "dense": "dense steps"}


def table(runs: Sequence[Run], origin: Callable[[Sequence[Run]], str]) -> Iterator[list[str]]:
    """A row for each size and arm that has been measured, at its best learning rate. `origin` names a row's runs.

    Raises:
        ValueError: The runs are of different texts.
    """
    if len({line["text"] for run in runs for line in run.figures.values()}) > 1:
        raise ValueError("the cells of model_sizes are of different texts: measure all of them on one folder")
    trials = defaultdict(list)
    for run in runs:
        for line in run.figures.values():
            trials[line["num_weights"], line["arm"]].append(line | {"run": run})
    best = {cell: min(lines, key=_validation_loss) for cell, lines in trials.items()}
    yield [
        "weights",
        "training",
        "test loss",
        "frames of one site",
        "learning rate",
        "rates tried",
        "benchmark, version",
    ]
    for size, arm in sorted(best):
        line = best[size, arm]
        loss = f"{line['value']:.3f}"
        if arm != "adamw" and (size, "adamw") in best:
            loss += f" ({line['value'] / best[size, 'adamw']['value'] - 1:+.1%})"
        frames = "" if arm == "adamw" else f"{line['published_bytes'] / 1e6:.2f} MB"
        rate = f"{line['learning_rate']:.2g}"
        yield [
            f"{size:,}",
            _ARMS[arm],
            loss,
            frames,
            rate,
            str(len(trials[size, arm])),
            origin([line["run"]]),
        ]


def _validation_loss(line: Mapping[str, Any]) -> float:
    return math.inf if math.isnan(line["validation"]) else line["validation"]
