"""Reads a data set of the Hugging Face hub as a table."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from p2pcodistill.assembly.config.tasks.table_format import TableFormat
from p2pcodistill.training.data.columns import ColumnNames
from p2pcodistill.training.data.formats.base import Rows, Table
from p2pcodistill.training.data.hub import HubSource, load_hub_dataset, rows_of


class HubTable(Table):
    """Labels that are stored as numbers, with their names beside them, are read as these names."""

    def __init__(self, source: HubSource, format: TableFormat) -> None:
        super().__init__(source, format)
        self._hub_source, self._dataset = source, load_hub_dataset(source)
        self._columns = ColumnNames(list(self._dataset.column_names))

    def _rows(self, names: Sequence[str]) -> Rows:
        chosen = self._dataset.select_columns(list(dict.fromkeys(names)))
        features = [self._dataset.features[name] for name in names]
        for number, row in enumerate(rows_of(chosen, self._hub_source), 1):
            yield number, [_named(row[name], feature) for name, feature in zip(names, features, strict=True)]


def _named(value: Any, feature: Any) -> Any:
    if isinstance(value, list) and hasattr(inner := getattr(feature, "feature", None), "int2str"):
        return [_named(each, inner) for each in value]
    if hasattr(feature, "int2str") and value is not None:
        return None if value == -1 else feature.int2str(value)
    return value
