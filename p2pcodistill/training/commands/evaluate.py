"""The command `evaluate`: how good a model is on labelled data, with confidence intervals."""

from __future__ import annotations

import argparse
import json
from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING

from p2pcodistill.cli.parsing import Commands
from p2pcodistill.core.words import aligned_lines
from p2pcodistill.errors import escaped
from p2pcodistill.training.commands.model_and_data import add_arguments, data_of, load_model, progress_bar
from p2pcodistill.training.commands.threshold import add_threshold, apply_threshold

if TYPE_CHECKING:
    from p2pcodistill.metrics.scores import Estimate, Scores

_MAX_MATRIX_CLASSES = 12
_MAX_CONFUSIONS = 10
_NAMES = {"auc": "AUC", "f1": "F1", "micro_f1": "micro F1", "rmse": "RMSE", "mae": "MAE", "r2": "R²"}
_NAMES |= {"c_index": "C-index", "poisson_deviance": "Poisson deviance"}
_EPILOG = """\
examples:
  p2pcodistill evaluate runs/trial-berlin test.csv
  p2pcodistill evaluate model test.csv --json --set task.label_column=outcome
"""


def add_evaluate(commands: Commands) -> None:
    """Add the command to those of the command line."""
    parser = commands.add_parser(
        "evaluate",
        description="Evaluate a model of a built-in task on labelled DATA. For a classifier, it prints accuracy, AUC, F1, "
        "sensitivity, specificity, the confusion matrix and calibration, and for other tasks their usual "
        "metrics, with 95 % confidence intervals.",
        epilog=_EPILOG,
    )
    add_arguments(parser)
    add_threshold(parser)
    parser.add_argument("--json", action="store_true", help="print one JSON object instead of text")
    parser.set_defaults(call=_evaluate)


def _evaluate(options: argparse.Namespace) -> int:
    from p2pcodistill.training.tasks.data_summary import noted_warnings

    data, model = data_of(options), load_model(options)
    threshold, told = apply_threshold(options, model)
    with noted_warnings() as warnings, progress_bar("evaluating", data) as advance:
        scores = model.evaluate(data, advance)
    scores = replace(scores, notes=(*scores.notes, *told, *warnings))
    if options.json:
        print(json.dumps(scores.as_json() | ({} if threshold is None else {"threshold": threshold})))
    else:
        print("\n".join(map(escaped, describe_scores(scores))))
    return 0


def describe_scores(scores: Scores) -> Iterator[str]:
    """The lines that the command prints."""
    from p2pcodistill.metrics.scores import few_rows_caveat, show

    few = ": too few for reliable figures" if few_rows_caveat(scores.num_rows) else ""
    noun = "row" if scores.num_rows == 1 else "rows"
    yield f"{scores.num_rows:,} {noun}{few}. In brackets are 95 % confidence intervals."
    yield ""
    yield from aligned_lines([[name_of(name), str(estimate)] for name, estimate in scores.metrics.items()])
    if scores.by_class and len(scores.confusion) != 2:
        names = [*dict.fromkeys(name for metrics in scores.by_class.values() for name in metrics)]
        rows = [
            [label, *(_brief(metrics.get(name)) for name in names)]
            for label, metrics in scores.by_class.items()
        ]
        yield ""
        yield from aligned_lines([["class", *map(name_of, names)], *rows])
        if any(estimate.caveat for metrics in scores.by_class.values() for estimate in metrics.values()):
            yield "* rests on few rows"
    if scores.confusion:
        yield ""
        yield from _confusion(scores)
    if scores.calibration:
        rows = [[show(part.predicted), str(part.observed)] for part in scores.calibration]
        yield ""
        yield from aligned_lines([["predicted probability", "how often it came true"], *rows])
    if scores.notes:
        yield ""
        yield from scores.notes


def _confusion(scores: Scores) -> list[str]:
    if len(scores.confusion) <= _MAX_MATRIX_CLASSES:
        rows = [[label, *(f"{count:,}" for count in row.values())] for label, row in scores.confusion.items()]
        return aligned_lines([["true \\ predicted", *scores.confusion], *rows], numbers_from=1)
    mistakes = [
        (count, label, other)
        for label, row in scores.confusion.items()
        for other, count in row.items()
        if count and other != label
    ]
    rows = [
        [f"{label} for {other}", f"{count:,}"]
        for count, label, other in sorted(mistakes, reverse=True)[:_MAX_CONFUSIONS]
    ]
    return aligned_lines([["most often taken", "rows"], *rows], numbers_from=1)


def name_of(metric: str) -> str:
    """How tables call it."""
    return _NAMES.get(metric, metric.replace("_", " "))


def _brief(estimate: Estimate | None) -> str:
    if estimate is None:
        return "-"
    interval = "" if estimate.low is None else f" ({estimate.low:.2f}-{estimate.high:.2f})"
    return f"{estimate.value:.2f}{interval}{'*' if estimate.caveat else ''}"
