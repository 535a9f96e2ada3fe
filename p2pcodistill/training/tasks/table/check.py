"""What is checked of a site's tables before it starts."""

from __future__ import annotations

from contextlib import closing

from p2pcodistill.errors import DataError
from p2pcodistill.training.config.table import TableConfig
from p2pcodistill.training.data.formats.base import Table
from p2pcodistill.training.data.labels import ClassFinder
from p2pcodistill.training.tasks.data_summary import noted_warnings
from p2pcodistill.training.tasks.table.features import find_features
from p2pcodistill.training.tasks.table.overview import describe_columns
from p2pcodistill.training.tasks.table.sources import follow_up_key, labelled_tables

__all__ = ["check_data", "describe_columns"]


def check_data(config: TableConfig, *, batch_size: int, num_ranks: int) -> None:
    """Raise DataError if a table lacks a column, if its first rows have one that cannot be learnt from, or if any row
    lacks its group."""
    if config.data:
        with noted_warnings():  # the workers give them
            features = find_features(config)
        for table in labelled_tables([*config.data, *config.held_out], config):
            table.is_quiet = True
            features.require_in(table)
            if config.follow_up_column:
                table.find(config.follow_up_column, follow_up_key(config))
            if config.group_column:
                _require_groups(table, table.find(config.group_column, "task.group_column"), config)


def _require_groups(table: Table, column: str, config: TableConfig) -> None:
    """Rows without a label need no group: training leaves them out."""
    label_column, classes = config.label_column, ClassFinder(config.classes)
    with closing(table.rows([column, label_column])) as rows:
        for row, (group, label) in rows:
            if table.as_text(group, row, column):
                continue
            if config.classes:
                has_label = classes.find(table, label, row, label_column) is not None
            else:
                has_label = not table.is_missing(table.as_written(label, row, label_column))
            if has_label:
                raise DataError(
                    f"{table.place(row)} has no {column!r}, so nothing says whose it is: fill it in, or remove the row"
                )
