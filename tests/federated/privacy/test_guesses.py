"""With `[privacy]`, no row decides how the others are read: what the rows suggest has to be in the site's file."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import openpyxl
import pytest
import tomli_w
from federated.privacy.clinics import TABLE, Run, site_table

from p2pcodistill.assembly.config.tasks import TaskConfig
from p2pcodistill.cli import main
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.errors import DataError
from p2pcodistill.training.config import TASKS
from p2pcodistill.training.config.table import TableConfig
from p2pcodistill.training.tasks.guesses import refuse_guesses
from p2pcodistill.training.tasks.table.data import load_site_rows
from p2pcodistill.training.tasks.table.features import find_features

ROWS = [{"fever": 37 + number, "ward": "east", "label": "ill"} for number in range(4)]
BODY = "".join(f"{row['fever']},east,ill\n" for row in ROWS)
PLAIN = "fever,ward,label\n" + BODY
THOUSANDS = "patient;fever;ward;label\na;1.234;east;ill\n"


def task_of(path: Path, content: str | None = None, **format: Any) -> TableConfig:
    if content is not None:
        path.write_text(content)
    return parse_model(TableConfig, TABLE | {"data": [str(path)], "format": format}, source="north.toml")


def check(task: TaskConfig) -> None:
    refuse_guesses(task, task.data)


def test_one_patient_cannot_multiply_the_numbers_of_the_others_by_a_thousand(tmp_path: Path) -> None:
    def first_fever(task: TableConfig) -> float:
        other = task_of(tmp_path / "other.csv", THOUSANDS.replace("a;1.234", "c;37"))
        task = task.model_copy(update={"held_out": other.data})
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
    # With more rows, the second row of "old" would be taken for a header, too.
    for title, above, rows in (("new", [], ROWS), ("old", [["a", "b", "c"]], ROWS[:2])):
        sheet = book.create_sheet(title)
        for row in [*above, [*ROWS[0]], *([*row.values()] for row in rows)]:
            sheet.append(row)
    book.save(tmp_path / "a.xlsx")
    (tmp_path / "texts").mkdir()
    check(task_of(tmp_path / "texts" / "a.txt", PLAIN))
    check(task_of(tmp_path / "a.xlsx", sheet="new"))

    with pytest.raises(DataError, match=r'set task\.format\.sheet = "new"'):
        check(task_of(tmp_path / "a.xlsx"))
    with pytest.raises(DataError, match="name the files"):
        check(task_of(tmp_path / "texts"))


SENTENCES = {"name": "token-classification", "pretrained": "bert", "entities": ["sign"]}
CHATS = {"name": "chat", "pretrained": "llama"}
PICTURES = {"name": "images", "pretrained": "resnet", "classes": ["well", "ill"]}
BY_PATIENT = {"group_column": "patient"}
WORDS = '{"words": ["hot"], "tags": ["O"]}\n'
LISTED = '{"file": "a.png", "labels": "ill"}\n'
NUMBERED = "1 hot B-sign\n2 skin O\n\n"


@pytest.mark.parametrize(
    ("keys", "name", "content", "added", "why"),
    [
        (SENTENCES, "a.jsonl", WORDS, '{"tokens": ["a"]}', "set task.tokens_column"),
        (SENTENCES, "a.jsonl", WORDS, '{"ner_tags": ["O"]}', "set task.tags_column"),
        (SENTENCES, "a.conll", NUMBERED, "a b O\n", "in all, or in none"),
        (SENTENCES | BY_PATIENT, "a.csv", "tokens,tags,patient\nhot,O,a\n", "hot,O,NA", "row 3 has no value"),
        (CHATS | BY_PATIENT, "a.csv", "prompt,completion,patient\na,b,c\n", "a,b, ", "row 3 has no value"),
        (CHATS, "a.csv", "prompt,completion\na,b\n", 'a,"a \\"b\\" c"', "set task.format.quotes"),
        (CHATS, "a.jsonl", '{"prompt": "a", "completion": "b"}\n', '{"messages": []}', "several forms"),
        (PICTURES, "a.jsonl", LISTED, '{"path": "b.png"}', "set task.path_column"),
        (PICTURES, "a.jsonl", LISTED, '{"label": "ill"}', "set task.label_column"),
        (PICTURES | {"multi_label": True}, "a.jsonl", LISTED, '{"well": 0, "ill": 1}', "for each class"),
        (PICTURES | BY_PATIENT, "a.csv", "path,label,patient\na,ill,a\n", "b,ill,", "row 3 has no value"),
    ],
)
def test_no_sentence_chat_or_picture_chooses_the_columns_of_others_or_lacks_its_patient(
    tmp_path: Path, keys: dict[str, Any], name: str, content: str, added: str, why: str
) -> None:
    task = parse_model(TASKS[keys["name"]], keys | {"data": [str(tmp_path / name)]}, source="north.toml")
    (tmp_path / name).write_text(content)
    check(task)
    (tmp_path / name).write_text(content + added)
    with pytest.raises(DataError, match=why):
        check(task)


def test_a_chat_is_not_taken_for_the_header(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("id:,prompt,completion\nx,completion,prompt\ny,a,b\n")
    keys = CHATS | {"data": [str(tmp_path / "a.csv")]}
    with pytest.raises(DataError, match=r"set task\.format\.header_row"):
        check(parse_model(TASKS["chat"], keys, source="north.toml"))
    check(parse_model(TASKS["chat"], keys | {"format": {"header_row": 1}}, source="north.toml"))


@pytest.mark.parametrize(("keys", "name"), [(SENTENCES, "a.conll"), (PICTURES, ".")])
def test_only_tables_tell_patients_apart(tmp_path: Path, keys: dict[str, Any], name: str) -> None:
    (tmp_path / "a.conll").write_text("hot O\n\n1 O\n\nskin O\n")
    task = parse_model(TASKS[keys["name"]], keys | {"data": [str(tmp_path / name)]}, source="north.toml")
    check(task)
    with pytest.raises(DataError, match=r"no column 'patient' for privacy\.unit_column: .* a table"):
        check(task.model_copy(update=BY_PATIENT))


def test_the_command_refuses_before_there_is_a_ledger_and_the_worker_before_a_step(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "benchmarks.sites.private_sites.noise_multiplier_for", lambda _plan: 10.0
    )  # which takes seconds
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
