"""`[task.format]`: how a site's tables were saved, for what the files themselves leave open."""

from __future__ import annotations

import codecs
import re
import unicodedata
from typing import Annotated, Literal

from pydantic import Field, FiniteFloat

from p2pcodistill.core.config.strict import PositiveInt, StrictModel, read_by
from p2pcodistill.errors import ConfigError

_WHOLE = re.compile(r"([+-]?\d{1,30})(?:[.,]0{1,2})?", re.ASCII)


def simplified(name: str) -> str:
    """A column's name or a label without what people and spreadsheets change: case, spaces, composed characters."""
    return " ".join(unicodedata.normalize("NFKC", name).casefold().split())


def category_of(text: str) -> str:
    """A category or an id without what spreadsheets change: case, spaces, and how a whole number is written."""
    plain = simplified(text)
    return str(int(whole[1])) if (whole := _WHOLE.fullmatch(plain)) else plain


def _encoding(name: str) -> str:
    try:
        "a".encode(name)  # refuses codecs that are not for text, too
        return codecs.lookup(name).name
    except LookupError, ValueError:
        raise ConfigError(f'unknown encoding {name!r}: write one such as "cp1252" or "shift_jis"') from None


def _separator(text: str) -> str:
    separator = "\t" if text.lower() in ("tab", r"\t") else text
    if len(separator) != 1 or separator in '"\r\n':
        raise ConfigError(f'write one character, such as ";", or "tab", got {text!r}')
    return separator


class TableFormat(StrictModel):
    """How this site's tables were saved. Most files need none of these keys, and sites need not agree on them."""

    encoding: Annotated[str, read_by(_encoding)] | None = None
    """Encoding of tables without a byte-order mark, such as `cp1250` (Excel in central Europe); by default UTF-8."""
    separator: Annotated[str, read_by(_separator)] | None = None
    """The character between cells; by default a comma, semicolon, tab or bar, whichever the header has."""
    quotes: Literal["doubled", "backslash", "none"] | None = None
    """How a quote within a quoted cell is written, or `none` if quotes are ordinary text; by default, as the file shows."""
    header_row: PositiveInt | None = None
    """The row with the names of the columns; by default the first that has the task's columns."""
    columns: tuple[str, ...] = ()
    """The names of all columns, in their order, for tables without a header."""
    sheet: str | None = None
    """The sheet of a workbook, or the data frame in a file of R; by default the only one that has the task's columns."""
    json_key: str | None = None
    """The key under which a JSON file lists its rows, such as `data` or `result.rows`; by default the only such key."""
    decimal: Literal[".", ","] | None = None
    """The decimal mark of numbers; by default the one that the first rows have."""
    missing: tuple[str, ...] | None = None
    """What stands for a missing value, besides an empty cell; by default `NA`, `NULL`, `NaN`, `?` and the like."""
    values: dict[str, dict[str, str | bool | int | FiniteFloat]] = Field(default_factory=dict)
    """By column, values to read as others: `{ smoker = { 1 = "no", 2 = "yes" }, crp = { "<0.1" = 0.05, 999 = "" } }`."""
    units: dict[str, Annotated[str, Field(min_length=1)]] = Field(default_factory=dict)
    """By column, the unit that its cells have beside the number: `{ sbp = "mmHg", ef = "%" }`. Any other is refused."""
    max_missing_share: Annotated[float, Field(ge=0, le=1)] = 0.5
    """Rows that lack their text or label are left out and counted. Refuse the data if more than this fraction of the
    rows do."""
