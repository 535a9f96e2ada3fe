"""Opens a table that is text as a stream of characters."""

from __future__ import annotations

import io
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from p2pcodistill.data.unpacking import opened_table
from p2pcodistill.errors import DataError
from p2pcodistill.files.encoding import declared_encoding, packed_as

PIECE_CHARS = 1 << 20
_HEAD_BYTES = 4096


@contextmanager
def opened_text(path: Path, encoding: str | None) -> Iterator[io.TextIOWrapper]:
    """Open a file with its line ends as they are. A byte-order mark decides the encoding, or else `encoding`, or else it is
    UTF-8. Raises DataError, also for bytes that turn out to be no such text while it is read."""
    with opened_table(path) as file:
        head = file.peek(_HEAD_BYTES)[:_HEAD_BYTES]
        mark, used = declared_encoding(head)
        if not mark:
            used = encoding or used
            _require_text(head, used, path)
        file.read(len(mark))
        try:
            with io.TextIOWrapper(file, used, newline="") as text:
                yield text
        except UnicodeError:
            raise _undecodable(path, used, len(mark)) from None


def _require_text(head: bytes, encoding: str, path: Path) -> None:
    if packed := packed_as(head):
        raise DataError(f"{path} is {packed}: unpack it, or give it the ending of its format, such as .xlsx")
    if head.count(0) > len(head) // 16 and not encoding.startswith(("utf-16", "utf-32")):
        raise DataError(
            f"{path} is not text, or UTF-16 without a byte-order mark: save it as UTF-8, or set task.format.encoding = "
            '"utf-16-le"'
        )
    # Hardly any other text is valid UTF-8, and the wrong encoding would change its letters without an error.
    as_utf8 = head.decode(errors="replace").removesuffix("\ufffd")
    if not encoding.startswith("utf") and not as_utf8.isascii() and "\ufffd" not in as_utf8:
        raise DataError(f"{path} is UTF-8, not {encoding}: remove task.format.encoding")


def _undecodable(path: Path, encoding: str, num_mark_bytes: int) -> DataError:
    """Read the file once more, to name the line."""
    if num_mark_bytes or encoding.startswith(("utf-16", "utf-32")):
        return DataError(f"{path} says that it is {encoding.upper()}, but is not: save it as UTF-8")
    line = 1
    with opened_table(path) as file, io.TextIOWrapper(file, encoding, errors="surrogateescape") as text:
        while piece := text.read(PIECE_CHARS):
            try:
                piece.encode()
            except UnicodeEncodeError as error:
                line += piece.count("\n", 0, error.start)
                break
            line += piece.count("\n")
    return DataError(
        f"{path}, line {line}, is not {encoding.upper()}: save it as UTF-8, or set task.format.encoding to the one that "
        'it has ("cp1252" for Latin-1, and for Excel in western Europe and America)'
    )
