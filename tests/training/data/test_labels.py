"""Labels are matched as the classes are spelt, and rows with missing values are left out and counted."""

from __future__ import annotations

from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from helpers.wording import Naming

from p2pcodistill.assembly.config.tasks.table_format import TableFormat
from p2pcodistill.errors import DataError
from p2pcodistill.training.config.text_classification import TextClassificationConfig
from p2pcodistill.training.data.formats.base import Table
from p2pcodistill.training.data.labelled_texts import read_labelled_texts
from p2pcodistill.training.data.labels import ClassFinder
from p2pcodistill.training.data.tables import open_table


@pytest.fixture
def table(tmp_path: Path) -> Table:
    (tmp_path / "a.csv").write_text("label\n")
    return open_table(tmp_path / "a.csv")


@pytest.mark.parametrize(
    ("classes", "label", "index"),
    [
        ("0 1", "1.0", 1),
        ("0 1", "1,0", 1),
        ("0.0 1.0", 1.0, 1),
        ("0 1", Decimal("1.00"), 1),
        ("01 02", 2, 1),
        ("1 1.0", "1.0", 1),
        ("250 401.90", 401.9, 1),
        ("False True", True, 1),
        ("EU NA", "NA", 1),
        ("a b", "NA", None),
        ("a b", float("nan"), None),
    ],
)
def test_a_label_finds_its_class(table: Table, classes: str, label: Any, index: int | None) -> None:
    assert ClassFinder(classes.split()).find(table, label, 2, "label") == index


@pytest.mark.parametrize(
    ("classes", "label"), [("E11 J45", "E11.0"), ("250 401.9", "250.0"), ("1.1 2", "1.10")]
)
def test_a_code_is_not_changed(table: Table, classes: str, label: str) -> None:
    with pytest.raises(DataError, match=f"row 2: the label '{label}' is not one of"):
        ClassFinder(classes.split()).find(table, label, 2, "label")


@pytest.mark.parametrize(
    ("value", "indices"),
    [
        (["b", "a"], [0, 1]),
        ("b|a", [0, 1]),
        ("['b', 'a']", [0, 1]),
        ("c, d", [2]),
        ("c, d; a", [0, 2]),
        ("", []),
        ("NA", None),
    ],
)
def test_several_labels(table: Table, value: Any, indices: list[int] | None) -> None:
    assert ClassFinder(["a", "b", "c, d"]).find_all(table, value, 2, "label") == indices


def test_rows_with_gaps_are_counted_up_to_a_limit(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    path = tmp_path / "a.csv"
    config = TextClassificationConfig(name="text-classification", pretrained="unused", classes=("a", "b"))
    path.write_text("id,text,label\n1,well,a\n2,NA,b\n3,,\n4,,\n")
    assert read_labelled_texts([path], config).texts == ["well"]
    assert caplog.text == Naming("3 of 4 rows", "'text'", "row 3")
    path.write_text("id,text,label\n1,well,a\n2,NULL,b\n3,unwell,\n")
    with pytest.raises(DataError, match=r"2 of 3 rows .* 'text' or 'label'.*max_missing_share"):
        read_labelled_texts([path], config)
    literal = config.model_copy(update={"format": TableFormat(missing=())})
    assert read_labelled_texts([path], literal).texts == ["well", "NULL"]
