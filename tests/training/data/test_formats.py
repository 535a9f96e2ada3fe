"""No cell is cut, merged or taken for a header without a word; what a file leaves open takes a key; limits are kept."""

from __future__ import annotations

import csv
import datetime
import gzip
import io
import json
import math
import tracemalloc
import zipfile
from decimal import Decimal
from pathlib import Path
from typing import Any

import openpyxl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pcodistill.assembly.config.tasks.table_format import TableFormat
from p2pcodistill.errors import DataError
from p2pcodistill.training.data.formats import json_stream
from p2pcodistill.training.data.formats.base import MAX_ROW_CHARS
from p2pcodistill.training.data.tables import open_table

ROWS = [{"text": "Müde, sehr", "label": "a"}, {"text": "well", "label": "b"}]
READ = [["Müde, sehr", "a"], ["well", "b"]]
CSV = 'text,label\n"Müde, sehr",a\nwell,b\n'


def read(path: Path, wanted: str = "text label", **keys: Any) -> list[list[str]]:
    names = wanted.split()
    table = open_table(path, TableFormat(**keys), {f"task.{name}_column": name for name in names})
    return [[table.as_text(value, row, "text") for value in values] for row, values in table.rows(names)]


def save(folder: Path, name: str, content: str | bytes) -> Path:
    (folder / name).write_bytes(content.encode() if isinstance(content, str) else content)
    return folder / name


def zipped(members: dict[str, str]) -> bytes:
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, content in members.items():
            archive.writestr(name, content)
    return file.getvalue()


def workbook(path: Path, sheets: dict[str, list[list[Any]]]) -> Path:
    book = openpyxl.Workbook()
    for title, rows in sheets.items():
        sheet = book.create_sheet(title)
        for row in rows:
            sheet.append(row)
    book.save(path)
    return path


SAVED: dict[str, tuple[str, str | bytes, dict[str, Any]]] = {
    "Latin-1": ("a.csv", CSV.encode("cp1252"), {"encoding": "cp1252"}),
    "a mark beats the key": ("a.csv", CSV.encode("utf-16"), {"encoding": "cp1252"}),
    "old Mac": ("a.csv", CSV.replace("\n", "\r"), {}),
    "another separator": ("a.txt", "text@label\nMüde, sehr@a\nwell@b\n", {"separator": "@"}),
    "no header": ("a.csv", CSV.partition("\n")[2], {"columns": ("text", "label")}),
    "names given twice": ("a.csv", CSV, {"columns": ("text", "label")}),
    "other names": ("a.csv", CSV.replace("text,", "x,"), {"columns": ("text", "label"), "header_row": 1}),
    "joined files": ("a.csv", CSV.replace("well", "\ufefftext,label\nwell"), {}),
    "a title with quotes": ("a.csv", '"May" notes\n' + CSV, {}),
    "R's row names": ("a.tsv", '"text"\t"label"\n"1"\t"Müde, sehr"\t"a"\n"2"\t"well"\t"b"\n', {}),
    "zip": ("a.zip", zipped({"x/a.csv": CSV, "README.txt": "", "__MACOSX/._a.csv": ""}), {}),
    "wrapped": (
        "a.json",
        json.dumps({"meta": [{"by": "x"}], "result": {"rows": ROWS}, "n": 2}, indent=1),
        {},
    ),
    "one of two lists": ("a.json", json.dumps({"train": ROWS[:1], "test": ROWS}), {"json_key": "test"}),
    "indented objects": ("a.json", "".join(json.dumps(row, indent=1) for row in ROWS), {}),
    "pandas' columns": ("a.json", '{"text":{"0":"Müde, sehr","1":"well"},"label":{"0":"a","1":"b"}}', {}),
    "pandas' index": ("a.json", json.dumps(dict(enumerate(ROWS))), {}),
    "pandas' split": (
        "a.json",
        json.dumps({"columns": ["text", "label"], "index": [0, 1], "data": READ}),
        {},
    ),
    "lists": ("a.json", json.dumps(READ), {"columns": ("text", "label")}),
    "keys in two cases": ("a.jsonl", '{"text":"Müde, sehr","label":"a"}\n{"Text":"well","LABEL":"b"}', {}),
}


@pytest.mark.parametrize("kind", SAVED)
def test_there_is_a_way_in(tmp_path: Path, kind: str) -> None:
    name, content, keys = SAVED[kind]
    assert read(save(tmp_path, name, content), **keys) == READ


@pytest.mark.parametrize(
    ("name", "content", "texts"),
    [
        ("a.tsv", '"text"\t"label"\n"said \\"no\\" in C:\\x"\t1\n', ['said "no" in C:\\x']),
        ("a.csv", 'text,label\n"ends with \\",1\n', ["ends with \\"]),
        (
            "a.tsv",
            'label\ttext\na\t"It hurts\nb\twell\n\na\tscar of 2"\n',
            ['"It hurts', "well", 'scar of 2"'],
        ),
        ("a.tsv", 'id\ttext\n1\t"Results:\nNa\t140"\n2\t"said ""no"""\n', ["Results:\nNa\t140", 'said "no"']),
        ("a.csv", 'text,label\n"Dear Sir,\nthanks",a\nwell,b\n', ["Dear Sir,\nthanks", "well"]),
        ("a.tsv", 'id\ttext\n1\t"Results:\nNa\t140\nK\t4"\n2\twell\n', ["Results:\nNa\t140\nK\t4", "well"]),
        ("a.csv", "Ward 3, May\n\nid,text\n1,a\n2,b\n", ["a", "b"]),
        ("a.csv", "id,text,note\n1,a\n2,b,c\n", ["a", "b"]),
        (
            "a.jsonl",
            '{"text": "cut \\ud83d"}\n{"text": "\\ud83d\\ude00"}\n{"id": 3}',
            ["cut \ufffd", "😀", ""],
        ),
    ],
)
def test_cells_are_whole(tmp_path: Path, name: str, content: str, texts: list[str]) -> None:
    assert read(save(tmp_path, name, content), "text") == [[text] for text in texts]


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("a.csv", "id,channel,body\n0,mail,SECRET\n1,text,SECRET\n", r"no column 'text'.*'channel', 'body'"),
        ("a.csv", ",channel,body\n0,mail,SECRET\n1,text,SECRET\n", "no column 'text'"),
        ("a.tsv", "id\tbody\n0\tSECRET, text, more\n1\tSECRET\n", "no column 'text'"),
        ("a.csv", "SECRET has a bad cough today,a\nwell,b\n", "looks like data.*add a header"),
        ("a.csv", "SECRET,a\nwell,a\n", "looks like data"),
        ("a.txt", "text@label\nwell@a\n", r"task\.format\.separator"),
        ("a.csv", "label,text,,\na,SECRET, fever, cough\nb,well,,\n", "row 2, has 4 cells"),
        ("a.csv", "id,text,note\n1,a,\n2,SECRET, fever,\n3,b,\n", "row 3, has 4 cells"),
        ("a.csv", 'id,text\n1,"two\nlines"\n\n2,a,b\n', "row 4, has 3 cells"),
        ("a.csv", "id,text\n1,first\nSECRET\n2,b\n", "row 3, has 1 cell.*line breaks"),
        ("a.csv", "id,text\n1,first\n# SECRET\n2,b\n", "row 3, has 1 cell.*line breaks"),
        ("a.csv", "id,text,x,y\n1,first\nSECRET,a,b\n", "row 2, has 2 cell.*line breaks"),
        ("a.csv", 'id,text\n1,"SECRET\n2,well\n3,scar of 2"\n4,b\n', "row 2: a quote seems to join 3 rows"),
        ("a.csv", "text\nwell\nMüde\n".encode("mac_roman"), r"line 3, is not UTF-8.*task\.format\.encoding"),
        ("a.json", '[\n{"text":"a"},\n{"text":"b" "x":1}\n]', "line 3, column 13, is not valid JSON"),
        ("a.json", '[{"text":"a"},\n{"text":"b"}', "line 2, column 13.*ends too early"),
        ("a.json", '{"train":[{"text":"a"}],"test":[{"text":"b"}]}', r"json_key.*'train', 'test'"),
        ("a.jsonl", '{"text":"a","x":' + "[" * 500_000 + "]" * 500_000 + "}", "nested too deeply"),
        ("a.zip", zipped({"a.csv": CSV, "b.csv": CSV}), "holds 2 files"),
        ("a.zip", b"PK", "corrupted ZIP archive"),
    ],
    ids=lambda value: str(value)[:24],
)
def test_a_refusal_names_the_cause_and_shows_no_data(
    tmp_path: Path, name: str, content: str | bytes, message: str
) -> None:
    with pytest.raises(DataError, match=message) as refusal:
        read(save(tmp_path, name, content), "text")
    assert "SECRET" not in str(refusal.value) and "\n" not in str(refusal.value)


def test_utf8_is_not_read_in_another_encoding(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="is UTF-8, not cp1252"):
        read(save(tmp_path, "a.csv", CSV), encoding="cp1252")


def test_a_footer_is_left_out_with_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    assert read(save(tmp_path, "a.csv", CSV + "\n(2 rows)\n")) == READ
    assert "a.csv, row 5" in caplog.text


def test_units_and_totals_are_left_out_with_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = save(tmp_path, "a.csv", "id,weight,ward\n,kg,\na,1,x\nb,2,x\nc,3,x\nTotal,6,\n")
    assert read(path, "weight") == [["1"], ["2"], ["3"]]
    assert "row 2, which has units" in caplog.text and "row 6, which has totals" in caplog.text
    path = save(tmp_path, "a.csv", "surgery,age,days\nTotal,<5,\nTotal,1,2\nHalf,2,2\nTotal,3,2\n")
    assert read(path, "age") == [["<5"], ["1"], ["2"], ["3"]]


def test_a_wide_table_is_read_and_few_of_its_names_are_shown(tmp_path: Path) -> None:
    names = [f"questionnaire_item_{index}" for index in range(4000)]
    path = save(tmp_path, "a.csv", ",".join([*names, "text"]) + "\n" + "1," * 4000 + "well\n")
    assert read(path, "text") == [["well"]]
    with pytest.raises(DataError, match=r"\('text', .* and 3989 more\)"):
        read(path, "texts")


def test_raw_values_and_late_keys_of_json_are_kept(tmp_path: Path) -> None:
    path = save(tmp_path, "a.jsonl", '{"a": [1, {"b": null}]}\n' * 1500 + '\n{"c": 1.5}\n')
    table = open_table(path)
    rows = list(table.rows())
    assert table.names == ("a", "c")
    assert rows[0] == (1, [[1, {"b": None}], None]) and rows[-1] == (1502, [None, 1.5])


def test_the_sheet_with_the_columns_is_read(tmp_path: Path) -> None:
    day = datetime.datetime(2024, 5, 1)
    rows = [["Notes"], [], ["Text", "label", "day"], ["a_x000D_\nb", 1, day], [], ["well", None]]
    path = workbook(tmp_path / "a.xlsx", {"About": [["By", "us"]], "May": rows})
    table = open_table(path, wanted={"task.text_column": "text"})
    assert list(table.rows()) == [(4, ["a\r\nb", 1, day]), (6, ["well", None, None])]
    assert table.place(4).endswith("sheet 'May', row 4")
    path = workbook(path, {"May": rows, "June": [["text", "label"], *READ]})
    with pytest.raises(DataError, match=r"task\.format\.sheet to one of 'May', 'June'"):
        read(path)
    assert read(path, sheet="june") == READ


def test_parquet_has_bytes_and_decimals_and_its_bad_rows_are_named(tmp_path: Path) -> None:
    path = tmp_path / "a.parquet"
    pq.write_table(pa.table({"text": ["Müde".encode()], "label": [Decimal("1.00")]}), path)
    assert read(path) == [["Müde", "1"]]
    assert read(save(tmp_path, "b.parquet.gz", gzip.compress(path.read_bytes()))) == [["Müde", "1"]]
    bad = pa.array([b"well", "Müde".encode("cp1252")])
    for column in (bad, bad.view(pa.string())):
        pq.write_table(pa.table({"text": column}), path)
        with pytest.raises(DataError, match=r"row 2: 'text' has .* not UTF-8"):
            read(path, "text")


@pytest.mark.parametrize(
    ("cells", "numbers"),
    [
        (["1,5", "1.234", "1.234,5", "−2"], [1.5, 1234, 1234.5, -2]),
        (["1.5", "1,234", "1e3", "1 234", "７．５"], [1.5, 1234, 1000, 1234, 7.5]),
        (["NA", "?", "", "<5", "1_0", "None"], [math.nan, math.nan, math.nan, None, None, None]),
    ],
)
def test_numbers_are_read_as_people_write_them(tmp_path: Path, cells: list[str], numbers: list[Any]) -> None:
    table = open_table(save(tmp_path, "a.csv", "id;x\n" + "".join(f"1;{cell}\n" for cell in cells)))
    found = [table.as_number(cell, row, "x") for row, (cell,) in table.rows(["x"])]
    assert found == pytest.approx(numbers, nan_ok=True)


def test_a_number_that_may_be_two_takes_a_key(tmp_path: Path) -> None:
    path = save(tmp_path, "a.csv", "id;x\n1;1,234\n")
    with pytest.raises(DataError, match=r"row 2: .*task\.format\.decimal"):
        open_table(path).as_number("1,234", 2, "x")
    assert open_table(path, TableFormat(decimal=",")).as_number("1,234", 2, "x") == 1.234
    assert open_table(path, TableFormat(missing=("-9",))).is_missing(-9.0)


@pytest.mark.parametrize(
    ("name", "start", "end"),
    [("a.csv", "id,text\n1,a\n2,", "\n"), ("a.jsonl", '{"text":"a"}\n{"text":"', '"}')],
)
def test_a_row_past_the_limit_is_refused(tmp_path: Path, name: str, start: str, end: str) -> None:
    with pytest.raises(DataError, match=r"(row 3|line 2), .* 16 million"):
        read(save(tmp_path, name, start + "a" * (MAX_ROW_CHARS + 100_000) + end), "text")


def test_bombs_are_refused_before_a_row_is_read(tmp_path: Path) -> None:
    rows = "a,b\n" * (9 << 20)
    bombs = {"a.csv.gz": gzip.compress(f"text,label\n{rows}".encode()), "a.zip": zipped({"a.csv": rows})}
    for name, content in (bombs | {"a.xlsx": bombs["a.zip"]}).items():
        with pytest.raises(DataError, match="250 times"):
            open_table(save(tmp_path, name, content))


@pytest.mark.parametrize("name", ["a.csv", "a.json"])
def test_memory_does_not_grow_with_the_rows(tmp_path: Path, name: str) -> None:
    rows = [{"text": "word " * 1000, "label": "a"}] * 4000
    lines = "text,label\n" + "".join(f"{row['text']},a\n" for row in rows)
    path = save(tmp_path, name, lines if name == "a.csv" else json.dumps({"data": rows}))
    tracemalloc.start()
    try:
        assert sum(1 for _ in open_table(path).rows()) == len(rows)
        assert tracemalloc.get_traced_memory()[1] < path.stat().st_size / 3
    finally:
        tracemalloc.stop()


TEXTS = st.lists(
    st.text('ab1 ,;|\t\n"\\é#', min_size=1).filter(lambda text: text == text.strip()), min_size=1
)


@settings(max_examples=150, derandomize=True, deadline=None)
@given(TEXTS, st.sampled_from(",;\t|"), st.sampled_from([csv.QUOTE_MINIMAL, csv.QUOTE_ALL]))
def test_what_a_csv_writer_wrote_is_read_back(
    tmp_path_factory: pytest.TempPathFactory, texts: list[str], separator: str, quoting: Any
) -> None:
    rows = [[text, "yes"] for text in texts]
    file = io.StringIO()
    csv.writer(file, delimiter=separator, quoting=quoting).writerows([["text", "label"], *rows])
    assert read(save(tmp_path_factory.getbasetemp(), "written.csv", file.getvalue())) == rows


VALUES = st.recursive(
    st.none() | st.integers() | st.floats(allow_nan=False) | st.text(), st.lists, max_leaves=4
)


@settings(max_examples=100, derandomize=True, deadline=None)
@given(st.lists(VALUES, min_size=1), st.integers(1, 50), st.sampled_from([None, 1]))
def test_json_is_read_alike_wherever_its_pieces_end(
    tmp_path_factory: pytest.TempPathFactory, values: list[Any], piece_chars: int, indent: int | None
) -> None:
    content = json.dumps({"n": 1.5e10, "data": [{"x": value} for value in values]}, indent=indent)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(json_stream, "_PIECE_CHARS", piece_chars)
        table = open_table(save(tmp_path_factory.getbasetemp(), "written.json", content))
        assert [value for _, (value,) in table.rows()] == values


@settings(max_examples=150, derandomize=True, deadline=None)
@given(
    st.lists(st.sampled_from([*'{}[]:,;"\\\n\r\t1 é', '"text"', "text"])), st.sampled_from(["csv", "json"])
)
def test_any_file_is_read_or_refused(
    tmp_path_factory: pytest.TempPathFactory, parts: list[str], ending: str
) -> None:
    path = save(tmp_path_factory.getbasetemp(), f"any.{ending}", "".join(parts))
    try:
        assert all(len(row) == 1 for row in read(path, "text"))
    except DataError as refusal:
        assert str(path) in str(refusal)
