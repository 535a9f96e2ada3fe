"""What statistics programs save beside and about a table: other objects, odd columns, factors, and notes above it."""

from __future__ import annotations

import datetime
from collections.abc import Callable
from pathlib import Path
from typing import Any

import openpyxl
import pandas as pd
import pyreadstat
import pytest

from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.errors import DataError
from p2pcodistill.notebook.frames import Data
from p2pcodistill.training.config.table import TableConfig
from p2pcodistill.training.data.tables import open_table
from p2pcodistill.training.tasks.table.features import find_features

STORED = Path(__file__).with_name("stored-r")
WANTED = {"task.label_column": "died"}


def config_of(path: Path, **keys: Any) -> TableConfig:
    task = {"name": "table", "data": [str(path)], "label_column": "died", "classes": [0, 1], **keys}
    return parse_model(TableConfig, task, source="test")


def frame_with(region: Any) -> pd.DataFrame:
    return pd.DataFrame({"age": [40.5, 50, 60] * 10, "region": region, "died": [0, 1] * 15})


def test_a_data_frame_is_read_whatever_else_its_workspace_holds() -> None:
    rows = [*open_table(STORED / "workspace.RData", wanted=WANTED).rows()]
    assert len(rows) == 30 and rows[1] == (2, [54, "2", 1])


def test_odd_columns_of_r_are_read_or_refused_by_name() -> None:
    table = open_table(STORED / "odd-columns.rds")
    first, second, *_ = (cells for _, cells in table.rows(["seen", "calendar", "code", "bp.low"]))
    assert first == [None, None, None, 61]
    assert second == [*[datetime.datetime(2001, 9, 9, 1, 46, 40)] * 2, "2", 62]
    assert find_features(config_of(STORED / "odd-columns.rds", features=["age"])).numbers == ("age",)
    for name in ("pair", "bytes"):
        with pytest.raises(DataError, match=f"'{name}'.*ignored_columns"):
            find_features(config_of(STORED / "odd-columns.rds", features=["age", name]))


def test_a_cut_file_of_r_is_refused(tmp_path: Path) -> None:
    (tmp_path / "a.RData").write_bytes((STORED / "workspace.RData").read_bytes()[:2000])
    with pytest.raises(DataError, match="corrupted"):
        open_table(tmp_path / "a.RData")


@pytest.mark.parametrize(
    ("keys", "is_number"),
    [
        ({}, False),
        ({"scales": {"region": [2, 1]}}, True),
        ({"format": {"values": {"region": {"3": 30}}}}, True),
    ],
)
def test_a_factor_of_numbers_has_categories_unless_a_key_says_otherwise(keys: dict, is_number: bool) -> None:
    features = find_features(config_of(STORED / "workspace.RData", features=["region"], **keys))
    assert ("region" in features.numbers) == is_number


def _in_memory(frame: pd.DataFrame, path: Path) -> Path:
    data = Data(frame, "frame")
    data.write_into(path.parent)
    return data.paths[0]


def _labelled(write: Callable[..., None]) -> Callable[[pd.DataFrame, Path], None]:
    labels = {"region": {30: "2", 10: "3", 20: "1"}}
    return lambda _, path: write(frame_with([20, 30, 10] * 10), path, variable_value_labels=labels)


@pytest.mark.parametrize("levels", [[3, 1, 2], ["3", "1", "2"]])
@pytest.mark.parametrize(
    ("name", "write"),
    [
        ("a.parquet", pd.DataFrame.to_parquet),
        ("a.feather", pd.DataFrame.to_feather),
        ("a.sav", _labelled(pyreadstat.write_sav)),
        ("a.dta", _labelled(pyreadstat.write_dta)),
        ("frame", _in_memory),
    ],
)
def test_declared_categories_stay_categories_in_their_order(
    tmp_path: Path, name: str, write: Any, levels: list[Any]
) -> None:
    frame = frame_with(pd.Categorical(sorted(levels) * 10, levels))
    path = write(frame, tmp_path / name) or tmp_path / name
    features, table = find_features(config_of(path)), open_table(path)
    assert (features.numbers, [*features.categories]) == (("age",), ["region"])
    assert [str(cells[0]) for _, cells in table.rows(["region"])] == ["1", "2", "3"] * 10
    is_kept = name != "a.parquet" or isinstance(levels[0], str)
    assert table.levels("region") == (["3", "1", "2"] if is_kept else [])


def test_a_row_of_a_frame_with_categoricals_is_named_as_pandas_counts() -> None:
    data = Data(frame_with(pd.Categorical([1, 2, 3] * 10)), "frame")
    with data.lent() as (path,):
        table = open_table(path)
        assert data.reword(table.place(next(table.rows())[0])) == "frame.iloc[0]"


@pytest.mark.parametrize("row", [[61, "f", 24.5, 1], ["old", "f", "high", "yes"]])
def test_a_header_is_found_below_notes_that_are_as_wide_as_the_table(tmp_path: Path, row: list[Any]) -> None:
    book = openpyxl.Workbook()
    notes = [["Audit"], ["by", None, None, "records office"], ["ward", "north", "period", "spring"]]
    for cells in (*notes, ["age", "sex", "bmi", "died"], *[row] * 12):
        book.active.append(cells)
    book.save(tmp_path / "a.xlsx")
    assert [cells for _, cells in open_table(tmp_path / "a.xlsx", wanted=WANTED).rows()] == [row] * 12
    with pytest.raises(DataError, match="header_row"):
        open_table(tmp_path / "a.xlsx", wanted={"task.label_column": "dead"})
