"""Reads texts with labels from tables, without heavy libraries: nodes check their data before anything starts."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from p2pcodistill.config.tasks.models import TextClassificationConfig, simplified
from p2pcodistill.data.columns import shorten
from p2pcodistill.data.docstrings import read_docstrings
from p2pcodistill.data.tables import read_table, table_files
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
    names the file, the line and the fix."""
    if not paths:
        found = list(read_docstrings(config.classes))
        return LabelledTexts([text for text, _ in found], [index for _, index in found])
    columns = {"task.text_column": config.text_column, "task.label_column": config.label_column}
    find_class = _ClassFinder(config.classes)
    texts: list[str] = []
    labels: list[int] = []
    rows = (row for path in table_files(paths) for row in read_table(path, columns))
    for place, (text, label) in itertools.islice(rows, max_rows):
        text = text.strip()
        if not text:
            raise DataError(f"{place}: the text is empty: fill in {config.text_column!r}, or remove the row")
        labels.append(find_class(label, place, config.label_column))
        texts.append(text)
    if not texts:
        raise DataError(f"{', '.join(map(str, paths))}: there are no rows: add some, or name other files")
    return LabelledTexts(texts, labels)


def read_texts(paths: Sequence[Path], config: TextClassificationConfig) -> list[str]:
    """Read the texts of the tables in `paths`, which need no labels. Raises DataError, which names the file and the fix."""
    columns = {"task.text_column": config.text_column}
    texts = [text.strip() for path in table_files(paths) for _, (text,) in read_table(path, columns)]
    if paths and not any(texts):
        raise DataError(f"{', '.join(map(str, paths))}: there are no texts: add some, or name other files")
    return [text for text in texts if text]


class _ClassFinder:
    """Finds the class of a label, whatever its case, and also if a spreadsheet has made 1.0 of 1."""

    def __init__(self, classes: Sequence[str]) -> None:
        self._classes = classes
        self._index = {simplified(name): index for index, name in enumerate(classes)}
        self._known = {name: index for index, name in enumerate(classes)}

    def __call__(self, label: str, place: str, column: str) -> int:
        if (index := self._known.get(label)) is None:
            plain = simplified(label)
            index = self._index.get(plain, self._index.get(plain.removesuffix(".0")))
            if index is None:
                listed = ", ".join(self._classes[:10]) + (", ..." if len(self._classes) > 10 else "")
                if not plain:
                    raise DataError(f"{place}: the label is empty: fill in {column!r}, or remove the row")
                raise DataError(
                    f"{place}: the label {shorten(label)!r} is not one of task.classes ({listed}): correct it, or add it to "
                    "the classes at all sites"
                )
            self._known[label] = index
        return index
