"""Decodes every text file that a user gives us: UTF-8, or anything that its byte-order mark declares.

Other encodings cannot be told apart, and a wrong guess would change letters without a word. So they are refused, with the
line and the character that show it.
"""

from __future__ import annotations

import codecs
from typing import NoReturn

from p2pcodistill.errors import DataError, UserError

_MARKS = (  # UTF-32 first: its mark begins with that of UTF-16
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
MAX_MARK_BYTES = 4
_PACKED = {
    b"PK\x03\x04": "a ZIP archive, as Office documents are, too",
    b"\x1f\x8b": "compressed with gzip",
    b"BZh": "compressed with bzip2",
    b"\xfd7zXZ": "compressed with xz",
    b"\x28\xb5\x2f\xfd": "compressed with zstd",
    b"7z\xbc\xaf": "a 7z archive",
    b"%PDF-": "a PDF",
}
_PIECE_BYTES = 1 << 20


def declared_encoding(head: bytes) -> tuple[bytes, str]:
    """The byte-order mark with which a file begins, if any, and the encoding that it declares; UTF-8 without one."""
    return next((pair for pair in _MARKS if head.startswith(pair[0])), (b"", "utf-8"))


def packed_as(head: bytes) -> str | None:
    """What the first bytes of a file say if it is an archive or compressed; None if they do not."""
    return next((kind for magic, kind in _PACKED.items() if head.startswith(magic)), None)


def decode(data: bytes, source: object, *, error: type[UserError] = DataError) -> str:
    """The text of a whole file, without its byte-order mark. `source` is its name in messages. If lines only end as on old
    Macs, their ends become `\\n`.

    Raises `error` if the bytes are no text in the encoding that they declare, which is UTF-8 without a mark.
    """
    mark, encoding = declared_encoding(data)
    body = data[len(mark) :]
    if not mark:
        _refuse_binary(data, source, error)
    try:
        text = body.decode(encoding)
        return text if "\n" in text else text.replace("\r", "\n")
    except UnicodeDecodeError as failure:
        if mark:
            raise error(
                f"{source} says that it is {encoding.upper()}, but is not: save it as UTF-8"
            ) from None
        _refuse_byte(data, failure.start, source, error)


def to_utf8(data: bytes, source: object, *, error: type[UserError] = DataError) -> bytes:
    """Like `decode`, but as UTF-8. Text that is UTF-8 already is checked in pieces, so that it is not held twice."""
    if declared_encoding(data)[0]:
        return decode(data, source, error=error).encode()
    _refuse_binary(data, source, error)
    view, position = memoryview(data), 0
    while position < len(data):
        piece = view[position : position + _PIECE_BYTES]
        is_last = position + len(piece) == len(data)
        try:
            position += codecs.utf_8_decode(piece, "strict", is_last)[1]
        except UnicodeDecodeError as failure:
            _refuse_byte(data, position + failure.start, source, error)
    return data


def _refuse_binary(data: bytes, source: object, error: type[UserError]) -> None:
    if packed := packed_as(data):
        raise error(f"{source} is {packed}: unpack it, or save it as plain text")
    if b"\0" in data[:4096]:
        raise error(f"{source} is not text, or UTF-16 without a byte-order mark: save it as UTF-8")


def _refuse_byte(data: bytes, position: int, source: object, error: type[UserError]) -> NoReturn:
    """Raise `error` for a byte that is not UTF-8."""
    line = data.count(b"\n", 0, position) + 1
    byte = data[position : position + 1]
    shown = byte.decode("cp1252", errors="replace")
    raise error(
        f"{source}, line {line}, is not UTF-8 (the byte 0x{byte.hex()}, which is {shown!r} in Windows-1252): save it as "
        "UTF-8"
    ) from None
