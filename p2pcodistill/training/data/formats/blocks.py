"""Parses plain CSV with pyarrow, many thousand rows at a time and by columns, which is much faster than row by row.

This only takes text that the reader of rows would read alike, and without a word: one row to a line, each with all its
cells, and with quotes only around cells. At anything else it stops, and leaves the rest of the file to that reader.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Generator, Mapping, Sequence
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
class FileLayout:
    """How a file is written. `missing` are the texts for gaps, and `odd_starts` first cells that are left to the reader."""

    separator: str
    width: int
    decimal: str
    missing: Collection[str]
    odd_starts: Sequence[str]


def read_blocks(
    text: TextIO, layout: FileLayout, first_row: int, numbers: Mapping[str, int], texts: Mapping[str, int]
) -> Generator[Block, None, int]:
    """Yield blocks from `text` for as long as it is plain; none without pyarrow. `numbers` and `texts` have the places of
    the wanted columns. Returns the last row if that was the end of the text, and otherwise 0."""
    try:
        import pyarrow as pa
        from pyarrow import csv
    except ImportError:
        return 0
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
    lines = _PlainLines(layout)
    while piece := text.read(_PIECE_CHARS):
        rest = text.readline(_PIECE_CHARS)
        if len(rest) == _PIECE_CHARS or "\ufeff" in piece or "\ufeff" in rest:
            return 0
        data = (piece + rest).encode(errors="replace")
        if not (num_rows := lines.count(data)):
            return 0
        try:
            parsed = csv.read_csv(pa.BufferReader(data), **options)
        except pa.ArrowInvalid:
            return 0
        block = _block_of(parsed, range(first_row, first_row + num_rows), numbers, texts)
        if block is None:
            return 0
        yield block
        first_row += num_rows
    return first_row - 1


class _PlainLines:
    """Tells whether each line of a text is an ordinary row."""

    def __init__(self, layout: FileLayout) -> None:
        import numpy as np

        between, words = re.escape(layout.separator), "|".join(map(re.escape, layout.odd_starts))
        self._odd_row = re.compile(
            rf'[\s"{between}]*+(?:$|(?i:{words})[\s":]*+[({between}])|(?:(?:"[^"]*+")++|[^{between}]*+)[\s"{between}]*+$'
        )
        """A row that is blank, has an odd start, or has only its first cell."""
        self._may_be_odd = np.zeros((256, 256), bool)
        """By the first two bytes of a line, after any quote: only these lines are matched, which takes longer."""
        self._may_be_odd[[*range(ord(" ") + 1), ord(layout.separator), *b'"\xc2\xe1\xe2\xe3']] = True
        for start in (start.encode(errors="replace") for start in layout.odd_starts):
            first, second = ([*part.lower(), *part.upper()] for part in (start[:1], start[1:2]))
            self._may_be_odd[np.ix_(first, second or range(256))] = True
        self._is_filler = np.zeros(256, bool)
        self._is_filler[[ord(layout.separator), *b'" ']] = True
        self._is_border = np.zeros(256, bool)
        self._is_border[[ord(layout.separator), *b'"\r\n']] = True

    def count(self, data: bytes) -> int:
        """The number of lines; 0 if one is blank or odd, ends with a lone CR, or has a quote that encloses no cell."""
        import numpy as np

        characters = np.frombuffer(
            b"".join([b"\n", data, b"" if data.endswith(b"\n") else b"\n", b"\0\0"]), np.uint8
        )
        if b"\r" in data and (characters[np.flatnonzero(characters == ord("\r")) + 1] != ord("\n")).any():
            return 0
        if b'"' in data:
            quotes = np.flatnonzero(characters == ord('"'))
            around = np.concatenate([characters[quotes[::2] - 1], characters[quotes[1::2] + 1]])
            if len(quotes) % 2 or not self._is_border[around].all():
                return 0
        ends = np.flatnonzero(characters == ord("\n"))
        starts = ends[:-1] + 1
        starts += characters[starts] == ord('"')
        lasts = ends[1:] - 1 - (characters[ends[1:] - 1] == ord("\r"))
        ends_empty = self._is_filler[characters[lasts]] & self._is_filler[characters[lasts - 1]]
        suspects = np.flatnonzero(self._may_be_odd[characters[starts], characters[starts + 1]] | ends_empty)
        for start, end in zip(ends[suspects].tolist(), ends[suspects + 1].tolist(), strict=True):
            if self._odd_row.match(data[start:end].decode()):
                return 0
        return len(starts)


def _block_of(parsed: Any, rows: range, numbers: Mapping[str, int], texts: Mapping[str, int]) -> Block | None:
    """The columns' own `to_numpy` would import pandas, which takes longer than to parse 100,000 rows."""
    import numpy as np

    if parsed.num_rows != len(rows):  # a blank line, or a line break within quotes
        return None
    block = Block(rows, {}, {})
    for name, place in numbers.items():
        (batch,) = parsed.select([str(place)]).combine_chunks().to_batches()
        block.numbers[name] = batch.to_tensor(null_to_nan=True).to_numpy()[:, 0]
        if np.count_nonzero(np.isfinite(block.numbers[name])) + batch.column(0).null_count != len(rows):
            return None
    for name, place in texts.items():
        column = parsed.column(str(place)).combine_chunks()
        indices = np.frombuffer(column.indices.buffers()[1], np.int32)[column.offset :][: len(rows)]
        block.texts[name] = column.dictionary.to_pylist(), indices
    return block
