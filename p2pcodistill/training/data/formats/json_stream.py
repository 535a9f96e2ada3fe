"""Walks through JSON of any size, with one row in memory at a time. The standard library parses each value."""

from __future__ import annotations

import io
import json
import re
from collections.abc import Iterator
from typing import Any

from p2pcodistill.errors import DataError
from p2pcodistill.training.data.formats.base import MAX_ROW_CHARS, too_long

_PIECE_CHARS = 1 << 16
_TOKEN_CHARS = 32
"""So close to the end of what was read, a number or a word may be cut."""
_NO_SPACE = re.compile(r"[^ \t\r\n\ufeff]")  # files that were joined have several byte-order marks
_SURROGATE_ESCAPE = re.compile(r"\\u[dD][89a-fA-F]")
_SURROGATE = re.compile("[\ud800-\udfff]")
_decode = json.JSONDecoder(strict=False).raw_decode  # tabs and line breaks in texts can mean nothing else


class JsonStream:
    """A position in a JSON text. All methods raise DataError, which names the line and the column."""

    def __init__(self, text: io.TextIOBase, source: object) -> None:
        self._text, self._source = text, source
        self._buffer, self._at, self._has_ended = "", 0, False
        self._line, self._counted = 1, 0  # the line of the buffer's character `_counted`
        self._column = 0  # of the buffer's start

    @property
    def line(self) -> int:
        """The line of the position."""
        self._line += self._buffer.count("\n", self._counted, self._at)
        self._counted = self._at
        return self._line

    def peek(self) -> str:
        """Move to the next character that is no space, and return it; "" at the end."""
        while not (found := _NO_SPACE.search(self._buffer, self._at)):
            self._at = len(self._buffer)
            if self._has_ended:
                return ""
            self._read_more()
        self._at = found.start()
        return found[0]

    def value(self) -> Any:
        """Parse the next value. Half an emoji, as a cut text may end with, becomes U+FFFD."""
        self.peek()
        while True:
            start, sure_end = self._at, len(self._buffer) - (0 if self._has_ended else _TOKEN_CHARS)
            try:
                value, end = _decode(self._buffer, start)
                if end <= sure_end:
                    self._at = end
                    return _mended(value) if _SURROGATE_ESCAPE.search(self._buffer, start, end) else value
            except json.JSONDecodeError as error:
                if self._has_ended or (error.pos < sure_end and not error.msg.startswith("Unterminated")):
                    if self._buffer[error.pos :].strip():  # otherwise, the value that never ends is named
                        self._at = error.pos
                        raise self.invalid(error.msg.removesuffix(" at")) from None
                    raise self.invalid("the file ends within this value") from None
            except RecursionError:
                raise self.invalid("values are nested too deeply") from None
            except ValueError:
                raise self.invalid("a number has too many digits") from None
            if len(self._buffer) - start > MAX_ROW_CHARS:
                raise too_long(f"{self._source}, line {self.line},")
            self._read_more()

    def entries(self) -> Iterator[None]:
        """Stop before each entry of the list that comes next. The caller reads the entry."""
        return self._parts("[", "]")

    def members(self) -> Iterator[str]:
        """Yield each key of the object that comes next. The caller reads its value."""
        for _ in self._parts("{", "}"):
            if self.peek() != '"':
                raise self.invalid("Expecting property name enclosed in double quotes")
            key = self.value()
            self._expect(":")
            yield key

    def invalid(self, why: str) -> DataError:
        """The refusal of what is at the position."""
        line_end = self._buffer.rfind("\n", 0, self._at)
        column = self._at - line_end + (self._column if line_end < 0 else 0)
        return DataError(
            f"{self._source}, line {self.line}, column {column}, is not valid JSON ({why}): correct it, or export the "
            "file again"
        )

    def _parts(self, opening: str, closing: str) -> Iterator[None]:
        self._expect(opening)
        while self.peek() != closing:
            yield
            if self.peek() != closing:
                self._expect(",")
        self._at += 1

    def _expect(self, character: str) -> None:
        if (found := self.peek()) != character:
            raise self.invalid(f"Expecting {character!r}" if found else "the file ends too early")
        self._at += 1

    def _read_more(self) -> None:
        """Drop what is behind the position, and double the rest, so that a long value is parsed only a few times."""
        self._line, self._counted = self.line, 0
        line_end = self._buffer.rfind("\n", 0, self._at)
        self._column = self._at - line_end - 1 + (self._column if line_end < 0 else 0)
        rest = self._buffer[self._at :]
        piece = self._text.read(max(_PIECE_CHARS, min(len(rest), MAX_ROW_CHARS - len(rest))))
        self._buffer, self._at, self._has_ended = rest + piece, 0, not piece


def _mended(value: Any) -> Any:
    match value:
        case str():
            return _SURROGATE.sub("\ufffd", value)
        case list():
            return [_mended(each) for each in value]
        case dict():
            return {_mended(key): _mended(each) for key, each in value.items()}
    return value
