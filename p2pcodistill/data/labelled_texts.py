"""Reads texts with labels from tables, without heavy libraries: nodes check their data before anything starts."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

from p2pcodistill.config.table_format import TableFormat
from p2pcodistill.config.tasks.models import TextClassificationConfig
from p2pcodistill.data.docstrings import read_docstrings
from p2pcodistill.data.labels import ClassFinder
from p2pcodistill.data.left_out import LeftOutRows
from p2pcodistill.data.tables import open_table, table_files
from p2pcodistill.errors import DataError


@dataclass(frozen=True, slots=True)
class LabelledTexts:
    """Texts, and the index of each one's class."""

    texts: list[str]
    labels: list[int]

    def take(self, indices: Iterable[int]) -> LabelledTexts:
        """The texts with these indices."""
        chosen = list(indices)
        return LabelledTexts(
            [self.texts[index] for index in chosen], [self.labels[index] for index in chosen]
        )


def read_labelled_texts(
    paths: Sequence[Path], config: TextClassificationConfig, max_rows: int | None = None
) -> LabelledTexts:
    """Read the rows of the tables in `paths`, or without any, the text that comes with the task. Raises DataError, which
    names the file, the row and the fix."""
    if not paths:
        found = list(read_docstrings(config.classes))
        return LabelledTexts([text for text, _ in found], [index for _, index in found])
    texts: list[str] = []
    labels: list[int] = []
    for text, label in islice(labelled_rows(paths, config), max_rows):
        texts.append(text)
        labels.append(label)
    return LabelledTexts(texts, labels)


def labelled_rows(paths: Sequence[Path], config: TextClassificationConfig) -> Iterator[tuple[str, int]]:
    """Yield the text and the class of each row. Those that lack one are left out and counted. Raises DataError."""
    format = TableFormat()
    wanted = {"task.text_column": config.text_column, "task.label_column": config.label_column}
    classes, left_out, num_kept = ClassFinder(config.classes), LeftOutRows(format), 0
    for path in table_files(paths):
        table = open_table(path, format, wanted)
        for row, (cell, name) in table.rows(list(wanted.values())):
            text = table.as_written(cell, row, config.text_column).strip()
            label = classes.find(table, name, row, config.label_column)
            if table.is_missing(text):
                left_out.add(table, row, config.text_column, is_example=label is not None)
            elif label is None:
                left_out.add(table, row, config.label_column)
            else:
                num_kept += 1
                yield text, label
    left_out.finish(num_kept)
    if not num_kept:
        raise DataError(f"{', '.join(map(str, paths))}: there are no rows: add some, or name other files")


def read_texts(paths: Sequence[Path], config: TextClassificationConfig) -> list[str]:
    """Read the texts of the tables in `paths`, which need no labels. Raises DataError, which names the file and the fix."""
    column, texts = config.text_column, []
    for path in table_files(paths):
        table = open_table(path, TableFormat(), {"task.text_column": column})
        texts += [table.as_text(cell, row, column).strip() for row, (cell,) in table.rows([column])]
    if paths and not any(texts):
        raise DataError(f"{', '.join(map(str, paths))}: there are no texts: add some, or name other files")
    return [text for text in texts if text]
