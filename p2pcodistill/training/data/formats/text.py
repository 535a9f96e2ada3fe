"""Opens a table that is text as a stream of characters."""

from __future__ import annotations

import io
import re
from collections.abc import Iterator
from contextlib import AbstractContextManager
from pathlib import Path

from p2pcodistill.core.files.encoding import HEAD_BYTES, declared_encoding, decoding, packed_as
from p2pcodistill.training.data.unpacking import opened_table

PIECE_CHARS = 1 << 20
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


def opened_text(path: Path, encoding: str | None) -> AbstractContextManager[io.TextIOWrapper]:
    """The characters of a table, which may be packed; see `decoding`."""
    return decoding(lambda: opened_table(path), path, encoding=encoding, key="task.format.encoding")


def is_western(path: Path) -> bool:
    """Whether a file is not UTF-8, but the Windows-1252 of Excel's plain "CSV" in western Europe and America. The first
    piece that is not ASCII decides, and the others must not contradict it. Raises DataError if it cannot be read."""
    try:
        next(_pieces(path), b"").decode()
    except UnicodeDecodeError:
        return not any(map(_is_garbled, _pieces(path)))
    return False


def _is_garbled(piece: bytes) -> bool:
    """Whether text in Windows-1252 makes no sense. Almost any bytes are valid in it."""
    num_other_bytes = len(piece.translate(None, bytes(range(128))))
    return (
        bool(_NOT_WESTERN.search(piece))
        or len(_MISREAD.findall(piece)) > _MAX_MISREAD_SHARE * num_other_bytes
    )


def _pieces(path: Path) -> Iterator[bytes]:
    """The pieces of a file that are not ASCII, never cut within a character of UTF-8; none if it says what it is."""
    with opened_table(path) as file:
        head = file.peek(HEAD_BYTES)[:HEAD_BYTES]
        if declared_encoding(head)[0] or packed_as(head) or 0 in head:
            return
        while piece := file.read(PIECE_CHARS):
            for _ in range(3):
                piece += file.read(1) if b"\x80" <= file.peek(1)[:1] < b"\xc0" else b""
            if not piece.isascii():
                yield piece
