"""The command `predict`: writes the rows of a file again, with a model's predictions beside them."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from p2pcodistill.cli.parsing import Commands
from p2pcodistill.core.words import counted
from p2pcodistill.errors import ConfigError, DataError, escaped
from p2pcodistill.training.commands.model_and_data import add_arguments, data_of, load_model, progress_bar
from p2pcodistill.training.commands.threshold import add_threshold, apply_threshold

if TYPE_CHECKING:
    from p2pcodistill.core.files.spreadsheets import Part
    from p2pcodistill.training.tasks.saved import PredictedRows

_EPILOG = """\
examples:
  p2pcodistill predict runs/trial-berlin patients.csv --out predictions.csv
  p2pcodistill predict model notes.jsonl --out notes.xlsx \\
      --set task.text_column=note
"""


def add_predict(commands: Commands) -> None:
    """Add the command to those of the command line."""
    parser = commands.add_parser(
        "predict",
        description="Run a model of a built-in task on DATA, which needs no labels. FILE gets the rows and columns of "
        "DATA, the column `prediction`, and for a classifier the class probabilities.",
        epilog=_EPILOG,
    )
    add_arguments(parser)
    add_threshold(parser)
    parser.add_argument(
        "--out",
        metavar="FILE",
        type=Path,
        required=True,
        help="the file to write: .csv, .tsv, .jsonl, .parquet or .xlsx",
    )
    parser.set_defaults(call=_predict)


def _predict(options: argparse.Namespace) -> int:
    from p2pcodistill.training.data.writing import require_writable_table, write_table
    from p2pcodistill.training.tasks.data_summary import noted_warnings

    data, out = data_of(options), options.out
    require_writable_table(out)
    for path in data:
        if path.resolve() in (out.resolve(), *out.resolve().parents):
            raise ConfigError(f"--out {out} would be among the data ({path}): name a file elsewhere")
    model, num_rows = load_model(options), 0
    _, told = apply_threshold(options, model)
    with noted_warnings() as warnings, progress_bar("predicting", data) as advance:

        def count(num_more: int) -> None:
            nonlocal num_rows
            num_rows += num_more
            advance(num_more)

        write_table(out, _joined(model.predict(data), ", ".join(map(str, data)), count))
    for warning in warnings:
        print(f"p2pcodistill: {escaped(warning)}", file=sys.stderr)
    for line in told:
        print(escaped(line))
    print(escaped(f"wrote {counted(num_rows, 'row')} to {out}"))
    return 0


def _joined(parts: Iterable[PredictedRows], source: str, count: Callable[[int], None]) -> Iterator[Part]:
    """The columns of the input, and then the added ones. Raises DataError if they clash, or if there are no rows."""
    is_empty = True
    for part in parts:
        if clashing := [name for name in part.added if name in part.given]:
            raise DataError(f"{source} already has a column {clashing[0]!r}: rename it, or remove it")
        yield {**part.given, **part.added}
        count(len(next(iter(part.added.values()))))
        is_empty = False
    if is_empty:
        raise DataError(f"{source}: there are no rows: add some, or name other files")
