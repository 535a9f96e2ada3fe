"""Opens a table that is text as a stream of characters."""

from __future__ import annotations

import io
import math
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from p2pcodistill.core.files.encoding import declared_encoding, packed_as
from p2pcodistill.errors import DataError
from p2pcodistill.training.data.unpacking import opened_table

PIECE_CHARS = 1 << 20
_HEAD_BYTES = 4096
_NOT_WESTERN = re.compile(
    rb"[\x81\x83\x86-\x8b\x8d-\x90\x98\x9a\x9b\x9d-\x9f]|[\xc2-\xef][\x80-\xbf][\x80-\xbf]|[\xc2\xc3][\x80-\xbf]"
    rb"|[\xc0-\xff]{4}|(?<=[a-z])[\x80-\x91\x93-\x95\xa2-\xaa\xb2\xb3\xb9\xbe\xbf][a-z]"
)
"""What western text in Windows-1252 hardly has, but UTF-8, Mac Roman, DOS and other alphabets do."""
_MISREAD = re.compile(
    "[èÈò][aou]|[èÈ][eik]|[ìù][a-zà-ÿ]|[áíäå][àèìòùø]|[øèì][a-z]{0,9}[áíý]|[pP]ø[ei]|ñ[cks]".encode("cp1252")
)
"""What Czech, Polish and short Russian words look like in Windows-1252. In western text, these are slips of the pen."""
_MAX_MISREAD_SHARE = 0.02
"""Of the bytes that are not ASCII."""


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


def is_western(path: Path) -> bool:
    """Whether a file is not UTF-8, but the Windows-1252 of Excel's plain "CSV" in western Europe and America. The first
    piece that is not ASCII decides, and the others must not contradict it. Raises DataError if it cannot be read."""
    first = next(_pieces(path), None)
    if first is None:
        return False
    from charset_normalizer import from_bytes  # late, since most files are ASCII

    # Its usual threshold refuses French and Finnish for their accents, and takes UTF-8 with many signs for Windows-1252.
    # It would also believe a "charset=" in a cell, such as that of a mail.
    matches = from_bytes(
        first, cp_isolation=["utf_8", "cp1252"], threshold=math.inf, preemptive_behaviour=False
    )
    return [match.encoding for match in matches] == ["cp1252"] and not any(map(_is_garbled, _pieces(path)))


def _is_garbled(piece: bytes) -> bool:
    """Whether text in Windows-1252 makes no sense. Almost any bytes are valid in it, and the library lets Czech pass."""
    num_other_bytes = len(piece.translate(None, bytes(range(128))))
    return (
        bool(_NOT_WESTERN.search(piece))
        or len(_MISREAD.findall(piece)) > _MAX_MISREAD_SHARE * num_other_bytes
    )


def _pieces(path: Path) -> Iterator[bytes]:
    """The pieces of a file that are not ASCII, never cut within a character of UTF-8; none if it says what it is."""
    with opened_table(path) as file:
        head = file.peek(_HEAD_BYTES)[:_HEAD_BYTES]
        if declared_encoding(head)[0] or packed_as(head) or 0 in head:
            return
        while piece := file.read(PIECE_CHARS):
            for _ in range(3):
                piece += file.read(1) if b"\x80" <= file.peek(1)[:1] < b"\xc0" else b""
            if not piece.isascii():
                yield piece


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
        'it has ("cp1252" for Excel in western Europe and America, "cp1250" in central Europe, "mac_roman" on a Mac)'
    )
