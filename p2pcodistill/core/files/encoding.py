"""Decodes users' text files: as UTF-8, or in the encoding that a byte-order mark or the user declares.

Other encodings cannot be distinguished reliably, and a wrong guess would silently change letters. So they are refused,
with the line and the character that fail to decode.
"""

from __future__ import annotations

import codecs
import io
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from p2pcodistill.errors import DataError, UserError

_MARKS = (  # UTF-32 first: its mark begins with that of UTF-16
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
_WIDE = ("utf-16", "utf-32")
_PACKED = {
    b"PK\x03\x04": "a ZIP archive, as Office documents are, too",
    b"\x1f\x8b": "compressed with gzip",
    b"BZh": "compressed with bzip2",
    b"\xfd7zXZ": "compressed with xz",
    b"\x28\xb5\x2f\xfd": "compressed with zstd",
    b"7z\xbc\xaf": "a 7z archive",
    b"%PDF-": "a PDF",
}
HEAD_BYTES = 4096
"""So much of a file shows whether it is text."""
_PIECE_CHARS = 1 << 20

type Opener = Callable[[], AbstractContextManager[io.BufferedReader[Any]]]
"""Opens the bytes of a file, each time from their beginning."""


def declared_encoding(head: bytes) -> tuple[bytes, str]:
    """The byte-order mark with which a file begins, if any, and the encoding that it declares; UTF-8 without one."""
    return next((pair for pair in _MARKS if head.startswith(pair[0])), (b"", "utf-8"))


def packed_as(head: bytes) -> str | None:
    """What the first bytes of a file say if it is an archive or compressed; None if they do not."""
    return next((kind for magic, kind in _PACKED.items() if head.startswith(magic)), None)


@contextmanager
def decoding(
    opener: Opener,
    source: object,
    *,
    encoding: str | None = None,
    key: str | None = None,
    error: type[UserError] = DataError,
) -> Iterator[io.TextIOWrapper]:
    """A file as a stream of characters, with its line ends as they are. A byte-order mark decides the encoding, or else
    `encoding`, or else it is UTF-8. Messages call the file `source`, and name the `key`, if any, that sets `encoding`.

    Raises `error`, also for bytes that turn out to be no such text while it is read.
    """
    with opener() as file:
        head = file.peek(HEAD_BYTES)[:HEAD_BYTES]
        mark, used = declared_encoding(head)
        if not mark:
            used = encoding or used
            if why := _why_no_text(head, used, key):
                raise error(f"{source} is {why}")
        file.read(len(mark))
        try:
            with io.TextIOWrapper(file, used, newline="") as text:
                yield text
        except UnicodeError:
            name = used.upper()
            if mark or used.startswith(_WIDE):
                raise error(f"{source} says that it is {name}, but is not: save it as UTF-8") from None
            line, byte = _first_undecodable(opener, used)
            shown = byte.decode("cp1252", errors="replace")
            usual = '"cp1252" for Excel in western Europe and America, "cp1250" in central Europe, "mac_roman" on a Mac'
            raise error(
                f"{source}, line {line}, is not {name} (the byte 0x{byte.hex()}, which is {shown!r} in Windows-1252): "
                "save it as UTF-8" + (f", or set {key} to the one that it has ({usual})" if key else "")
            ) from None


def decode(data: bytes, source: object, *, error: type[UserError] = DataError) -> str:
    """The text of a whole file, as `decoding` reads it. If lines only end as on old Macs, their ends become `\\n`."""
    with decoding(_opener_of(data), source, error=error) as stream:
        text = stream.read()
    return text if "\n" in text else text.replace("\r", "\n")


def require_decodable(opener: Opener, source: object, *, error: type[UserError] = DataError) -> None:
    """Raise `error` if `decoding` would, in little memory."""
    with decoding(opener, source, error=error) as stream:
        while stream.read(_PIECE_CHARS):
            pass


def to_utf8(data: bytes, source: object, *, error: type[UserError] = DataError) -> bytes:
    """Like `decode`, but as UTF-8. Text that is UTF-8 already is only checked, so that it is not held twice."""
    if declared_encoding(data)[0]:
        return decode(data, source, error=error).encode()
    require_decodable(_opener_of(data), source, error=error)
    return data


def _opener_of(data: bytes) -> Opener:
    return lambda: io.BufferedReader(io.BytesIO(data))


def _why_no_text(head: bytes, encoding: str, key: str | None) -> str | None:
    if packed := packed_as(head):
        other = "give it the ending of its format, such as .xlsx" if key else "save it as plain text"
        return f"{packed}: unpack it, or {other}"
    if head.count(0) > len(head) // 16 and not encoding.startswith(_WIDE):
        other = f', or set {key} = "utf-16-le"' if key else ""
        return f"not text, or UTF-16 without a byte-order mark: save it as UTF-8{other}"
    # Hardly any other text is valid UTF-8, and the wrong encoding would change its letters without an error.
    as_utf8 = head.decode(errors="replace").removesuffix("\ufffd")
    if not encoding.startswith("utf") and not as_utf8.isascii() and "\ufffd" not in as_utf8:
        return f"UTF-8, not {encoding}: remove {key}"
    return None


def _first_undecodable(opener: Opener, encoding: str) -> tuple[int, bytes]:
    """Read the file once more, for the line and the byte."""
    line = 1
    with opener() as file, io.TextIOWrapper(file, encoding, errors="surrogateescape") as text:
        while piece := text.read(_PIECE_CHARS):
            try:
                piece.encode()
            except UnicodeEncodeError as error:
                return line + piece.count("\n", 0, error.start), piece[error.start].encode(
                    errors="surrogateescape"
                )
            line += piece.count("\n")
    return line, b""
