"""Text in every encoding that a file declares is the same text; others are refused by line and character."""

from __future__ import annotations

import codecs

import pytest

from p2pcodistill.core.files.encoding import decode
from p2pcodistill.errors import ConfigError, DataError

TEXT = "Zürich\nGenève €\n"


@pytest.mark.parametrize(
    "data",
    [
        TEXT.encode(),
        TEXT.encode("utf-8-sig"),
        TEXT.encode("utf-16"),
        codecs.BOM_UTF16_BE + TEXT.encode("utf-16-be"),
        TEXT.encode("utf-32"),
    ],
)
def test_text_is_decoded_as_its_mark_declares(data: bytes) -> None:
    assert decode(data, "notes.txt") == TEXT


def test_another_encoding_is_refused_by_line_and_character() -> None:
    with pytest.raises(DataError, match=r"notes.txt, line 2, .*UTF-8 .*0xe8.*'è'"):
        decode("one\nGenève\n".encode("cp1252"), "notes.txt")


def test_utf_16_without_a_mark_and_binary_files_are_refused() -> None:
    with pytest.raises(ConfigError, match="without a byte-order mark"):
        decode(TEXT.encode("utf-16-le"), "site.toml", error=ConfigError)


def test_a_file_that_breaks_its_own_declaration_is_refused() -> None:
    with pytest.raises(DataError, match="says that it is UTF-16-LE"):
        decode(codecs.BOM_UTF16_LE + b"abc", "notes.txt")
