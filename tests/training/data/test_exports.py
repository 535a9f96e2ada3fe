"""Tables as hospitals have them: from statistics programs, from databases, and from spreadsheets that people have shaped."""

from __future__ import annotations

import bz2
import gzip
import json
import lzma
import math
import zipfile
from pathlib import Path
from typing import Any

import openpyxl
import pandas as pd
import pyreadstat
import pytest
import rdata
from helpers.wording import Naming

from p2pcodistill.assembly.config.tasks.table_format import TableFormat
from p2pcodistill.errors import DataError
from p2pcodistill.training.data.batches import row_batches
from p2pcodistill.training.data.labels import ClassFinder
from p2pcodistill.training.data.plain_text import holds_rows
from p2pcodistill.training.data.tables import open_table, table_files

NAMES = ["age", "ward", "crp", "ill"]
READ = [
    ["61", "Süd", "1.5", "0"],
    ["48", "east", "", "1"],
    ["75", "Süd", "12", "1"],
    ["52", "west", "3", "0"],
]
FRAME = pd.DataFrame(
    {
        "age": [61, 48, 75, 52],
        "ward": [row[1] for row in READ],
        "crp": [1.5, None, 12, 3],
        "ill": [0, 1, 1, 0],
    }
)
BODY = "".join(",".join(row) + "\n" for row in READ)
CSV = "age,ward,crp,ill\n" + BODY


def read(path: Path, wanted: str = "ill", **keys: Any) -> list[list[str]]:
    table = open_table(path, TableFormat(**keys), {"": wanted})
    assert list(table.names) == NAMES
    return [[table.as_text(value, row, "").strip() for value in values] for row, values in table.rows()]


def numbers(folder: Path, text: str, **keys: Any) -> list[float | None]:
    """Those of the column x, with -1 for gaps."""
    table = open_table(save(folder, "a.csv", text), TableFormat(**keys))
    [batch] = row_batches(table)
    found = table.as_numbers(batch.cells("x"), batch.rows, "x")
    assert repr(found) == repr([table.as_number(cell, row, "x") for row, (cell,) in table.rows(["x"])])
    return [-1 if number is not None and math.isnan(number) else number for number in found]


@pytest.mark.parametrize("last", ["2", "1" + "0" * 400, "true"])
@pytest.mark.parametrize("missing", [None, ("-9",)])
def test_typed_numbers_are_read_together_as_one_by_one(tmp_path: Path, last: str, missing: Any) -> None:
    text = "".join(f'{{"x": {value}}}\n' for value in ("1.5", "null", "-9", last))
    table = open_table(save(tmp_path, "a.jsonl", text), TableFormat(missing=missing))
    [batch] = row_batches(table)
    found = table.as_numbers(batch.cells("x"), batch.rows, "x")
    assert repr(found) == repr([table.as_number(cell, row, "x") for row, (cell,) in table.rows(["x"])])


def save(folder: Path, name: str, content: str | bytes) -> Path:
    (folder / name).write_bytes(content.encode() if isinstance(content, str) else content)
    return folder / name


def sheet(folder: Path, rows: list[list[Any]], *merged: str) -> Path:
    book = openpyxl.Workbook()
    for row in rows:
        book.active.append(row)
    for cells in merged:
        book.active.merge_cells(cells)
    book.save(folder / "a.xlsx")
    return folder / "a.xlsx"


WRITERS = {
    "a.sav": pyreadstat.write_sav,
    "a.zsav": lambda frame, path: pyreadstat.write_sav(frame, path, compress=True),
    "a.dta": pyreadstat.write_dta,
    "a.xpt": pyreadstat.write_xport,
    "a.rds": lambda frame, path: rdata.write_rds(
        path, frame.astype({"ward": object}).astype({"ward": "category"})
    ),
    "a.RData": lambda frame, path: rdata.write_rda(
        path, {"n": 3, "other": frame[["crp"]], "cohort": frame.astype({"ward": object})}, compression="xz"
    ),
    "a.feather": lambda frame, path: frame.astype({"ward": "category"}).to_feather(path),
}


@pytest.mark.parametrize("name", WRITERS)
def test_files_of_statistics_programs_are_read_or_refused(tmp_path: Path, name: str) -> None:
    WRITERS[name](FRAME, tmp_path / name)
    assert read(tmp_path / name) == READ
    whole = (tmp_path / name).read_bytes()
    assert (
        read(
            save(tmp_path, f"{name}.gz", gzip.compress(gzip.decompress(whole) if name == "a.rds" else whole))
        )
        == READ
    )
    for content in (b"", CSV, whole[:150]):
        with pytest.raises(DataError, match=f"{name} .*(corrupted|damaged)"):
            read(save(tmp_path, name, content))


@pytest.mark.parametrize("name", ["a.sav", "a.dta", "a.xpt"])
@pytest.mark.parametrize("num_rows", [1001, 1003])
def test_rows_after_the_sample_are_read_once(tmp_path: Path, name: str, num_rows: int) -> None:
    WRITERS[name](pd.DataFrame({"x": range(1, num_rows + 1)}), tmp_path / name)
    assert list(open_table(tmp_path / name).rows()) == [(row, [row]) for row in range(1, num_rows + 1)]


@pytest.mark.parametrize("name", ["a.sav", "a.dta"])
def test_labels_and_codes_for_gaps_count(tmp_path: Path, name: str) -> None:
    is_spss = name == "a.sav"
    frame = pd.DataFrame({"ill": [1, 2], "crp": pd.Series([4.0, 999.0 if is_spss else "a"], dtype=object)})
    gaps = {"missing_ranges": {"crp": [999]}} if is_spss else {"missing_user_values": {"crp": ["a"]}}
    WRITERS[name](frame, tmp_path / name, variable_value_labels={"ill": {1: "well", 2: "sick"}}, **gaps)
    table = open_table(tmp_path / name)
    (_, (_, crp)), (_, (ill, gap)) = table.rows()
    assert (ill, table.as_number(ill, 2, "ill"), crp, table.is_missing(gap)) == ("sick", 2, 4, True)
    assert [ClassFinder(names).find(table, ill, 2, "ill") for names in (["sick", "well"], ["1", "2"])] == [
        0,
        1,
    ]
    assert [*open_table(tmp_path / name, TableFormat(values={"ill": {"2": "x"}})).rows(["ill"])][1][1] == [
        "x"
    ]


def test_a_file_beside_its_export_is_not_read_twice(tmp_path: Path) -> None:
    pyreadstat.write_sav(FRAME, tmp_path / "a.sav")
    assert table_files([tmp_path]) == [tmp_path / "a.sav"]
    export = save(tmp_path, "a.csv", CSV)
    assert table_files([tmp_path]) == [export]


def r_text(kind: int, values: list[Any], **attributes: str) -> str:
    """A vector as `saveRDS(ascii = TRUE)` writes it. 13 has integers, 14 doubles, 16 texts, and 19 other vectors."""
    flags = kind | 256 * ("class_" in attributes) | 512 * bool(attributes)
    items = (
        f"262153\n{len(each)}\n{each}\n" if kind == 16 else f"{each}".rstrip("\n") + "\n" for each in values
    )
    tags = (
        f"1026\n1\n262153\n{len(name.rstrip('_'))}\n{name.rstrip('_')}\n{value}"
        for name, value in attributes.items()
    )
    return f"{flags}\n{len(values)}\n{''.join(items)}{''.join(tags)}" + "254\n" * bool(attributes)


def test_classes_of_r_are_read_as_what_they_show(tmp_path: Path) -> None:
    labels = r_text(14, [1, 2], names=r_text(16, ["well", "sick"]))
    columns = [
        r_text(
            14, [2, 9], labels=labels, na_values=r_text(14, [9]), class_=r_text(16, ["x", "haven_labelled"])
        ),
        r_text(14, [19000, "NA"], class_=r_text(16, ["Date"])),
        r_text(13, ["NA", 2], levels=r_text(16, ["a", "b"]), class_=r_text(16, ["ordered", "factor"])),
        r_text(14, [5e-324, 1e-323], class_=r_text(16, ["integer64"])),
    ]
    frame = r_text(19, columns, names=r_text(16, [*"wxyz"]), class_=r_text(16, ["tbl_df", "data.frame"]))
    table = open_table(save(tmp_path, "a.rds", f"A\n2\n262400\n131840\n{frame}"))
    found = [[table.as_text(value, row, "") for value in values] for row, values in table.rows()]
    assert found == [["sick", "2022-01-08", "", "1"], ["", "", "b", "2"]]


def test_what_is_dangerous_to_open_is_refused(tmp_path: Path) -> None:
    FRAME.to_pickle(tmp_path / "a.pkl")
    with pytest.raises(DataError, match="is a pickle"):
        open_table(tmp_path / "a.pkl")
    with pytest.raises(DataError, match="unpacks to more than 250 times"):
        open_table(save(tmp_path, "a.rds", lzma.compress(bytes(33 << 20), preset=0)))
    with pytest.raises(DataError, match="packed twice"):
        open_table(save(tmp_path, "a.rds", bz2.compress(bz2.compress(b"X\n"))))


SPACED = "".join(
    f'"{n}" {age} "{ward}" {crp or "NA"} {ill}\n' for n, (age, ward, crp, ill) in enumerate(READ, 1)
)
EXPORTS = {
    "R with spaces": ('"age" "ward" "crp" "ill"\n' + SPACED, None),
    "R without quotes": ("age ward crp ill\n" + SPACED.replace('"', ""), None),
    "R with tabs": (("age ward crp ill\n" + SPACED).replace('"', "").replace(" ", "\t"), None),
    "sqlcmd": (CSV.replace("ill\n", "ill\n---,----,---,---\n") + "\n(4 rows affected)\n", "single cell"),
    "psql": (
        CSV.replace(",", " | ").replace("ill\n", "ill\n----+----+---+---\n") + "(4 rows)\n",
        "single cell",
    ),
    "groups above": ("Patient,,Lab,Outcome\n" + CSV, None),
    "a group at the end": ("Patient,,Findings,\n" + CSV, None),
    "names in two rows": ("age,Stay,,ill\n,ward,crp,\n" + BODY, None),
    "German errors": (CSV.replace(",,", ",#NV,"), None),
    "Windows-1252": (CSV.encode("cp1252"), "read as Windows-1252"),
    "pandas' groups": ("Patient,Patient,Findings,Findings\n" + CSV, None),
    "several totals and a note": (
        CSV + "Total (n=4),,16.5,2\n,Mean,5.5,\n* at admission,,,\n",
        "totals, and 2 more",
    ),
    "totals": (CSV + "Gesamt,,16.5,2\n", "which has totals"),
    "JSON": (FRAME.set_axis([7, 9, 3, 4]).to_json(), None),
}


@pytest.mark.parametrize("wanted", ["age", "ill"])
@pytest.mark.parametrize("kind", EXPORTS)
def test_exports_are_read_with_at_most_one_note(
    tmp_path: Path, kind: str, wanted: str, caplog: pytest.LogCaptureFixture
) -> None:
    content, note = EXPORTS[kind]
    assert read(save(tmp_path, "a.txt", content), wanted) == READ
    assert [note in message for message in caplog.messages] == ([True] if note else [])


def test_a_name_that_two_groups_have_gets_that_of_its_group(tmp_path: Path) -> None:
    path = save(tmp_path, "a.csv", "Pulse,,Pressure,,\nmin,max,min,max,ill\n" + "1,2,3,4,0\n" * 3)
    names = open_table(path, wanted={"": "ill"}).names
    assert names == ("Pulse min", "Pulse max", "Pressure min", "Pressure max", "ill")


@pytest.mark.parametrize(
    "content",
    [
        *("Müde".encode(code) for code in ("mac_roman", "cp850")),
        *("Białystok".encode("cp1250"), "Москва".encode("cp1251"), "東京都".encode("shift_jis")),
        *(
            name.encode("cp1250")
            for name in ("Dvořák", "Kučera", "Němec", "Horečka trvá třetí den", "Gdańsk")
        ),
        "нет".encode("cp1251"),
        "Süd\n".encode() + "Süd".encode("cp1252"),
    ],
)
def test_other_encodings_are_not_taken_for_that_of_western_excel(tmp_path: Path, content: bytes) -> None:
    with pytest.raises(DataError, match=r"is not UTF-8.*task\.format\.encoding"):
        list(open_table(save(tmp_path, "a.csv", b"text\n" + content)).rows())


def test_a_cell_does_not_declare_the_encoding_of_its_file(tmp_path: Path) -> None:
    text = "charset=windows-1252 and a dose of β blocker"
    assert list(open_table(save(tmp_path, "a.csv", f"text\n{text}".encode())).rows()) == [(2, [text])]


@pytest.mark.parametrize("encoding", ["cp1252", "utf-8"])
@pytest.mark.parametrize(
    "text",
    ["décédé", "Määttä", "¿Dónde está?", "Søren García", "è più", "±2 µg ½ € § ®", 30 * "élevée " + "annèe"],
    ids=range(7),
)
def test_western_text_is_read_wherever_it_begins(
    tmp_path: Path, text: str, encoding: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pcodistill.training.data.formats.text.PIECE_CHARS", 1000)
    path = save(tmp_path, "a.csv", ("text\n" + "well\n" * 399 + text).encode(encoding))
    assert list(open_table(path).rows())[-1] == (401, [text])


def test_merged_cells_have_their_value_in_every_row(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    rows = [["age", "Stay", None, "ill"], [None, "ward", "crp", None], *READ]
    assert read(sheet(tmp_path, rows, "A1:A2", "B1:C1", "D1:D2", "D4:D5")) == READ and not caplog.text
    read(sheet(tmp_path, [NAMES, *READ], "B3:C3"))
    assert caplog.text == Naming("row 3", "merged")


def test_a_code_has_the_zeros_that_excel_shows(tmp_path: Path) -> None:
    book = openpyxl.load_workbook(path := sheet(tmp_path, [["zip"], [1067], [1067]]))
    book.active["A2"].number_format = "00000"
    book.save(path)
    assert list(open_table(path).rows()) == [(2, ["01067"]), (3, [1067])]


def test_a_formula_without_a_value_is_no_gap(tmp_path: Path) -> None:
    assert read(sheet(tmp_path, [NAMES, *READ, ["Total", None, "=SUM(C2:C5)", 2]])) == READ
    path = sheet(tmp_path, [NAMES, READ[0], [48, "east", "=1+1", 1]])
    assert len(list(open_table(path).rows(["age"]))) == 2

    def with_result(result: bytes) -> Path:
        with zipfile.ZipFile(path) as old, zipfile.ZipFile(tmp_path / "b.xlsx", "w") as new:
            for name in old.namelist():
                new.writestr(name, old.read(name).replace(b"<v />", result).replace(b"<v></v>", result))
        return tmp_path / "b.xlsx"

    assert read(with_result(b"<v>2</v>"))[1][2] == "2"
    for placeholder in (b"", b"<v/>", b"<v>0</v>"):
        with pytest.raises(DataError, match=r"row 3: 'crp' .* formula"):
            read(with_result(placeholder))


def test_a_point_that_may_set_thousands_apart_takes_a_key(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    for text in ("id;x\n1;1.123\n2;921\n", "id\tx\n1\t1.123\n2\t921\n3\t2.500\n4\t4.001\n"):
        with pytest.raises(DataError, match=r"row 2: the point .* task\.format\.decimal"):
            numbers(tmp_path, text)
        assert numbers(tmp_path, text, decimal=",")[:2] == [1123, 921]
    assert numbers(tmp_path, "id;x\n1;7.412\n2;7.4\n") == [7.412, 7.4]
    assert numbers(tmp_path, "id,x\n1,7.412\n2,7.400\n") == [7.412, 7.4] and not caplog.text
    assert numbers(tmp_path, "id;x\n1;45.000\n2;52.300\n") == [45, 52.3]
    assert ["are read as decimal marks" in message for message in caplog.messages] == [True]


def test_keys_map_values_and_take_units_off(tmp_path: Path) -> None:
    values = {"X": {"<0.1": 0.05, "999": "", "high": 1.125}}
    assert numbers(tmp_path, "id;x\n1;< 0.1\n2;999.0\n3;High\n4;2,5\n", values=values) == [
        0.05,
        -1,
        1.125,
        2.5,
    ]
    assert numbers(tmp_path, "id,x\n1,999.0\n2,9\n", missing=("999",)) == [-1, 9]
    assert numbers(tmp_path, "id;x\n1;1,5 mg/L\n2;3mg/l\n3;4\n4;NA\n", units={"x": "mg/l"}) == [1.5, 3, 4, -1]
    with pytest.raises(DataError, match=r"row 3: .*'x' .* unit"):
        numbers(tmp_path, "id,x\n1,3 mg/l\n2,3 mg/dl\n", units={"x": "mg/l"})
    shift = {"x": {"1": 0, "2": 1}}
    assert numbers(tmp_path, "id,x\n1,1\n2,2\n", values=shift) == [0, 1]
    with pytest.raises(DataError, match=r"row 3: 'x' .* codes"):
        numbers(tmp_path, "id,x\n1,1\n2,0\n", values=shift)


def test_yes_is_only_a_number_among_answers(tmp_path: Path) -> None:
    assert numbers(tmp_path, "id,x\n1,Ja\n2,no\n3,1\n4,\n") == [1, 0, 1, -1]
    assert numbers(tmp_path, "id,x\n1,yes\n2,20\n") == [None, 20]


@pytest.mark.parametrize(
    ("classes", "label", "index"),
    [
        ("0 1", "Ja", 1),
        ("yes no", "0", 1),
        ("no maybe yes", True, 2),
        ("0 1", ".00", 0),
        ("1 2", "yes", None),
        ("m f", "no", None),
    ],
)
def test_labels_in_other_spellings(tmp_path: Path, classes: str, label: Any, index: int | None) -> None:
    table, finder = open_table(save(tmp_path, "a.csv", CSV)), ClassFinder(classes.split())
    if index is None:
        with pytest.raises(DataError, match="is not one of"):
            finder.find(table, label, 2, "ill")
    else:
        assert finder.find(table, label, 2, "ill") == index


@pytest.mark.parametrize("name", ["a.json", "a.txt"])
def test_no_layout_of_json_is_learnt_as_prose(tmp_path: Path, name: str) -> None:
    frame = pd.DataFrame({"id": [f"P{row}" for row in range(12)], "text": "A letter."}, index=range(5, 17))
    layouts = [frame.to_json(orient=orient) for orient in ("columns", "index", "split", "records")]
    for content in (*layouts, json.dumps(frame.to_dict("list"))):
        path = save(tmp_path, name, content)
        assert holds_rows(path)
        assert [text for _, (text,) in open_table(path, wanted={"": "text"}).rows(["text"])] == 12 * [
            "A letter."
        ]
    assert not holds_rows(save(tmp_path, name, '{"name": "x", "scripts": {"test": "y"}}'))
