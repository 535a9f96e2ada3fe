"""The text in a column of tables, as documents."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from p2pcodistill.config.table_format import TableFormat
from p2pcodistill.data.left_out import LeftOutRows
from p2pcodistill.data.plain_text import is_note
from p2pcodistill.data.tables import Table, open_table, table_files
from p2pcodistill.errors import DataError
from p2pcodistill.tasks.language_model.hub_text import document_of

_CHATS = (("messages",), ("conversations",), ("prompt", "completion"), ("instruction", "output"))
"""The columns of files that the task `chat` reads."""


def text_tables(paths: Sequence[Path]) -> list[Path]:
    """The tables in `paths`, without the settings that lie beside shards, such as `dataset_info.json`. Raises DataError."""
    named = set(paths)
    return [table for table in table_files(paths) if table in named or not is_note(table)]


def open_texts(path: Path, text_column: str, format: TableFormat | None, group_column: str | None) -> Table:
    """Open a table that must have these columns. Raises DataError, which names the task `chat` if the table is for that."""
    try:
        table = open_table(path, format, {"task.text_column": text_column})
    except DataError as error:
        if not _holds_chats(path, format):
            raise
        raise DataError(f'{error}; for chats, and prompts with answers, set task.name = "chat"') from None
    if (text_column.lower(),) in _CHATS and isinstance(
        next(table.rows([text_column]), (0, [""]))[1][0], list
    ):
        raise DataError(f'{path}: the column {text_column!r} holds chats, not text: set task.name = "chat"')
    if group_column is not None:
        table.find(group_column, "task.group_column")
    return table


def _holds_chats(path: Path, format: TableFormat | None) -> bool:
    with suppress(DataError):
        table = open_table(path, format)
        return any(all(map(table.has, columns)) for columns in _CHATS)
    return False


def table_documents(
    paths: Sequence[Path], text_column: str, format: TableFormat | None, group_column: str | None
) -> Iterator[tuple[bytes, bytes]]:
    """Yield each row's document after what decides its part: its group, or else its text as the file has it.

    Rows that lack a value are left out and counted. Raises DataError.
    """
    left_out, num_kept = LeftOutRows(format or TableFormat()), 0
    columns = [text_column] if group_column is None else [text_column, group_column]
    for path in text_tables(paths):
        table = open_texts(path, text_column, format, group_column)
        for row, values in table.rows(columns):
            text = table.as_written(values[0], row, text_column)
            document = None if table.is_missing(text) else document_of(text)
            key = (
                document
                if group_column is None
                else table.as_text(values[1], row, group_column).strip().encode()
            )
            if document and key:
                num_kept += 1
                yield key, document.replace(b"\r\n", b"\n")
            else:  # without a text, nothing of an example is lost
                left_out.add(table, row, columns[-1] if document else text_column, is_example=bool(document))
    left_out.finish(num_kept)
