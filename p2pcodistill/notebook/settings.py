"""Turns keywords into assignments of `--set`, so that they go the same way as on the command line."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from p2pcodistill.errors import ConfigError
from p2pcodistill.training.data.formats.data_frames import plain

_LISTS_OF_COLUMNS = ("features", "ignored_columns")


def path_of(given: object, name: str) -> Path:
    """The argument `name` as a path. Raises ConfigError."""
    if not isinstance(given, str | os.PathLike):
        raise ConfigError(f"{name} is of the type {type(given).__name__}: give a path")
    return Path(given).expanduser()


def assignments_of(settings: Mapping[str, Any], file: Mapping[str, Any]) -> list[str]:
    """What lays `settings` over the tables of `file`. A table adds to the file's, and any key of it replaces the file's.
    None leaves a key at its default. Raises ConfigError."""
    return [*_assignments(plain(settings), file, "")]


def _assignments(table: Mapping[str, Any], file: Mapping[str, Any], within: str) -> Iterator[str]:
    for key, value in table.items():
        if not key.isidentifier():
            raise ConfigError(
                f"{within + key!r} is no key: write tables as dictionaries, as in task={{'name': ...}}"
            )
        if value is None:
            if key in file:
                raise ConfigError(f"{within}{key} is None, but the file has it: remove it there")
        elif isinstance(value, dict) and not within:
            if not isinstance(inner := file.get(key), dict):
                yield f"{key}={{}}"
            yield from _assignments(value, inner if isinstance(inner, dict) else {}, f"{key}.")
        else:
            yield f"{within}{key}={inline(_named(key, value), within + key)}"


def _named(key: str, value: Any) -> Any:
    """A data frame's columns need not have texts as names."""
    if key.endswith("_column") and isinstance(value, int | float):
        return str(value)
    return [*map(str, value)] if key in _LISTS_OF_COLUMNS and isinstance(value, list) else value


def inline(value: Any, key: str) -> str:
    """A `plain` value as one line of TOML. Raises ConfigError, which names its `key`."""
    match value:
        case None:
            raise ConfigError(f"{key} has None or NaN in it: leave that out")
        case dict():
            pairs = (f"{inline(name, key)} = {inline(inner, key)}" for name, inner in value.items())
            return f"{{{', '.join(pairs)}}}"
        case list():
            return f"[{', '.join(inline(inner, key) for inner in value)}]"
        case float() if key.startswith(("task.classes", "task.categories")):
            return (
                str(int(value)) if value.is_integer() else f'"{value}"'
            )  # a gap makes floats of whole numbers
        case float():
            return repr(value)
    return json.dumps(value, ensure_ascii=False).replace("\x7f", r"\u007f")


def pictures_here(settings: Mapping[str, Any], file: Mapping[str, Any]) -> list[str]:
    """Any assignment by which the paths of pictures in a data frame start from the current folder."""
    tasks = [task for table in (file, settings) if isinstance(task := table.get("task"), Mapping)]
    task = {key: value for each in tasks for key, value in each.items()}
    if task.get("name") != "images" or task.get("pictures_folder"):
        return []
    return [f"task.pictures_folder={inline(str(Path.cwd()), 'task.pictures_folder')}"]
