"""No cell of a written table is a formula, wherever a spreadsheet splits its lines."""

from __future__ import annotations

import csv
import re
from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from p2pcodistill.training.data.writing import write_table


@given(st.text('a =@+-;,"\t\r\n', max_size=8))
@example("a;=a")
@example('a; "=a')
@example("a\n+a")
@example("a\t@a")
@example("a,-a")
@example('"=a')
def test_a_text_stays_text_with_any_separator(tmp_path_factory: pytest.TempPathFactory, text: str) -> None:
    for name in ("written.csv", "written.tsv"):
        path = tmp_path_factory.getbasetemp() / name
        write_table(path, [{f"{text}a": [f"{text}a"], "b": [f"{text}a"]}])
        for separator in ",;\t":
            with path.open(newline="") as file:
                cells = [cell for row in csv.reader(file, delimiter=separator) for cell in row]
            assert not any(re.match(r" *[=+\-@]", cell) for cell in cells), (name, separator, cells)


def test_numbers_and_ordinary_texts_are_kept(tmp_path: Path) -> None:
    columns = {"a": ["-1.5", "-1", "-1"], "b": ["x; y, -z\n1-2", "-", "2+f()"]}
    write_table(tmp_path / "out.csv", [columns])
    assert (tmp_path / "out.csv").read_text() == 'a,b\n-1.5,"x; y, -z\n1-2"\n-1,-\n -1,2+f()\n'


@pytest.mark.parametrize("formula", ["-1+f()", "-1e", "-1\0a+f()", "=1"])
def test_a_formula_among_negative_numbers_is_found(tmp_path: Path, formula: str) -> None:
    write_table(tmp_path / "out.csv", [{"a": ["x", "y", "z"], "b": ["-1.5", formula, "-2e-05"]}])
    assert (tmp_path / "out.csv").read_text() == f"a,b\nx,-1.5\ny,'{formula}\nz,-2e-05\n"
