"""What the commands `evaluate` and `predict` share: their arguments, the model, and a progress bar."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from p2pcodistill.cli.parsing import add_set
from p2pcodistill.core.runfolder import RunPaths
from p2pcodistill.errors import ConfigError, DataError, escaped

if TYPE_CHECKING:
    from p2pcodistill.assembly.config.tasks import TaskConfig
    from p2pcodistill.training.tasks.saved import SavedModel

_WITH_LINES = {".csv": 1, ".tsv": 1, ".jsonl": 0, ".ndjson": 0}
"""Files whose lines are about their rows, with the lines of their header."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments that `load_model` and `data_of` read."""
    parser.add_argument(
        "model", metavar="RUN_OR_MODEL", type=Path, help="a site's run folder, or the folder of a model"
    )
    parser.add_argument(
        "data",
        metavar="DATA",
        type=Path,
        nargs="+",
        help="files or folders, in a format that the task can train on",
    )
    parser.add_argument(
        "--recommended",
        action="store_true",
        help="use the model that the run recommends for this site, such as its personalised model, instead of the "
        "global model",
    )
    add_set(parser, "override how the data are read, such as task.label_column=outcome")
    add_device(parser)


def add_device(parser: argparse.ArgumentParser) -> None:
    """Add the flag `--device`."""
    parser.add_argument(
        "--device",
        choices=("auto", "cpu", "cuda"),
        default="auto",
        help="device to run on (default: a GPU if there is one)",
    )


def data_of(options: argparse.Namespace) -> list[Path]:
    """The data of the command. Raises DataError if some are missing."""
    from p2pcodistill.assembly.config.tasks.base import is_hub_source

    for path in options.data:
        if not is_hub_source(path) and not path.exists():
            raise DataError(f"no such file or folder: {path}")
    return list(options.data)


def load_model(options: argparse.Namespace) -> SavedModel:
    """The model that the command names, on its device. Raises ConfigError."""
    from p2pcodistill.own_model.recommendation import find_recommended
    from p2pcodistill.training.tasks.model_folder import find_model

    named = options.model
    if options.recommended:
        named = find_recommended(named)
        print(escaped(f"p2pcodistill: the recommended model is {named}"), file=sys.stderr)
    config, path = find_model(named, options.set)
    tell_of_local_base(config, path, options.set)

    import torch

    from p2pcodistill.training.tasks.folder import saved_module

    load = saved_module(config.name).load
    if load is None:
        raise ConfigError(
            f"{options.model} has a model of the task {config.name}, but this command is for built-in tasks with labels or "
            f"answers: load {path} in Python"
        )
    has_gpu = options.device != "cpu" and torch.cuda.is_available()
    if options.device == "cuda" and not has_gpu:
        raise ConfigError("--device cuda: PyTorch finds no GPU on this machine: leave it out")
    model: SavedModel = load(config, path, torch.device("cuda" if has_gpu else "cpu"))
    return model


def tell_of_local_base(config: TaskConfig, path: Path, assignments: Sequence[str]) -> None:
    """Adapters that were trained on a folder's model remember where that is. Away from their run, they may be another's."""
    from p2pcodistill.training.config.common_keys import pretrained_of

    base = Path(pretrained_of(config) or "")
    is_chosen = any(each.partition("=")[0].strip() == "task.pretrained" for each in assignments)
    is_at_home = RunPaths(path.absolute().parent).training.is_dir()
    if base.is_absolute() and (path / "adapter_config.json").is_file() and not (is_chosen or is_at_home):
        note = f"{path} has adapters for the model in {base}; --set task.pretrained=FOLDER names another"
        print(escaped(note), file=sys.stderr)


@contextmanager
def progress_bar(what: str, data: Sequence[Path]) -> Iterator[Callable[[int], None]]:
    """A function to tell how many more rows are done. The bar is on standard error, and only if that is a terminal."""
    if not sys.stderr.isatty():
        yield lambda num_rows: None
        return
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn

    columns = (TextColumn(what), BarColumn(), TextColumn("{task.completed:,} rows"), TimeRemainingColumn())
    with Progress(*columns, console=Console(stderr=True), transient=True, redirect_stdout=False) as progress:
        task = progress.add_task(what, total=_estimate_rows(data))
        yield lambda num_rows: progress.advance(task, num_rows)


def _estimate_rows(data: Sequence[Path]) -> int | None:
    """None if that would take a reader of the format."""
    if not all(path.is_file() and path.suffix.lower() in _WITH_LINES for path in data):
        return None
    num_rows = 0
    for path in data:
        with path.open("rb") as file:
            while piece := file.read(1 << 20):
                num_rows += piece.count(b"\n")
        num_rows -= _WITH_LINES[path.suffix.lower()]
    return num_rows if num_rows > 0 else None
