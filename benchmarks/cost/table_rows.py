"""How time and memory of the task `table` grow with its rows: `python -m benchmarks table_rows [ROWS]`.

A table of ROWS is compared with one of a tenth, for reading it to train on; and a million rows, if there are so many, with a
hundred thousand, for `predict`. Reading that million is also compared with `pandas.read_csv`, which only parses. Each
measurement has a process of its own. Without ROWS, there are ten million.
"""

from __future__ import annotations

import contextlib
import io
import random
import sys
import tempfile
from pathlib import Path

import pandas as pd
import torch

from benchmarks.cost.growth import measure
from benchmarks.figure import print_figure
from p2pcodistill.assembly.config import GroupSpec, NodeConfig
from p2pcodistill.cli import main as command
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.training.tasks.base import load_task
from p2pcodistill.training.trainer.model_file import save_model

_BLOCK_ROWS = 10_000
_MAX_PREDICTED_ROWS = 1_000_000
_NUM_TURNS = 3


def write_table(path: Path, num_rows: int) -> Path:
    """Rows of about 60 bytes: eight numbers with some gaps, two categories, and a class."""
    draw = random.Random(0)

    def rest_of_row() -> str:
        numbers = ("" if draw.random() < 0.05 else f"{draw.gauss(50, 10):.2f}" for _ in range(7))
        return f"{','.join(numbers)},{draw.choice('FM')},ward {draw.randrange(30)},{draw.randrange(2)}\n"

    block = [rest_of_row() for _ in range(_BLOCK_ROWS)]
    with path.open("w", encoding="utf-8") as file:
        file.write("a,b,c,d,e,f,g,h,sex,ward,label\n")
        for index in range(num_rows // _BLOCK_ROWS):
            first = f"{index / 10:.1f},"
            file.write(first + first.join(block))
    return path


def read(path: Path) -> None:
    """Load the task as a rank does, and save its model beside the table."""
    task = {"name": "table", "data": [path], "classes": [0, 1]}
    config = parse_model(NodeConfig, {"name": "site", "task": task}, source="the benchmark")
    spec = GroupSpec.model_construct(task=config.task, training=config.training)
    loaded = load_task(spec, rank=0, num_ranks=1, device=torch.device("cpu"))
    save_model(loaded.make_model(), path.with_name("model.safetensors"), loaded.save_folder)


def predict(path: Path) -> None:
    with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()):
        assert (
            command(
                ["predict", str(path.with_name("model")), str(path), "--out", str(path.with_name("out.csv"))]
            )
            == 0
        )


def read_with_pandas(path: Path) -> None:
    pd.read_csv(path)


def compare_with_pandas(path: Path, few: Path, num_rows: int) -> None:
    """The best of a few turns each, since other work on the machine only ever adds time."""
    turns = [
        [measure(work, path, warm_up=few)[0] for work in (read, read_with_pandas)] for _ in range(_NUM_TURNS)
    ]
    own_s, pandas_s = map(min, zip(*turns, strict=True))
    print_figure(
        "table_read_against_pandas",
        round(own_s / pandas_s, 1),
        "times",
        on=f"a CSV file of {num_rows:,} rows and 11 columns, one thread",
        own_s=round(own_s, 2),
        pandas_s=round(pandas_s, 2),
    )


def main(num_rows: int) -> None:
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        few = write_table(Path(folder, "few.csv"), _BLOCK_ROWS)
        for work, most_rows in ((read, num_rows), (predict, min(num_rows, _MAX_PREDICTED_ROWS))):
            times_s = []
            for rows in (most_rows // 10, most_rows):
                path = write_table(Path(folder, "table.csv"), rows)
                time_s, num_bytes = measure(work, path, warm_up=few)
                times_s.append(time_s)
                print_figure(
                    f"table_{work.__name__}",
                    round(time_s, 1),
                    "s of processor time",
                    on=f"a CSV file of {rows:,} rows and 11 columns, one thread",
                    case=str(rows),
                    time_growth=round(time_s / times_s[0], 1),
                    memory_mb=round(num_bytes / 1e6),
                    memory_ratio=round(num_bytes / path.stat().st_size, 2),
                )
        compare_with_pandas(path, few, rows)


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 10_000_000)
