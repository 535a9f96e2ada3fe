"""Refuses tables in which some rows decide how the others are read, which differential privacy would not cover.

Readers still look at the rows. But where these call for anything but the usual reading, the site's file has to say so. Of
two files that differ in one patient, either one is refused, or all other patients are read alike from both.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path

from p2pcodistill.config.tasks import TaskConfig, TextClassificationConfig
from p2pcodistill.config.tasks.table import TableConfig
from p2pcodistill.data.tables import MAYBE_DELIMITED, open_table, suffix_of, table_files
from p2pcodistill.errors import DataError


def refuse_guesses(task: TaskConfig, paths: Iterable[Path]) -> None:
    """Raise DataError, which says what to set, if rows in `paths` decide how `task` reads others, or cannot be read."""
    assert isinstance(task, TableConfig | TextClassificationConfig), "[privacy] refuses other tasks"
    for path in paths:
        if guess := next(_guesses(task, path), None):
            raise DataError(f"{guess} (with [privacy], no row may decide how others are read)")


def _guesses(task: TableConfig | TextClassificationConfig, path: Path) -> Iterator[str]:
    wanted = {"task.label_column": task.label_column}
    if not isinstance(task, TableConfig):
        wanted["task.text_column"] = task.text_column
    features = task.features if isinstance(task, TableConfig) else ()
    for file in table_files([path]):
        if file != path and suffix_of(file) in MAYBE_DELIMITED:
            yield f"only its rows show that {file} is a table: name the files in task.data, not their folder"
        table = open_table(file, task.format, wanted)
        yield from table.guesses([*wanted.values(), *features, *filter(None, [task.group_column])])
        if isinstance(task, TableConfig) and task.scales and table.has_guessed_decimal_comma:
            yield f'{table.source} seems to have decimal commas: set task.format.decimal = ","'
