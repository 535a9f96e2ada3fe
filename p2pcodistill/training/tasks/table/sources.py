"""Where rows come from: files, a data frame, or the examples that come with scikit-learn."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from p2pcodistill.assembly.config.tasks.table_format import TableFormat
from p2pcodistill.training.config.table import TableConfig
from p2pcodistill.training.data.columns import ColumnNames, Columns
from p2pcodistill.training.data.formats.base import Rows, Table
from p2pcodistill.training.data.tables import open_table, table_files


class TableInMemory(Table):
    """A table made from the cells of each column, by its name. All have the same length."""

    def __init__(self, source: str, columns: Mapping[str, Sequence[Any]], format: TableFormat) -> None:
        super().__init__(source, format)
        self._cells, self._columns = columns, ColumnNames(list(columns))

    def _rows(self, names: Sequence[str]) -> Rows:
        yield from enumerate(map(list, zip(*(self._cells[name] for name in names), strict=True)), 1)


class FrameTable(TableInMemory):
    """The columns of a data frame, whose rows are counted as pandas does."""

    def place(self, row: int) -> str:
        """See `Table`."""
        return f"{self.source}, iloc[{row - 1}]"


def labelled_tables(paths: Sequence[Path], config: TableConfig) -> Iterator[Table]:
    """Open the tables in `paths`, which must have the label; without any, the task's example. Raises DataError."""
    if not paths:
        return iter([_example(config)])
    return tables_in(paths, config, {"task.label_column": config.label_column})


def follow_up_key(config: TableConfig) -> str:
    """The key that names the `follow_up_column`, for messages."""
    return "task.time_column" if config.time_column else "task.exposure_column"


def tables_in(paths: Sequence[Path], config: TableConfig, wanted: Columns) -> Iterator[Table]:
    """Open the tables in `paths`, one at a time. Raises DataError."""
    return (open_table(path, config.format, wanted) for path in table_files(paths))


def _example(config: TableConfig) -> Table:
    """569 breast tumours (Wolberg, Street and Mangasarian 1995), or 442 patients with diabetes (Efron et al. 2004)."""
    from sklearn import datasets

    if config.classes:
        found = datasets.load_breast_cancer()
        source, labels = "the example of breast cancer", found.target_names[found.target]
    else:
        found = datasets.load_diabetes(scaled=False)
        source, labels = "the example of diabetes", found.target
    columns = dict(zip(map(str, found.feature_names), found.data.T.tolist(), strict=True))
    return TableInMemory(source, columns | {config.label_column: labels.tolist()}, TableFormat())
