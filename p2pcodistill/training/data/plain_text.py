"""Reads one file of plain text, however it was saved: as UTF-8 without a byte-order mark, with `\\n` at line ends.

A file that holds rows of a table (JSON Lines, CSV) is text, too, but a model would learn its braces and commas.
"""

from __future__ import annotations

import codecs
import json
import re
import sysconfig
from enum import StrEnum
from pathlib import Path

from p2pcodistill.assembly.config.tasks.table_format import TableFormat
from p2pcodistill.core.files.encoding import declared_encoding, packed_as, require_decodable, to_utf8
from p2pcodistill.errors import DataError, NotTextError
from p2pcodistill.training.data.folders import reading
from p2pcodistill.training.data.formats.records import has_columns
from p2pcodistill.training.data.tables import MAYBE_DELIMITED, is_export, is_table, suffix_of
from p2pcodistill.training.data.unpacking import opened

_SAMPLE_BYTES = 8192
_PIECE_BYTES = 1 << 20
# The beginning of a list of objects, or of an object on a line that is longer than a sample.
_OBJECTS = re.compile(r'\s*\[\s*\{\s*"|\s*\{\s*"[^"\n]*"\s*:[^\n]*\Z')
# A list of objects under one of the first keys, or a column as pandas writes it.
_WRAPPED = re.compile(r'\s*\{.{0,1000}?"\s*:\s*(?:\[\s*\{\s*"|\{\s*"0"\s*:)', re.DOTALL)
# The layouts of pandas and R that are one object: by columns, by the ids of rows, `split`, and lists of values.
_FRAME = re.compile(
    r'\s*\{\s*(?:"[^"\n]*"\s*:\s*\{\s*"[^"\n\d]*\d[^"\n]*"\s*:|"[^"\n\d]*\d[^"\n]*"\s*:\s*\{\s*"|"columns"\s*:\s*\['
    r'|"[^"\n]*"\s*:\s*\[(?:[^\[\]{},]*,){10})'
)
# An object that begins a line, whatever stands above it, such as a comment or a damaged row.
_LATER_ROW = re.compile(r'\S\r?\n\{"')
_TEXT_RATIO = 3
"""By how much packing shrinks text."""
_DOCUMENTATION_NAME = re.compile(
    r"(readme|licen[cs]e|copying|notice|citation|changelog|checksums?|(md5|sha\d+)sums?)([-_.][^.]*)?(\.\w+)?"
    r"|.*\.(ya?ml|md5|sha\d+)"
)


class NotText(StrEnum):
    """The reasons against a file that callers act on. Each prints as its words for the user."""

    TABLE = "rows of a table; list tables alone to use"
    NOT_UTF8 = "not UTF-8; save as UTF-8 to use"


def why_not_text(path: Path) -> str | None:
    """Why a file is no plain text, judging by its first bytes; None if it seems to be. Raises DataError if it cannot be
    read."""
    with opened(path) as file:
        sample = file.read(_SAMPLE_BYTES)
    mark, encoding = declared_encoding(sample)
    if not mark and (packed := packed_as(sample)):
        return NotText.TABLE if suffix_of(path) in (".xlsx", ".xlsm") else packed
    if suffix_of(path) in MAYBE_DELIMITED and has_columns(path):
        return NotText.TABLE
    if not mark and b"\0" in sample:
        return NotText.TABLE if is_table(path) else "not text"
    try:
        # Not final, because the sample may end within a character.
        text = codecs.getincrementaldecoder(encoding)().decode(sample[len(mark) :], final=False)
    except UnicodeDecodeError:
        return NotText.NOT_UTF8
    if not text.strip():
        return "empty"
    if is_table(path) and (suffix_of(path) != ".json" or _WRAPPED.match(text) or _LATER_ROW.search(text)):
        return NotText.TABLE
    return (
        NotText.TABLE
        if _FRAME.match(text) or _has_objects(text, is_cut=len(sample) == _SAMPLE_BYTES)
        else None
    )


def holds_rows(path: Path, format: TableFormat | None = None, *, is_named: bool = False) -> bool:
    """Whether a file is a table, judging by its name and its first bytes. Raises DataError if it cannot be read.

    In a folder, JSON may be settings, and an archive a copy. A file that `is_named` in the data is meant for its content.
    """
    suffix = suffix_of(path)
    has_cells = format is not None and bool(format.separator or format.columns or format.header_row)
    if is_named and (suffix in (".json", ".zip") or has_cells):
        return True
    if suffix in (".json", *MAYBE_DELIMITED) and path.exists():
        return why_not_text(path) is NotText.TABLE
    return is_table(path) if is_named or suffix == ".arrow" else is_export(path)


def is_documentation(path: Path) -> bool:
    """Whether a file in a folder of data only describes the data: a README, a licence, checksums or settings."""
    if path.suffix.lower() == ".json":
        return why_not_text(path) is None
    return _DOCUMENTATION_NAME.fullmatch(path.name.lower()) is not None and not is_table(path)


def _has_objects(text: str, *, is_cut: bool) -> bool:
    """Whether text is JSON with an object for each row, instead of, for example, settings."""
    if not text.lstrip().startswith(("{", "[")):
        return False
    first, *rest = re.split(r"[\r\n]\s*", text.strip(), maxsplit=1)
    # The sample may end anywhere after the first row, and a shard may have a single document.
    if (row := _as_object(first)) is not None and (
        rest[0].startswith("{") if rest else is_cut or "text" in row
    ):
        return True
    return bool(_OBJECTS.match(text)) and (is_cut or text.lstrip().startswith("["))


def _as_object(line: str) -> dict[str, object] | None:
    try:
        return row if isinstance(row := json.loads(line), dict) else None
    except ValueError, RecursionError:
        return None


def read_text(path: Path) -> bytes:
    """The text of a file, which ends with a line end. Raises DataError: NotTextError says where it is no text."""
    with opened(path) as file:
        text = file.read()
    if not _is_of_python(path):
        text = to_utf8(text, path, error=NotTextError)
        if b"\r" in text:
            text = text.replace(b"\r\n", b"\n") if b"\n" in text else text.replace(b"\r", b"\n")
    return text if text.endswith(b"\n") else text + b"\n"


def _is_of_python(path: Path) -> bool:
    """Python's own sources are read as they are: sites that share them rely on each byte."""
    return path.is_relative_to(sysconfig.get_path("stdlib"))


def text_size(path: Path) -> int:
    """About how many bytes of text a file has, without reading them. Raises DataError if it cannot be read."""
    with reading(path):
        num_bytes = path.stat().st_size
        if path.suffix.lower() in (".zst", ".zstd"):  # which need not state their size
            with opened(path) as content:
                num_read_bytes = len(content.read(_PIECE_BYTES))
            return (
                num_read_bytes
                if num_read_bytes < _PIECE_BYTES
                else max(num_read_bytes, _TEXT_RATIO * num_bytes)
            )
        if path.suffix.lower() != ".gz" or num_bytes < 4:
            return num_bytes
        with path.open("rb") as file:  # a gzip file ends with the size of what was packed last
            file.seek(-4, 2)
            num_packed_bytes = int.from_bytes(file.read(4), "little")
    return max(num_bytes, num_packed_bytes)


def require_text(path: Path) -> None:
    """Check the whole of a file that was listed by its name, in little memory. Raises DataError, which says what to do."""
    why = why_not_text(path)
    if why is NotText.TABLE:
        raise DataError(
            f"{path} holds rows of a table, not plain text: list it without other files (as .jsonl or .csv), or its folder "
            "as hf:FOLDER, and set task.text_column to the column with the text"
        )
    if why is not None and why is not NotText.NOT_UTF8:
        raise DataError(f"{path} is {why}: save it as plain text (UTF-8), or remove it from the data")
    if not _is_of_python(path):
        require_decodable(lambda: opened(path), path, error=NotTextError)
