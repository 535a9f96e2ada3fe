"""A language model learns the column with the text, and never a table as prose."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from helpers.texts import held_out_of, train_of

from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.errors import DataError
from p2pcodistill.training.tasks.language_model.site_text import load_site_text

ROWS = [{"id": f"P{number}", "text": f"Letter {number} about a visit"} for number in range(40)]
TABLES = {
    "tabs.txt": "id\ttext\r\n" + "".join(f"{row['id']}\t{row['text']}\r\n" for row in ROWS),
    "commas.txt": "Letters\n\nid,text\n" + "".join(f"{row['id']},{row['text']}\n" for row in ROWS),
    "wrapped.json": json.dumps({"count": 40, "data": ROWS}, indent=1),
}


def learnt(path: Path, column: str = "text") -> list[str]:
    text = load_site_text(LanguageModelConfig(data=(path,), text_column=column))
    return sorted((train_of(text) + held_out_of(text)).decode().splitlines())


@pytest.mark.parametrize("name", TABLES)
def test_a_table_is_known_by_its_content(tmp_path: Path, name: str) -> None:
    (tmp_path / name).write_text(TABLES[name])
    assert learnt(tmp_path / name) == learnt(tmp_path) == sorted(row["text"] for row in ROWS)
    with pytest.raises(DataError, match="no column 'letter'"):
        learnt(tmp_path / name, "letter")


@pytest.mark.parametrize("line", ["Roses red, violets blue", "\tAn indented paragraph", "He came; she left"])
def test_prose_is_no_table(tmp_path: Path, line: str) -> None:
    (tmp_path / "a.txt").write_text(f"{line}\n" + "".join(f"{line}{letter}\n" for letter in "abcdefghij" * 9))
    assert line in learnt(tmp_path / "a.txt")


@pytest.mark.parametrize(
    ("row", "column"),
    [
        ({"messages": [{"role": "user"}]}, "text"),
        ({"messages": [{}]}, "messages"),
        ({"instruction": "", "output": ""}, "text"),
    ],
)
def test_chats_are_sent_to_their_task(tmp_path: Path, row: dict[str, object], column: str) -> None:
    (tmp_path / "a.jsonl").write_text(f"{json.dumps(row)}\n" * 2)
    with pytest.raises(DataError, match=r'set task\.name = "chat"'):
        learnt(tmp_path / "a.jsonl", column)
