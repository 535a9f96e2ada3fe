"""Reads texts with labels from tables, without heavy libraries: nodes check their data before anything starts."""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pcodistill.errors import DataError
from p2pcodistill.training.config.text_classification import TextClassificationConfig
from p2pcodistill.training.data.docstrings import read_docstrings
from p2pcodistill.training.data.labels import ClassFinder
from p2pcodistill.training.data.left_out import LeftOutRows
from p2pcodistill.training.data.tables import open_table, table_files
from p2pcodistill.training.data.validation import group_key, key_of

if TYPE_CHECKING:
    from p2pcodistill.training.data.examples import Indices


@dataclass(frozen=True, slots=True)
class LabelledTexts:
    """Texts, and the index of each one's class; with `multi_label`, a list of them. `groups` may have their keys."""

    texts: list[str]
    labels: list[Any]
    groups: Sequence[int] = ()

    @property
    def first_labels(self) -> list[int]:
        """One number for each text, by which they can be dealt out evenly. With several labels, 0 stands for none."""
        return [label if isinstance(label, int) else 1 + min(label, default=-1) for label in self.labels]

    def take(self, indices: Iterable[int]) -> LabelledTexts:
        """The texts with these indices."""
        chosen = list(indices)
        groups = [self.groups[index] for index in chosen] if self.groups else ()
        return LabelledTexts(
            [self.texts[index] for index in chosen], [self.labels[index] for index in chosen], groups
        )


@dataclass(frozen=True, slots=True)
class RowKeys:
    """For each row that was read, `key_of` its text as the file has it, and of its group if it has one."""

    texts: array[int] = field(default_factory=lambda: array("Q"))
    groups: array[int] = field(default_factory=lambda: array("Q"))

    def apart_from(
        self, held_out: RowKeys, config: TextClassificationConfig, *, is_private: bool = False
    ) -> tuple[Indices, Indices]:
        """`keep_apart` these rows and those that are `held_out`, by their groups and texts. Raises DataError."""
        import numpy as np

        from p2pcodistill.training.data.overlap import copied_texts, keep_apart, shared

        rows = np.arange(len(self.texts))
        if self.groups:
            rows, _ = keep_apart(
                shared, self.groups, held_out.groups, config.held_out, by=config.group_column
            )
        staying, held = keep_apart(
            copied_texts, np.asarray(self.texts)[rows], held_out.texts, config.held_out, is_private=is_private
        )
        return rows[staying], held


def read_labelled_texts(
    paths: Sequence[Path],
    config: TextClassificationConfig,
    max_rows: int | None = None,
    *,
    keys: RowKeys | None = None,
) -> LabelledTexts:
    """Read the rows of the tables in `paths`, or without any, the text that comes with the task. Those of tables are added
    to `keys`. Raises DataError, which names the file, the row and the fix."""
    read = LabelledTexts([], [])
    rows = labelled_rows(paths, config, keys or RowKeys()) if paths else read_docstrings(config.classes)
    for text, label in islice(rows, max_rows if paths else None):
        read.texts.append(text)
        read.labels.append([label] if config.multi_label and not paths else label)
    return read


def labelled_rows(
    paths: Sequence[Path], config: TextClassificationConfig, keys: RowKeys
) -> Iterator[tuple[str, Any]]:
    """Yield the text and the label of each row, and add it to `keys`. Rows that lack a value are left out and counted.

    Only data that are split must have the `group_column`. Raises DataError.
    """
    wanted = {"task.text_column": config.text_column, "task.label_column": config.label_column}
    group_column = config.group_column or ""
    needs_groups = bool(group_column) and tuple(paths) == config.data
    classes, left_out, num_kept = ClassFinder(config.classes), LeftOutRows(config.format), 0
    find = classes.find_all if config.multi_label else classes.find
    for path in table_files(paths):
        table = open_table(path, config.format, wanted)
        columns = list(wanted.values())
        if needs_groups or (group_column and table.has(group_column)):
            columns.append(table.find(group_column, "task.group_column"))
        for row, (cell, name, *rest) in table.rows(columns):
            text = table.as_written(cell, row, config.text_column).strip()
            label = find(table, name, row, config.label_column)
            group = table.as_text(rest[0], row, group_column) if rest else ""
            if table.is_missing(text):
                left_out.add(table, row, config.text_column, is_example=label is not None)
            elif label is None or (needs_groups and not group):
                left_out.add(table, row, config.label_column if label is None else group_column)
            else:
                num_kept += 1
                keys.texts.append(key_of(text))
                if group:
                    keys.groups.append(group_key(group))
                yield text.replace("\r\n", "\n"), label
    left_out.finish(num_kept)
    if not num_kept:
        raise DataError(f"{', '.join(map(str, paths))}: there are no rows: add some, or name other files")


def read_texts(paths: Sequence[Path], config: TextClassificationConfig) -> list[str]:
    """Read the texts of the tables in `paths`, which need no labels. Raises DataError, which names the file and the fix."""
    column, texts = config.text_column, []
    for path in table_files(paths):
        table = open_table(path, config.format, {"task.text_column": column})
        texts += [table.as_text(cell, row, column).strip() for row, (cell,) in table.rows([column])]
    if paths and not any(texts):
        raise DataError(f"{', '.join(map(str, paths))}: there are no texts: add some, or name other files")
    return [text for text in texts if text]
