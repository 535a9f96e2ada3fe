"""Criteo's format: what is read, and which errors name the row."""

from __future__ import annotations

import gzip
import math
import unicodedata
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from helpers.wording import Naming
from hypothesis import given
from hypothesis import strategies as st

from p2pcodistill.errors import DataError
from p2pcodistill.training.tasks.clicks.files import (
    MAX_LINE_CHARACTERS,
    NUM_DENSE,
    Clicks,
    bucket_of,
    click_files,
    count_rows,
    read_clicks,
    require_click_files,
)
from p2pcodistill.training.tasks.clicks.rows import NAMES, NUM_CATEGORIES, NUM_INTEGERS

NUM_BUCKETS = 100


def row(label: object = 0, integers: dict[int, object] | None = None, categories: str = "c") -> str:
    values = [(integers or {}).get(index, index) for index in range(NUM_INTEGERS)]
    return "\t".join(map(str, [label, *values, *(f"{categories}{k}" for k in range(NUM_CATEGORIES))]))


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "clicks.tsv"
    path.write_text("".join(row(index % 2, {0: index}, f"c{index}-") + "\n" for index in range(20)))
    return path


def read(*files: Path, **options: object) -> Clicks:
    return read_clicks(files, num_buckets=NUM_BUCKETS, **options)  # type: ignore[arg-type]


def same(first: Clicks, second: Clicks) -> bool:
    return (
        np.array_equal(first.dense_ND, second.dense_ND)
        and np.array_equal(first.buckets_NK, second.buckets_NK)
        and np.array_equal(first.labels_N, second.labels_N)
    )


# --- what is read ------------------------------------------------------------------------------------------------


def test_a_row_becomes_logarithms_flags_buckets_and_a_label(tmp_path: Path) -> None:
    path = tmp_path / "clicks.tsv"
    line = row(1, {0: "", 1: -2, 2: 1000})
    path.write_text(line.removesuffix("c25") + "\r\n")  # the last category is missing
    clicks = read(path)
    assert len(clicks) == 1 and clicks.truth_N is None
    assert clicks.labels_N.tolist() == [1]
    assert clicks.dense_ND.shape == (1, NUM_DENSE)
    values, flags = np.split(clicks.dense_ND[0], 2)
    logs = [0, -math.log(3), math.log(1001), *(math.log1p(index) for index in range(3, NUM_INTEGERS))]
    np.testing.assert_allclose(values, logs, rtol=1e-6)
    assert flags.tolist() == [1] + 12 * [0]
    expected = [bucket_of(f"c{k}".encode(), k, NUM_BUCKETS) for k in range(NUM_CATEGORIES - 1)]
    assert clicks.buckets_NK[0].tolist() == [*expected, 25 * NUM_BUCKETS]


def test_buckets_are_the_same_for_ever() -> None:
    assert bucket_of(b"68fd1e64", 0, 1000) == 653
    assert bucket_of(b"68fd1e64", 3, 1000) == 3653
    assert bucket_of(b"", 3, 1000) == 3000


@given(st.binary(min_size=1, max_size=20), st.integers(0, NUM_CATEGORIES - 1), st.integers(2, 1000))
def test_a_bucket_is_its_columns_own_and_not_that_of_missing_values(
    category: bytes, column: int, num_buckets: int
) -> None:
    assert column * num_buckets < bucket_of(category, column, num_buckets) < (column + 1) * num_buckets


def test_gzipped_files_are_read_whatever_they_are_called(file: Path, tmp_path: Path) -> None:
    zipped = tmp_path / "zipped"
    zipped.write_bytes(gzip.compress(file.read_bytes()))
    assert count_rows([zipped]) == 20
    assert same(read(zipped), read(file))


def test_rows_are_counted_over_all_files_and_empty_lines_are_none(file: Path, tmp_path: Path) -> None:
    more = tmp_path / "more.tsv"
    more.write_text(f"\n{row(1)}\n\n{row(0)}")  # the last line has no line end
    assert count_rows([file, more]) == 22
    both = read(file, more)
    assert both.labels_N[-2:].tolist() == [1, 0]
    chosen = np.array([0, 3, 19, 20])
    assert same(read(file, more, wanted=chosen), both.take(chosen))


def test_folders_are_read_in_the_order_of_names_without_hidden_files(file: Path, tmp_path: Path) -> None:
    folder = tmp_path / "folder"
    (folder / "day_1").mkdir(parents=True)
    (folder / ".git").mkdir()
    for name in ("day_1/part", "day_0", ".hidden", ".git/config"):
        (folder / name).write_text(row() + "\n")
    (folder / "day_2").symlink_to(file)
    names = [path.name for path in click_files([folder, file])]
    assert names == ["day_0", "part", "day_2"], "no duplicates"


@pytest.mark.parametrize(
    ("encoding", "line_end"),
    [("utf-8", "\r\n"), ("utf-8", "\r"), ("utf-8-sig", "\n"), ("utf-16", "\r\n"), ("utf-16-be", "\n")],
)
@pytest.mark.parametrize("packs", [True, False])
def test_files_are_read_as_windows_and_spreadsheets_save_them(
    encoding: str, line_end: str, packs: bool, tmp_path: Path
) -> None:
    lines = [row(index % 2, {0: index}, f"é{index}-") for index in range(5)]
    plain, saved = tmp_path / "plain.tsv", tmp_path / "saved.tsv"
    plain.write_text("\n".join(lines), encoding="utf-8")
    mark = "\ufeff" if encoding == "utf-16-be" else ""  # Python adds it for the others
    content = (mark + line_end.join([*lines, "\t" * 39, "  ", ""])).encode(encoding)
    saved.write_bytes(gzip.compress(content) if packs else content)
    assert count_rows([saved]) == 5
    assert same(read(saved), read(plain))


def test_spaces_around_values_do_not_count(file: Path) -> None:
    expected = read(file)
    file.write_text(file.read_text().replace("\t", " \t "))
    assert same(read(file), expected)


HEADER = "\t".join(NAMES)
INTEGERS: dict[int, object] = {0: 260, 1: "", 2: -7}


@pytest.mark.parametrize(
    "change",
    {
        "header": lambda text: f"{HEADER}\n{text}",
        "upper-case header": lambda text: f"\n{HEADER.upper()}\n{text}",
        "commas": lambda text: f"{HEADER}\n{text}".replace("\t", ","),
        "semicolons and decimal commas": lambda text: text.replace("\t", ";").replace(";260;", ";260,00;"),
        "index": lambda text: (
            f"\t{HEADER}\n" + "".join(f"{i}\t{line}\n" for i, line in enumerate(text.splitlines()))
        ),
        "floats": lambda text: text.replace("\t260\t", "\t260.0\t").replace("\t-7\t", "\t-7.0\t"),
        "exponents": lambda text: text.replace("\t260\t", "\t2.60E+02\t").replace("\t-7\t", "\t−7\t"),
        "a tab too many": lambda text: text.replace("\n", "\t\n"),
        "accents in two characters": lambda text: unicodedata.normalize("NFD", text),
        "NaN": lambda text: text.replace("\t\t", "\tNaN\t").replace("\t\n", "\tNaN\n"),
        "quotes": lambda text: text.replace("\tc1\t", '\t"c1"\t'),
        "quoted commas": lambda text: text.replace("\t", ",").replace(",c1,", ',"c1",'),
        "words for labels": lambda text: text.replace("1\t260", "True\t260").replace("0\t260", "False\t260"),
        "empty rows": lambda text: text.replace("\t", ",").replace("\n", f"\n{39 * ','}\n"),
    }.items(),
    ids=lambda change: change[0],
)
def test_rows_are_the_same_however_tools_write_them(
    change: tuple[str, Callable[[str], str]], tmp_path: Path
) -> None:
    rows = [row(index % 2, INTEGERS).removesuffix("c25") for index in range(4)]
    text = "".join(f"{line}\n" for line in rows).replace("\tc2\t", "\té\t")
    plain, other = tmp_path / "plain.tsv", tmp_path / "other.csv"
    plain.write_text(text)
    other.write_text(change[1](text))
    assert other.read_text() != text
    assert count_rows([other]) == 4
    assert same(read(other), read(plain))


def test_columns_in_another_order_are_refused(tmp_path: Path) -> None:
    path = tmp_path / "clicks.tsv"
    path.write_text("\t".join([*NAMES[1:], NAMES[0]]) + f"\n{row()}\n")
    with pytest.raises(DataError, match=r"clicks\.tsv: .* order .* label, I1"):
        count_rows([path])


# --- what is malformed -------------------------------------------------------------------------------------------

SHORT = "\t".join(row().split("\t")[:38])
MALFORMED = [
    (SHORT, "38 columns instead of 40"),
    (row() + "\tmore", "41 columns instead of 40"),
    (row(2), "the label is '2', not 0 or 1"),
    (row(""), "the label is '', not 0 or 1"),
    (row(0, {4: "1.5"}), "'1.5' is not an integer"),
    (row(0, {0: "-"}), "'-' is not an integer"),
    (row(0, {12: "9" * 30}), f"'{'9' * 30}' is not an integer"),
    ("not a row of clicks", "no tabs, which must separate 40 columns"),
]


@pytest.mark.parametrize(("line", "fault"), MALFORMED)
def test_a_malformed_row_is_refused_by_name_unless_it_is_to_be_skipped(
    line: str, fault: str, file: Path, caplog: pytest.LogCaptureFixture
) -> None:
    good = read(file)
    file.write_text(f"{file.read_text()}{line}\n{line}\n")
    with pytest.raises(DataError) as refusal:
        read(file)
    told = ("2 of the 22", "malformed", file, "line 21", fault)
    assert str(refusal.value) == Naming(*told, "task.malformed_rows", '"skip"', '"pad"')
    skipped = read(file, malformed_rows="skip")
    assert same(skipped, good) and (skipped.num_skipped, skipped.num_padded) == (2, 0)
    assert caplog.messages == [Naming(*told, "skipped")]
    assert (caplog.text == Naming("skipped", '"pad"', 2)) == (line == SHORT)


def test_rows_whose_last_tabs_were_cut_off_can_be_padded(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    whole, cut = tmp_path / "whole.tsv", tmp_path / "cut.tsv"
    whole.write_text(f"{row(1)}\n{SHORT}\t\t\n")
    cut.write_text(f"{row(1)}\n{SHORT}\n")
    padded = read(cut, malformed_rows="pad")
    assert same(padded, read(whole)) and (padded.num_skipped, padded.num_padded) == (0, 1)
    assert caplog.messages == [Naming("1 of the 2", "lacked columns", "missing values")]


@pytest.mark.parametrize("line", [line for line, _ in MALFORMED if line != SHORT])
def test_padding_repairs_nothing_else(line: str, tmp_path: Path) -> None:
    path = tmp_path / "clicks.tsv"
    path.write_text(line)
    with pytest.raises(DataError, match="1 of the 1 rows"):
        read(path, malformed_rows="pad")


def test_categories_in_a_code_page_are_refused(tmp_path: Path) -> None:
    path = tmp_path / "clicks.tsv"
    path.write_bytes(f"{row()}\n{row(categories='é')}\n".encode("cp1252"))
    with pytest.raises(DataError, match=r"line 2: .* UTF-8"):
        read(path)


@given(content=st.binary(max_size=300))
def test_any_bytes_are_rows_or_refused(content: bytes, tmp_path_factory: pytest.TempPathFactory) -> None:
    path = tmp_path_factory.mktemp("any") / "clicks"
    path.write_bytes(row().encode() + b"\n" + content)
    try:
        num_rows = count_rows([path])
        assert 1 <= len(read(path, malformed_rows="skip")) <= num_rows
        assert len(read(path)) == num_rows
    except DataError as error:
        assert str(path) in str(error) and "\n" not in str(error)


# --- files that cannot be read -----------------------------------------------------------------------------------


def test_a_missing_or_empty_path_is_refused(tmp_path: Path) -> None:
    (tmp_path / "empty.tsv").touch()
    (tmp_path / "folder").mkdir()
    for name, fault in [
        ("missing", "no such file or folder: "),
        ("empty.tsv", "is empty"),
        ("folder", "is empty"),
    ]:
        with pytest.raises(DataError, match=fault):
            click_files([tmp_path / name])


def test_a_line_without_end_is_refused_before_it_fills_the_memory(tmp_path: Path) -> None:
    path = tmp_path / "zeros.gz"
    path.write_bytes(gzip.compress(bytes(20 * MAX_LINE_CHARACTERS)))
    with pytest.raises(DataError, match=r"zeros\.gz, line 1 is longer than 65536 characters"):
        count_rows([path])


def test_a_damaged_archive_is_refused(file: Path) -> None:
    whole = gzip.compress(file.read_bytes())
    broken = bytearray(whole)
    broken[len(whole) // 2] ^= 0xFF
    for content in (whole[:-20], bytes(broken), whole[:10] + bytes(50)):
        file.write_bytes(content)
        with pytest.raises(DataError, match=f"{file} is a damaged gzip file: "):
            count_rows([file])


def test_the_first_row_is_looked_at_before_anything_starts(file: Path) -> None:
    require_click_files([file], "error")
    file.write_text(f"title\n{file.read_text()}")
    with pytest.raises(DataError, match=r"clicks\.tsv, line 1: no tabs"):
        require_click_files([file], "error")
    require_click_files([file], "skip")
    with pytest.raises(DataError, match=r"20 of 21 rows .* 32"):
        require_click_files([file], "skip", num_needed=32)
    other = file.with_name("other.tsv")
    other.write_text("a\tb\n")
    with pytest.raises(DataError, match=r"1 of the 1 rows .* 2 columns .* 40"):
        require_click_files([other], "skip")
    other.write_bytes(b"PK\3\4")
    with pytest.raises(DataError, match="is a ZIP archive"):
        require_click_files([other], "skip")
    with pytest.raises(DataError, match="no such file"):
        require_click_files([file.with_name("missing")], "skip")
