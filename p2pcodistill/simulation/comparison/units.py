"""Reads the table of a comparison as the units that are dealt, and writes the rows of each site."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from p2pcodistill.assembly.config.tasks.table_format import TableFormat, simplified
from p2pcodistill.errors import DataError
from p2pcodistill.simulation.comparison.dealing import Row, Unit
from p2pcodistill.training.data.tables import open_table, table_files

MAX_ROWS = 5_000_000
"""All rows are held in memory while they are dealt."""
_TEST_VALUES = ("test", "testing")
_TRAINING_VALUES = ("train", "training", "validation", "valid", "val", "dev")


@dataclass(frozen=True, slots=True)
class SplitColumns:
    """The columns that decide where a row goes; None where there is none. Those of `site` and `split` are not learnt."""

    site: str | None = None
    split: str | None = None
    label: str | None = None
    group: str | None = None


def read_units(paths: Sequence[Path], table_format: TableFormat, columns: SplitColumns) -> list[Unit]:
    """The rows of the tables at `paths`, grouped. Raises DataError."""
    keys = {"--site-column": columns.site, "--split-column": columns.split}
    keys |= {"task.label_column": columns.label, "task.group_column": columns.group}
    wanted = {key: name for key, name in keys.items() if name is not None}
    units: dict[object, Unit] = {}
    num_rows = 0
    for path in table_files(paths):
        table = open_table(path, table_format, wanted=wanted)
        found = {key: table.find(name, key) for key, name in wanted.items()}
        dropped = {found.get("--site-column"), found.get("--split-column")}
        for number, values in table.rows():
            if (num_rows := num_rows + 1) > MAX_ROWS:
                raise DataError(f"a comparison takes at most {MAX_ROWS:,} rows: give it a sample of {path}")
            row = dict(zip(table.names, values, strict=True))
            site, split, label, group = (
                " ".join(str(row[found[key]]).split())
                if key in found and not table.is_missing(row[found[key]])
                else ""
                for key in keys
            )
            if columns.site is not None and not site:
                raise DataError(
                    f"{table.place(number)}: {columns.site} is empty: name the site, or remove the row"
                )
            if columns.split is not None and simplified(split) not in (*_TEST_VALUES, *_TRAINING_VALUES):
                raise DataError(f"{table.place(number)}: {columns.split} has to be train or test")
            is_test = None if columns.split is None else simplified(split) in _TEST_VALUES
            unit = units.setdefault((site, is_test, group or num_rows), Unit([], label, site, is_test))
            unit.rows.append({name: value for name, value in row.items() if name not in dropped})
    return list(units.values())


def write_rows(path: Path, rows: Iterable[Row]) -> Path:
    """Write JSON Lines, which keep lists and numbers as they are. Returns `path`."""
    with path.open("w", encoding="utf-8") as file:
        file.writelines(json.dumps(row, default=str) + "\n" for row in rows)
    return path
