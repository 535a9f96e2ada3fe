"""Parses plain CSV with pyarrow, many thousand rows at a time and by columns, which is much faster than row by row.

This only takes text that the reader of rows would read alike, and without a word: one row to a line, each with all its
cells, and with quotes only around cells. At anything else it stops, and leaves the rest of the file to that reader.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TextIO

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

_PIECE_CHARS = 1 << 20


@dataclass(frozen=True, slots=True)
class Block:
    """Consecutive rows by columns. `numbers` are finite, or NaN for gaps. Each of `texts` is a column's distinct cells, and
    the index of each row's among them."""

    rows: range
    numbers: dict[str, NDArray[np.float64]]
    texts: dict[str, tuple[list[str], NDArray[np.int32]]]


@dataclass(frozen=True, slots=True)
class Layout:
    """How a file is written. `missing` are the texts for gaps, and `odd_starts` first cells that are left to the reader."""

    separator: str
    width: int
    decimal: str
    missing: Collection[str]
    odd_starts: Sequence[str]


def read_blocks(
    text: TextIO, layout: Layout, first_row: int, numbers: Mapping[str, int], texts: Mapping[str, int]
) -> Iterator[Block]:
    """Yield blocks from `text` for as long as it is plain; none without pyarrow. `numbers` and `texts` have the places of
    the wanted columns."""
    try:
        import pyarrow as pa
        from pyarrow import csv
    except ImportError:
        return
    types = {str(place): pa.float64() for place in numbers.values()}
    types |= {str(place): pa.dictionary(pa.int32(), pa.string()) for place in texts.values()}
    options = {
        "read_options": csv.ReadOptions(
            column_names=[*map(str, range(layout.width))], use_threads=False, block_size=8 * _PIECE_CHARS
        ),
        "parse_options": csv.ParseOptions(delimiter=layout.separator),
        "convert_options": csv.ConvertOptions(
            column_types=types,
            include_columns=[*types],
            null_values=[*layout.missing],
            decimal_point=layout.decimal,
            check_utf8=False,
        ),
    }
    between, words = re.escape(layout.separator), "|".join(map(re.escape, layout.odd_starts))
    odd_row = re.compile(rf'\n(?:[\s"{between}]+?\n|[ "]*+(?i:{words})[ ":]*+{between})')
    while piece := text.read(_PIECE_CHARS):
        rest = text.readline(_PIECE_CHARS)
        piece = (piece + rest).rstrip("\r\n") + "\n" if not rest else piece + rest
        data = piece.encode(errors="replace")
        if len(rest) == _PIECE_CHARS or "\ufeff" in piece:
            return
        num_rows = _count_rows(data, ord(layout.separator))
        if not num_rows or odd_row.search(f"\n{piece}\n" if piece[-1] != "\n" else f"\n{piece}"):
            return
        try:
            parsed = csv.read_csv(pa.BufferReader(data), **options)
        except pa.ArrowInvalid:
            return
        block = _block_of(parsed, range(first_row, first_row + num_rows), numbers, texts)
        if block is None:
            return
        yield block
        first_row += num_rows


def _count_rows(data: bytes, separator: int) -> int:
    """The number of lines; 0 if a line ends with a lone CR, or a quote does not enclose a cell on one line."""
    import numpy as np

    if b"\r" in data and data.count(b"\r") != data.count(b"\r\n"):
        return 0
    characters = np.frombuffer(b"\n" + data.removesuffix(b"\n") + b"\n", np.uint8)
    if b'"' in data:
        quotes = np.flatnonzero(characters == ord('"'))
        is_border = np.zeros(256, bool)
        is_border[[separator, *b'"\r\n']] = True
        opening, closing = quotes[::2], quotes[1::2]
        if (
            len(quotes) % 2
            or not (is_border[characters[opening - 1]] & is_border[characters[closing + 1]]).all()
        ):
            return 0
    return int(np.count_nonzero(characters == ord("\n"))) - 1


def _block_of(parsed: Any, rows: range, numbers: Mapping[str, int], texts: Mapping[str, int]) -> Block | None:
    import numpy as np

    if parsed.num_rows != len(rows):  # a blank line, or a line break within quotes
        return None
    block = Block(rows, {}, {})
    for name, place in numbers.items():
        column = parsed.column(str(place))
        block.numbers[name] = column.to_numpy()
        if np.count_nonzero(np.isfinite(block.numbers[name])) + column.null_count != len(rows):
            return None
    for name, place in texts.items():
        column = parsed.column(str(place)).combine_chunks()
        block.texts[name] = column.dictionary.to_pylist(), column.indices.to_numpy()
    return block
