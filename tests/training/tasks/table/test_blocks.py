"""Reading CSV in blocks gives the rows, the warnings and the refusals of reading it row by row."""

from __future__ import annotations

import random
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pcodistill.assembly.config.tasks.table_format import TableFormat
from p2pcodistill.errors import DataError
from p2pcodistill.training.config.table import TableConfig
from p2pcodistill.training.data.formats import blocks, delimited
from p2pcodistill.training.data.formats.base import Table
from p2pcodistill.training.data.tables import open_table
from p2pcodistill.training.tasks.data_summary import noted_warnings
from p2pcodistill.training.tasks.table.encoding import Encoder
from p2pcodistill.training.tasks.table.features import Features

FEATURES = Features(numbers=("a", "b"), categories={"ward": ()}, spelling=2)
ODD_CELLS = [
    *(
        "",
        " ",
        "NA",
        " NA",
        "nan(1)",
        "inf",
        "1e30",
        "-9.0",
        " 4 ",
        "+3",
        "1_0",
        "0x10",
        "1.234",
        "1,5",
        "５",
        "yes",
        "<5",
    ),
    *(
        '"7"',
        '""',
        '"a""b"',
        '"a"b',
        'a"b',
        ' "a"',
        '"a\nb"',
        '"',
        "a\rb",
        "\ufeffa",
        "a\0",
        "a, b",
        '\\"',
        "Süd",
    ),
]
ODD_ROWS = [
    "",
    "{0}{0}{0}{0}",
    '""{0} {0}{0}{0}',
    "# note",
    "A note{0}{0}{0}{0}",
    '"A{0} note"{0}""{0}{0}{0}',
    "{0}Mean (all){0}{0}1{0}2",
    "(9 rows)",
    "Total{0}1{0}{0}2{0}3",
    "1{0}2",
    "1{0}2{0}x{0}0{0}3{0}4",
]


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blocks, "_PIECE_CHARS", 300)
    monkeypatch.setattr(delimited, "_MIN_BLOCK_BYTES", 0)


def write(path: Path, draw: random.Random, num_faults: int) -> TableConfig:
    separator, quote = draw.choice(",;\t"), draw.choice(["", '"'])
    decimal = draw.choice(".,") if separator != "," else "."
    rows = [["a", "b", "ward", "label", "patient"]] + [
        [
            draw.choice(["", "NA", *4 * [f"{draw.gauss(0, 9):.2f}".replace(".", decimal)]]),
            str(draw.randrange(-9, 9)),
            quote + draw.choice(["east", "Süd", "01", "1", ""]) + quote,
            draw.choice(["", *"01010101"]),
            f"P{draw.randrange(20)}",
        ]
        for _ in range(90)
    ]
    for _ in range(num_faults):
        place = draw.choice([-1, draw.randrange(1, len(rows))])
        if draw.random() < 0.6:
            rows[place][draw.randrange(len(rows[place]))] = draw.choice(ODD_CELLS)
        else:
            rows[place] = [draw.choice([*ODD_ROWS, "{0}".join(rows[0])]).format(separator)]
    order = draw.choice([[0, 1, 2, 3, 4], [2, 0, 1, 4, 3]])
    lines = [separator.join([row[place] for place in order] if len(row) == 5 else row) for row in rows]
    end = draw.choice(["\n", "\r\n"])
    path.write_bytes(
        (draw.choice(["", f"A title{end}{end}"]) + end.join(lines) + draw.choice(["", end])).encode()
    )
    keys = draw.choice([{}, {}, {"missing": ("-9", "NA")}, {"values": {"b": {"3": ""}}}])
    return TableConfig(
        name="table",
        classes=draw.choice([(), ("0", "1")]),
        group_column=draw.choice([None, "patient"]),
        format=TableFormat(**keys),
    )


def outcome(path: Path, config: TableConfig) -> tuple[Any, int]:
    """All that comes of reading, and in how many parts."""
    with noted_warnings() as warnings:
        try:
            table = open_table(path, config.format, {"": "label"})
            parts = list(Encoder(FEATURES, config).labelled([table], config.group_column))
        except DataError as error:
            return str(error), 0
    names = [name for name in parts[0].__slots__ if getattr(parts[0], name) is not None]
    arrays = {name: np.concatenate([getattr(part, name) for part in parts]).tolist() for name in names}
    return (repr(arrays), warnings), len(parts)


@pytest.mark.parametrize("num_faults", [0, 1, 2])
def test_blocks_change_nothing(tmp_path: Path, num_faults: int) -> None:
    path, num_in_blocks, num_files = tmp_path / "a.csv", 0, 100 if num_faults else 30
    for seed in range(num_files):
        config = write(path, random.Random(seed), num_faults)
        found, num_parts = outcome(path, config)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(delimited.DelimitedTable, "blocks", Table.blocks)
            assert found == outcome(path, config)[0], seed
        num_in_blocks += num_parts > 1
    assert num_in_blocks >= (num_files / 5 if num_faults else num_files)


def test_blocks_are_read_without_importing_pandas() -> None:
    program = (
        "import io, sys; from p2pcodistill.training.data.formats.blocks import FileLayout, read_blocks\n"
        "text, layout = io.StringIO('1.5,x\\nNA,y\\n2,x\\n'), FileLayout(',', 2, '.', ['NA'], ['total'])\n"
        "(block,) = read_blocks(text, layout, 1, {'a': 0}, {'b': 1})\n"
        "print(block.numbers['a'].tolist(), block.texts['b'][1].tolist(), 'pandas' in sys.modules)"
    )
    told = subprocess.check_output([sys.executable, "-c", program], text=True)
    assert told == "[1.5, nan, 2.0] [0, 1, 0] False\n"
