"""Reads clicks in the format of Criteo's display advertising challenge (Anil et al. 2018, section 3.1).

A row is a line with 40 columns, which `click_rows` brings into one form. Files are plain or gzipped, in UTF-8 or in what
their byte-order mark says. In memory, an example takes 209 bytes in every rank.

Axes of arrays: N examples, D dense features, K categories.
"""

from __future__ import annotations

import functools
import io
import itertools
import math
import zlib
from array import array
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from p2pcodistill.core.diagnostics import warn
from p2pcodistill.core.files.encoding import declared_encoding, packed_as
from p2pcodistill.errors import DataError
from p2pcodistill.training.config.clicks import MalformedRows
from p2pcodistill.training.data.folders import distinct_files, files_in, portable_name
from p2pcodistill.training.data.unpacking import opened
from p2pcodistill.training.tasks.clicks.rows import (
    MISSING,
    NUM_CATEGORIES,
    NUM_COLUMNS,
    NUM_INTEGERS,
    RowFormat,
    fault_of,
    parse_row,
)

NUM_DENSE = 2 * NUM_INTEGERS
MAX_LINE_CHARACTERS = 1 << 16
_SAMPLE_BYTES = 8192
NUM_CHECKED_ROWS = 1000


Floats: TypeAlias = NDArray[np.float32]


@dataclass(frozen=True)
class Clicks:
    """Examples in the form that the model reads."""

    dense_ND: Floats
    """The logarithm of each integer, 0 if it is missing; then, for each integer, whether it is missing."""
    buckets_NK: NDArray[np.int32]
    """For each category, the row of the shared embedding table for the bucket that it is hashed into."""
    labels_N: NDArray[np.uint8]
    """1: clicked."""
    truth_N: NDArray[np.float64] | None = None
    """The true probability that the label is 1, if it is known."""
    num_skipped: int = 0
    """Number of malformed rows that were left out."""
    num_padded: int = 0
    """Number of rows that lacked columns at the end."""

    def __len__(self) -> int:
        return len(self.labels_N)

    def take(self, indices: NDArray[np.int64]) -> Clicks:
        """The examples with these indices."""
        truth_N = None if self.truth_N is None else self.truth_N[indices]
        return Clicks(self.dense_ND[indices], self.buckets_NK[indices], self.labels_N[indices], truth_N)


def transform_integers(integers_NI: NDArray[np.floating[Any]]) -> Floats:
    """The dense features of integers, NaN where missing. Logarithms, because the counts span orders of magnitude."""
    is_missing_NI = np.isnan(integers_NI)
    logs_NI = np.sign(integers_NI) * np.log1p(np.abs(integers_NI))
    return np.hstack([np.where(is_missing_NI, 0, logs_NI), is_missing_NI]).astype(np.float32)


def bucket_of(category: bytes, column: int, num_buckets: int) -> int:
    """The row of the embedding table for a category of a column (counted from 0). It never changes, on any machine.

    The first bucket of each column is for missing values.
    """
    bucket = 1 + zlib.crc32(category) % (num_buckets - 1) if category else 0
    return column * num_buckets + bucket


def click_files(paths: Sequence[Path]) -> list[Path]:
    """All files in `paths`: files, and the contents of folders sorted by name, without hidden entries or duplicates.

    Raises DataError for a path that is missing or empty.
    """
    return distinct_files(paths, _files_of)


def _files_of(path: Path) -> list[Path]:
    files = files_in(path) if path.is_dir() else [path]
    if not any(file.stat().st_size for file in files):
        raise DataError(f"{path} is empty")
    return files


def require_click_files(
    paths: Sequence[Path], malformed_rows: MalformedRows, *, num_needed: int = 1
) -> Clicks:
    """Check that `paths` exist and that the first rows are valid, or some of them if malformed ones are skipped, without
    reading much. Returns these rows. Raises DataError, also if all rows together are fewer than `num_needed`."""
    files = click_files(paths)
    if next(_rows_of(files, None), None) is None:
        raise DataError(f"{paths[0]} has no rows")
    read = functools.partial(read_clicks, files, np.arange(NUM_CHECKED_ROWS), num_buckets=2)
    first = read(malformed_rows=malformed_rows)
    if not len(first):
        read(malformed_rows="error")  # says what is wrong with them
    num_read = len(first) + first.num_skipped
    if num_read < NUM_CHECKED_ROWS and len(first) < num_needed:
        raise DataError(
            f"{paths[0]}: {len(first)} of {num_read} rows can be read, but {num_needed} are needed: add more, or repair the "
            "others"
        )
    return first


def count_rows(files: Sequence[Path]) -> int:
    """The number of rows in `files`, valid or not. Raises DataError for a file that cannot be read."""
    return sum(1 for file in files for _ in rows_in(file))


def read_clicks(
    files: Sequence[Path],
    wanted: NDArray[np.int64] | None = None,
    *,
    num_buckets: int,
    malformed_rows: MalformedRows = "error",
) -> Clicks:
    """Read the rows of `files` with the indices `wanted` (ascending; None: all), with `num_buckets` per category column.

    With `malformed_rows` "skip", malformed rows are left out. With "pad", rows that only lack columns at the end get missing
    values there (some tools cut off trailing tabs). The log and the result say how many rows this concerned.

    Raises DataError for malformed rows that are not skipped, naming the first one and their number, and for a file that
    cannot be read.
    """
    return parse_clicks(_rows_of(files, wanted), num_buckets=num_buckets, malformed_rows=malformed_rows)


def parse_clicks(
    rows: Iterable[tuple[Path, int, str]], *, num_buckets: int, malformed_rows: MalformedRows = "error"
) -> Clicks:
    """Like `read_clicks`, for `rows` with tabs, each after its file and line number."""
    integers, buckets, labels = array("f"), array("i"), array("B")
    num_rows, num_padded, num_malformed, num_cut, first_fault = 0, 0, 0, 0, ""
    for file, number, row in rows:
        num_rows += 1
        num_missing = NUM_COLUMNS - 1 - row.count("\t")
        if malformed_rows == "pad" and 0 < num_missing <= NUM_CATEGORIES:
            row += "\t" * num_missing
            num_padded += 1
        parsed = parse_row(row)
        if parsed is None:
            num_malformed += 1
            num_cut += 0 < num_missing <= NUM_CATEGORIES
            first_fault = first_fault or f"{file}, line {number}: {fault_of(row)}"
            continue
        label, *values = parsed
        labels.append(label == "1")
        integers.extend([float(value) if value else math.nan for value in values[:NUM_INTEGERS]])
        buckets.extend(
            [
                bucket_of(b"" if value in MISSING else portable_name(value).encode(), column, num_buckets)
                for column, value in enumerate(values[NUM_INTEGERS:])
            ]
        )
    if num_malformed:
        summary = f"{num_malformed} of the {num_rows} rows read are malformed, the first in {first_fault}"
        if malformed_rows != "skip":
            others = (
                ', or set task.malformed_rows to "skip" (or "pad")'
                if num_malformed < num_rows or num_cut
                else ""
            )
            raise DataError(f"{summary}: fix them{others}")
        hint = f' ("pad" would keep the {num_cut} that only lack columns at the end)' if num_cut else ""
        warn(f"{summary}: skipped{hint}")
    if num_padded:
        warn(f"{num_padded} of the {num_rows} rows read lacked columns at the end: treated as missing values")
    return Clicks(
        transform_integers(np.array(integers, np.float32).reshape(-1, NUM_INTEGERS)),
        np.array(buckets, np.int32).reshape(-1, NUM_CATEGORIES),
        np.array(labels, np.uint8),
        num_skipped=num_malformed,
        num_padded=num_padded,
    )


def _rows_of(files: Sequence[Path], wanted: NDArray[np.int64] | None) -> Iterator[tuple[Path, int, str]]:
    """Yield (file, line number, line) for the rows with the indices `wanted` (ascending; None: all)."""
    rows = ((file, number, row) for file in files for number, row in rows_in(file))
    if wanted is None:
        yield from rows
        return
    next_index = 0
    for index in wanted.tolist():
        yield from itertools.islice(rows, index - next_index, index - next_index + 1)
        next_index = index + 1


def rows_in(file: Path) -> Iterator[tuple[int, str]]:
    """Yield (line number from 1, values separated by tabs) for each line that is neither blank nor a header."""
    try:
        with opened(file) as content:
            head = content.peek(_SAMPLE_BYTES)
            if packed := packed_as(head):
                raise DataError(f"{file} is {packed}: unpack it")
            mark, encoding = declared_encoding(head)
            content.read(len(mark))
            row_format = RowFormat(head[len(mark) :].decode(encoding, errors="replace"), file)
            lines = io.TextIOWrapper(content, encoding, errors="surrogateescape")
            number, is_first = 0, True
            while line := lines.readline(MAX_LINE_CHARACTERS + 1):
                number += 1
                if len(line) > MAX_LINE_CHARACTERS:
                    raise DataError(
                        f"{file}, line {number} is longer than {MAX_LINE_CHARACTERS} characters: not a file of clicks"
                    )
                line = line.removesuffix("\n")
                is_header = is_first and row_format.is_header(line)
                row = row_format.to_tabs(line)
                if row.strip():
                    is_first = False
                    if not is_header:
                        yield number, row
    except UnicodeError as error:
        raise DataError(f"cannot read {file}: {error}") from None
