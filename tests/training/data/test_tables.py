"""Tables are read alike however people and spreadsheets save them, and mistakes in them are named."""

from __future__ import annotations

import gzip
import json
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from p2pcodistill.errors import DataError
from p2pcodistill.training.data.tables import open_table, table_files

COLUMNS = {"task.text_column": "text", "task.label_column": "label"}
ROWS = [
    ["He sleeps well, and eats.", "better"],
    ['She said "worse than ever"; Müdigkeit', "worse"],
    ["First line\nsecond line", "better"],
]
CSV = (
    "id,text,label\n"
    '1,"He sleeps well, and eats.",better\n'
    '2,"She said ""worse than ever""; Müdigkeit",worse\n'
    '3,"First line\nsecond line",better\n'
)
SEMICOLONS = (
    "id;text;label\n1;He sleeps well, and eats.;better\n"
    '2;"She said ""worse than ever""; Müdigkeit";worse\n3;"First line\nsecond line";better\n'
)
JSON_ROWS = [{"id": number, "text": text, "label": label} for number, (text, label) in enumerate(ROWS)]
JSON_LINES = "\n".join(json.dumps(row, ensure_ascii=False) for row in JSON_ROWS)


def read(path: Path) -> list[list[str]]:
    table = open_table(path, wanted=COLUMNS)
    return [
        [table.as_text(value, row, "text") for value in values]
        for row, values in table.rows(["text", "label"])
    ]


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a.csv", CSV.encode()),
        ("a.csv", CSV.encode("utf-8-sig")),
        ("a.txt", CSV.replace(",better", "\tbetter").replace(",worse\n", "\tworse\n").encode("utf-16")),
        ("a.csv", SEMICOLONS.encode()),
        ("a.csv", ("sep=;\r\n" + SEMICOLONS.replace("\n", "\r\n")).encode()),
        ("a.csv", ("Notes of May\n\n" + CSV.replace("\n3", "\n,,\n\n3")).encode()),
        ("a.CSV", CSV.replace("id,text,label", 'Id, "TEXT",Label ,,').encode()),
        ("a.csv.gz", gzip.compress(CSV.encode())),
        ("a.jsonl", JSON_LINES.encode()),
        ("a.jsonl", f"\n{JSON_LINES}\r\n\r\n".replace('"text"', '"Text"').encode("utf-16")),
        ("a.json", json.dumps(JSON_ROWS, indent=2).encode()),
    ],
)
def test_files_are_read_as_they_are_saved(tmp_path: Path, name: str, content: bytes) -> None:
    if name == "a.txt":  # Excel's "Unicode text"
        content = "id\ttext\tlabel\n".encode("utf-16") + "\n".join(
            f'{number}\t"{text.replace(chr(34), 2 * chr(34))}"\t{label}'
            for number, (text, label) in enumerate(ROWS)
        ).encode("utf-16-le")
    path = tmp_path / name
    path.write_bytes(content)
    found = [[text.replace("\r\n", "\n"), label] for text, label in read(path)]
    assert found == ROWS


def test_parquet_is_read_by_column(tmp_path: Path) -> None:
    path = tmp_path / "a.parquet"
    labels = pa.array([1.0, None, 0.0])  # whole numbers, as pandas stores them if one is missing
    pq.write_table(
        pa.table({"Text": ["one", "two", "three"], "label": labels, "other": [[1], [2], [3]]}), path
    )
    assert read(path) == [["one", "1"], ["two", ""], ["three", "0"]]
    path.write_bytes(b"PAR1 and nothing else")
    with pytest.raises(DataError, match="is not a Parquet file"):
        read(path)


def test_quotes_in_a_file_without_quoting_are_text(tmp_path: Path) -> None:
    path = tmp_path / "a.tsv"
    path.write_text(
        'label\ttext\nworse\t" a quote that opens\nbetter\tand one that closes "\nbetter\tsays "ok"\n'
    )
    assert read(path) == [
        ['" a quote that opens', "worse"],
        ['and one that closes "', "better"],
        ['says "ok"', "better"],
    ]


def test_a_single_column_needs_no_quotes(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_text("text\nOne, two; three\nFour\n")
    table = open_table(path, wanted={"task.text_column": "text"})
    assert list(table.rows()) == [(2, ["One, two; three"]), (3, ["Four"])]


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        (
            "a.csv",
            "note,label\nx,y\n",
            r"no column 'text': set task\.text_column to one of .*'note', 'label'",
        ),
        ("a.csv", "text,Text,TEXT,label\nx,y,z,w\n", None),
        ("a.csv", "Text,TEXT,label\nx,y,z\n", "has 2 columns called 'text': rename"),
        (
            "a.csv",
            "text,label\nHe sleeps, eats,better\n",
            r"row 2, has 3 cells, but the header has 2: put texts",
        ),
        (
            "a.csv",
            'text,label\nfine,better\n"never closed,worse\n',
            "row 3: .*quote.* never closed",
        ),
        ("a.csv", 'text,label\n"He said "no" twice",worse\n', r"row 2: text follows a closing quote"),
        ("a.tsv", "label\tsentence\n0\tslow, long, dull\n1\tfine\n", r"its columns \('label', 'sentence'\)"),
        ("a.csv", "\n\n", "is empty: add rows"),
        ("a.jsonl", '{"text": "x", "label": 1}\n{"text": \n', r"line 2, column 1, is not valid JSON"),
        ("a.jsonl", '{"text": ["x"], "label": 1}\n', r"line 1: the column 'text' does not hold text"),
        ("a.jsonl", '{"text": "x"}\n', r"has no column 'label'"),
        ("a.xlsx", "PK", "is not an Excel workbook"),
        ("a.doc", "text,label", "rename it to .csv"),
    ],
)
def test_mistakes_are_named_in_one_line(tmp_path: Path, name: str, content: str, message: str | None) -> None:
    path = tmp_path / name
    path.write_text(content)
    if message is None:  # one of them has exactly the name
        assert read(path) == [["x", "w"]]
        return
    with pytest.raises(DataError, match=message) as refusal:
        read(path)
    assert str(path) in str(refusal.value) and "\n" not in str(refusal.value)


def test_folders_are_searched_for_tables(tmp_path: Path) -> None:
    for name in ("b.jsonl", "a.csv", "notes.txt", "read.me"):
        (tmp_path / name).write_text("x")
    assert [file.name for file in table_files([tmp_path, tmp_path / "a.csv"])] == ["a.csv", "b.jsonl"]
    (tmp_path / "empty").mkdir()
    with pytest.raises(DataError, match="has no tables"):
        table_files([tmp_path / "empty"])
    with pytest.raises(DataError, match="no such file"):
        table_files([tmp_path / "gone.csv"])
