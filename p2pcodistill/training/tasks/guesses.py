"""Refuses data in which some rows decide how the others are read, which differential privacy would not cover.

Readers still look at the rows. But where these call for anything but the usual reading, the site's file has to say so. Of
two files that differ in one patient, either one is refused, or all other patients are read alike from both.

Nothing here imports torch or numpy.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from itertools import zip_longest
from pathlib import Path
from typing import Any

from p2pcodistill.assembly.config.tasks import TaskConfig
from p2pcodistill.errors import DataError
from p2pcodistill.training.config.chat import ChatConfig
from p2pcodistill.training.config.images import ImagesConfig
from p2pcodistill.training.config.table import TableConfig
from p2pcodistill.training.config.text_classification import TextClassificationConfig
from p2pcodistill.training.config.token_classification import TokenClassificationConfig
from p2pcodistill.training.data.columns import listed
from p2pcodistill.training.data.formats.base import Table
from p2pcodistill.training.data.tables import MAYBE_DELIMITED, is_table, open_table, suffix_of, table_files
from p2pcodistill.training.tasks.chat.chats import ChatTable
from p2pcodistill.training.tasks.images.table import LABEL_COLUMNS, PATH_COLUMNS, PictureLabels, PictureTable
from p2pcodistill.training.tasks.token_classification import sentences
from p2pcodistill.training.tasks.token_classification.conll import count_numbered


def refuse_guesses(task: TaskConfig, paths: Iterable[Path]) -> None:
    """Raise DataError, which says what to set, if rows in `paths` decide how `task` reads others, if they do not say whose
    they are although the task has a `group_column`, or if they cannot be read."""
    for path in paths:
        if guess := next(_GUESSES[task.name](task, path), None):
            raise DataError(f"{guess} (with [privacy], no row may decide how others are read)")


def _of_labelled_rows(task: TableConfig | TextClassificationConfig, path: Path) -> Iterator[str]:
    wanted = {"task.label_column": task.label_column}
    if not isinstance(task, TableConfig):
        wanted["task.text_column"] = task.text_column
    features = task.features if isinstance(task, TableConfig) else ()
    for file in table_files([path]):
        yield from _of_a_name(file, path)
        table = open_table(file, task.format, wanted)
        yield from table.guesses([*wanted.values(), *features, *filter(None, [task.group_column])])
        if isinstance(task, TableConfig) and task.scales and table.has_guessed_decimal_comma:
            yield f'{table.source} seems to have decimal commas: set task.format.decimal = ","'


def _of_chats(task: ChatConfig, path: Path) -> Iterator[str]:
    for file in table_files([path]):
        yield from _of_a_name(file, path)
        chats = ChatTable(file, task)  # which refuses chats in several forms
        columns = [name for part, name in chats.columns.items() if part != "group"]
        yield from _of_found_columns(file, chats.table, columns, task.group_column)


def _of_sentences(task: TokenClassificationConfig, path: Path) -> Iterator[str]:
    for file in sentences.sentence_files([path]):
        if sentences.is_conll(file, task):
            _refuse_units(file, task.group_column, "put the sentences into a table")
            # One sentence can only move the words of others to another column if all these are numbered.
            num_numbered, num_sentences = count_numbered(file, task)
            if num_sentences / 2 <= num_numbered < num_sentences:
                yield f"{file} numbers the words of most sentences, but not of all: number them in all, or in none"
            continue
        table = sentences.open_sentences(file, task)
        if not task.tokens_column:
            yield from _of_a_choice(table, sentences.WORDS_COLUMNS, "task.tokens_column")
        if not task.tags_column:
            yield from _of_a_choice(table, sentences.TAGS_COLUMNS, "task.tags_column")
        yield from _of_found_columns(file, table, sentences.sentence_columns(table, task), task.group_column)


def _of_pictures(task: ImagesConfig, path: Path) -> Iterator[str]:
    if not (path.is_file() and is_table(path)):
        _refuse_units(path, task.group_column, "list the pictures in a table")
        return
    pictures = PictureTable(path, task)
    table, labels = pictures.table, PictureLabels(pictures.table, task)
    if not task.path_column:
        yield from _of_a_choice(table, PATH_COLUMNS, "task.path_column")
    if not task.label_column:
        yield from _of_a_choice(table, LABEL_COLUMNS, "task.label_column")
    if labels.are_flags and (name := next(filter(table.has, LABEL_COLUMNS), None)):
        yield f"{table.source} has {name!r} and a column for each class: set task.label_column, or rename that column"
    yield from _of_found_columns(path, table, [pictures.column, *labels.columns], task.group_column)


def _of_a_name(file: Path, listed_path: Path) -> Iterator[str]:
    if file != listed_path and suffix_of(file) in MAYBE_DELIMITED:
        yield f"only its rows show that {file} is a table: name the files in task.data, not their folder"


def _of_a_choice(table: Table, usual_names: Sequence[str], key: str) -> Iterator[str]:
    """In JSON, a single row can add a column that is then preferred to that of all others."""
    if len(found := [*filter(table.has, usual_names)]) > 1:
        yield f"{table.source} has the columns {listed(found)}: set {key} to one of them"


def _of_found_columns(file: Path, table: Table, columns: Sequence[str], unit: str | None) -> Iterator[str]:
    """Of a `table` that was opened before its `columns` were known, so that its rows have shown where the header is. It has
    to be read as if they had been named."""
    columns = [*columns, *([table.find(unit, "privacy.unit_column")] if unit else [])]
    named = open_table(file, table.format, {name: name for name in columns})
    yield from named.guesses(columns)
    with closing(table.rows(columns)) as rows, closing(named.rows(columns)) as named_rows:
        for own, other in zip_longest(rows, named_rows):
            if own is None or repr(own) != repr(other):  # NaN is not equal to itself
                yield f"only the rows of {table.source} show its header: set task.format.header_row and separator"
            elif unit and not table.as_text(own[1][-1], own[0], unit).strip():
                raise DataError(
                    f"{table.place(own[0])} has no value in {unit!r}, so [privacy] cannot tell whose it is: fill it in, "
                    "or remove the row"
                )


def _refuse_units(path: Path, unit: str | None, fix: str) -> None:
    if unit:
        raise DataError(
            f"{path} has no column {unit!r} for privacy.unit_column: {fix} with that column, or if nobody has two of "
            'them, set privacy.unit = "row" instead'
        )


_GUESSES: dict[str, Callable[[Any, Path], Iterator[str]]] = {
    "table": _of_labelled_rows,
    "text-classification": _of_labelled_rows,
    "token-classification": _of_sentences,
    "chat": _of_chats,
    "images": _of_pictures,
}
