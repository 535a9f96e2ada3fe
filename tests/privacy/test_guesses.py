"""With `[privacy]`, no row decides how the others are read: what the rows suggest has to be in the site's file."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import openpyxl
import pytest
import tomli_w
from privacy.clinics import TABLE, Run, site_table

from p2pcodistill.cli import main
from p2pcodistill.config.strict import parse_model
from p2pcodistill.config.tasks.table import TableConfig
from p2pcodistill.data.formats.guesses import refuse_guesses
from p2pcodistill.errors import DataError
from p2pcodistill.tasks.table.data import load_site_rows
from p2pcodistill.tasks.table.features import find_features

ROWS = [{"fever": 37 + number, "ward": "east", "label": "ill"} for number in range(4)]
BODY = "".join(f"{row['fever']},east,ill\n" for row in ROWS)
PLAIN = "fever,ward,label\n" + BODY
THOUSANDS = "patient;fever;ward;label\na;1.234;east;ill\n"


def task_of(path: Path, content: str | None = None, **format: Any) -> TableConfig:
    if content is not None:
        path.write_text(content)
    return parse_model(TableConfig, TABLE | {"data": [str(path)], "format": format}, source="north.toml")


def check(task: TableConfig) -> None:
    refuse_guesses(task, task.data)


def test_one_patient_cannot_multiply_the_numbers_of_the_others_by_a_thousand(tmp_path: Path) -> None:
    def first_fever(task: TableConfig) -> float:
        task = task.model_copy(update={"held_out": task.data})
        return float(load_site_rows(task, find_features(task)).rows.numbers_ND[0, 0])

    without = task_of(tmp_path / "without.csv", THOUSANDS)
    having = task_of(tmp_path / "having.csv", THOUSANDS + "b;38,5;east;ill\n")

    assert (first_fever(without), first_fever(having)) == pytest.approx((1.234, 1234))
    check(without)
    with pytest.raises(DataError, match=r'set task\.format\.decimal = ","'):
        check(having)
    check(task_of(tmp_path / "having.csv", decimal=","))


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("plain.csv", PLAIN),
        ("tabs.tsv", PLAIN.replace(",", "\t")),
        ("titled.csv", "Export of the ward\n\n" + PLAIN.replace(",", ";")),
        ("quoted.csv", 'fever;ward;label;"weight, in kg"\n38.5;"east";ill;"a ""b"", c"\n'),
        ("lines.jsonl", "\n".join(map(json.dumps, ROWS))),
        ("list.json", json.dumps(ROWS)),
    ],
)
def test_usual_files_need_no_key(tmp_path: Path, name: str, content: str) -> None:
    check(task_of(tmp_path / name, content))


@pytest.mark.parametrize(
    ("name", "content", "before", "key", "value"),
    [
        ("a.csv", 'fever,ward,label,note\n38,east,ill,"a \\"b\\" c"\n', {}, "quotes", "backslash"),
        ("a.tsv", 'fever\tward\tlabel\tnote\n38\teast\till\t"a" b\n', {}, "quotes", "none"),
        ("a.csv", BODY, {"columns": ["fever", "ward", "label"]}, "separator", ","),
        ("a.csv", "fever,ward,label,a;label\n38,east,ill,\n", {}, "separator", ","),
        ("a.json", json.dumps({"result": {"rows": ROWS}}), {}, "json_key", "result.rows"),
    ],
)
def test_what_only_the_rows_show_has_to_be_set(
    tmp_path: Path, name: str, content: str, before: dict[str, Any], key: str, value: str
) -> None:
    with pytest.raises(DataError, match=f'set task.format.{key} = "{value}"'):
        check(task_of(tmp_path / name, content, **before))
    check(task_of(tmp_path / name, **before, **{key: value}))


@pytest.mark.parametrize(
    ("name", "content", "why"),
    [
        ("a.csv", "fever,ward,label\nC,,\n" + BODY, "row 2, seems to have units"),
        ("a.csv", PLAIN + "Total,,4\n", "row 6, seems to have totals"),
        ("a.csv", '"fever","ward","label"\n"1",38,east,ill\n', "no name in the header"),
        ("a.json", json.dumps([*ROWS, ROWS[0] | {"Fever": 1}]), "'fever', 'Fever': spell them alike"),
    ],
)
def test_what_no_key_settles_has_to_be_changed(tmp_path: Path, name: str, content: str, why: str) -> None:
    with pytest.raises(DataError, match=why):
        check(task_of(tmp_path / name, content))


def test_rows_choose_neither_a_sheet_nor_the_files_of_a_folder(tmp_path: Path) -> None:
    book = openpyxl.Workbook()
    for title, above in (("new", []), ("old", [["a", "b", "c"]])):
        sheet = book.create_sheet(title)
        for row in [*above, [*ROWS[0]], *([*row.values()] for row in ROWS)]:
            sheet.append(row)
    book.save(tmp_path / "a.xlsx")
    (tmp_path / "texts").mkdir()
    check(task_of(tmp_path / "texts" / "a.txt", PLAIN))
    check(task_of(tmp_path / "a.xlsx", sheet="new"))

    with pytest.raises(DataError, match=r'set task\.format\.sheet = "new"'):
        check(task_of(tmp_path / "a.xlsx"))
    with pytest.raises(DataError, match="name the files"):
        check(task_of(tmp_path / "texts"))


def test_the_command_refuses_before_there_is_a_ledger_and_the_worker_before_a_step(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("privacy.clinics.noise_multiplier_for", lambda _plan: 10.0)  # which takes seconds
    table = site_table(tmp_path, "north", seed=1)
    (tmp_path / "north.toml").write_text(tomli_w.dumps(table))
    (tmp_path / "north.csv").write_text(THOUSANDS + "b;38,5;east;ill\n")

    assert main(["privacy", str(tmp_path / "north.toml")]) == 2
    assert "task.format.decimal" in capsys.readouterr().err
    assert not (tmp_path / "north.ledgers").exists()
    assert main(["node", str(tmp_path / "north.toml"), "--check"]) == 2
    assert "task.format.decimal" in "".join(capsys.readouterr())
    with pytest.raises(DataError, match=r"task\.format\.decimal"):
        Run(tmp_path, [table])
