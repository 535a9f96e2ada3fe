"""Loads the text of one site, as its task's configuration describes: from files of text, from a column of tables, or from
Hugging Face data sets."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from p2pcodistill.assembly.config.tasks.base import is_hub_source
from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.assembly.config.tasks.table_format import TableFormat
from p2pcodistill.errors import DataError
from p2pcodistill.training.data.formats.base import Table
from p2pcodistill.training.data.left_out import LeftOutRows, warn_of_left_out
from p2pcodistill.training.data.plain_text import holds_rows, is_documentation, text_size, why_not_text
from p2pcodistill.training.data.tables import open_table, table_files, tables_among
from p2pcodistill.training.data.validation import Keep, key_of
from p2pcodistill.training.tasks.language_model.corpus_folder import (
    NOT_FOR_TRAINING,
    beside_other_shards,
    beside_training,
    list_corpus,
    words_in,
)
from p2pcodistill.training.tasks.language_model.hub_text import document_of, hub_documents, split_stream
from p2pcodistill.training.tasks.language_model.text import (
    Documents,
    ShardBy,
    TextSplit,
    find_text,
    split_documents,
    split_text,
    standard_library_files,
)

_HELD_OUT_SHARE_OF_TABLES = 8
_CHATS = (("messages",), ("conversations",), ("prompt", "completion"), ("instruction", "output"))
"""The columns of files that the task `chat` reads."""


@dataclass(frozen=True, slots=True)
class SiteText:
    """The documents that one site trains on, and those that it is evaluated on."""

    train_documents: Documents
    held_out_documents: Documents


def split_corpus(
    paths: Sequence[Path],
    task: LanguageModelConfig,
    *,
    num_shards: int,
    max_shard_bytes: int | None,
    max_held_out_bytes: int,
    shard_by: ShardBy = "hash",
    is_trained: bool = True,
    keep: Keep | None = None,
) -> TextSplit:
    """Split text into held-out text and shards. `paths` are files or `hf:` data sets; empty: the standard library.

    The text of tables is that in the `text_column` of `task`, and rows with one value in its `group_column` stay together.
    Of text that `is_trained` on, a folder's splits for validation and tests are left out. For `keep`, see `split_text`;
    rows stay on their side by themselves. Raises DataError for text that is missing or too short, for a mixture of files and
    data sets, and for data sets and tables that are to be split by path.
    """
    is_hub = comes_from_hub(paths)
    apart = _other_splits(paths, task.format) if is_trained else {}
    if is_hub or are_tables(paths, task.format):
        if shard_by == "path":
            raise DataError(f"{paths[0]}: data sets have no paths to split by: remove data.shard_by")
        return split_stream(
            hub_documents(paths, task.text_column) if is_hub else table_documents(paths, task, apart),
            ", ".join(map(str, paths)),
            num_shards=num_shards,
            max_shard_bytes=max_shard_bytes,
            max_held_out_bytes=max_held_out_bytes,
            held_out_share=None if is_hub else _HELD_OUT_SHARE_OF_TABLES,
        )
    files, left_out = find_text(paths) if paths else (standard_library_files(), {})
    warn_of_left_out(", ".join(map(str, paths)), left_out | apart)
    return split_text(
        [file for file in files if file not in apart],
        num_shards=num_shards,
        max_shard_bytes=max_shard_bytes,
        max_held_out_bytes=max_held_out_bytes,
        shard_by=shard_by,
        keep=keep,
    )


def comes_from_hub(paths: Sequence[Path]) -> bool:
    """Whether `paths` are `hf:` data sets. Raises DataError if only some of them are."""
    are_hub = [is_hub_source(path) for path in paths]
    if any(are_hub) and not all(are_hub):
        raise DataError(
            f"{paths[are_hub.index(False)]}: files and hf: data sets cannot be mixed: list one kind"
        )
    return any(are_hub)


def are_tables(paths: Sequence[Path], format: TableFormat) -> bool:
    """Whether the text in `paths` is that of tables.

    A README and other notes in a folder do not count. If there is more plain text, tables are left out like other files. If
    there is less, it is hardly what should be learnt: raises DataError.
    """
    files = [file for path in paths for file in list_corpus(path)[0]]
    named = set(paths)
    tables = [file for file in files if holds_rows(file, format, is_named=file in named)]
    if not tables:
        return False
    others = [file for file in {*files} - {*tables} if why_not_text(file) is None]
    if all(file not in named and is_documentation(file) for file in others):
        return True
    if sum(map(text_size, tables)) > sum(map(text_size, others)):
        raise DataError(f"{tables[0]} is a table and {min(others)} is not: name files of one kind")
    return False


def load_held_out(task: LanguageModelConfig) -> Documents:
    """Load the text in `task.held_out`. Raises DataError."""
    return _load_whole(task.held_out, task, max_bytes=task.max_held_out_bytes, is_trained=False)


def load_unlabelled(task: LanguageModelConfig) -> Documents:
    """Load the text in `task.unlabelled`. Raises DataError."""
    return _load_whole(task.unlabelled, task, max_bytes=task.max_data_bytes, is_trained=True)


def _load_whole(
    paths: Sequence[Path], task: LanguageModelConfig, *, max_bytes: int | None, is_trained: bool
) -> Documents:
    ungrouped = task.model_copy(update={"group_column": None})
    split = split_corpus(
        paths, ungrouped, num_shards=1, max_shard_bytes=max_bytes, max_held_out_bytes=0, is_trained=is_trained
    )
    return _separated(split.shard_documents[0], task)


def _separated(documents: Documents, task: LanguageModelConfig) -> Documents:
    """Split files that hold several documents, unless the model predicts bytes, which have no token for a document's end."""
    return split_documents(documents) if task.has_documents else documents


def load_site_text(task: LanguageModelConfig, keep: Keep | None = None) -> SiteText:
    """Load the text of one site into memory.

    Without `task.data`, it is from the sources of the standard library, which all sites with the same Python version split
    in the same way. Without `task.held_out`, a part of the data is held out. Raises DataError for text that is missing or
    too short to split.
    """
    shards = task.shards or range(task.num_shards)
    split = split_corpus(
        task.data,
        task,
        num_shards=task.num_shards,
        max_shard_bytes=None if task.max_data_bytes is None else -(-task.max_data_bytes // len(shards)),
        max_held_out_bytes=0 if task.held_out else task.max_held_out_bytes,
        keep=keep,
    )
    train = tuple(document for shard in shards for document in split.shard_documents[shard])
    held_out = load_held_out(task) if task.held_out else _separated(split.held_out_documents, task)
    train = _separated(train, task)
    if task.held_out:
        from p2pcodistill.training.data.overlap import copied_texts, keep_apart  # late: it needs NumPy

        rows, _ = keep_apart(copied_texts, [*map(key_of, train)], [*map(key_of, held_out)], task.held_out)
        train = tuple(train[index] for index in rows)
    return SiteText(train, held_out)


def require_enough_text(
    num_tokens: int, source: Sequence[Path], task: LanguageModelConfig, *, batch_size: int, num_ranks: int
) -> None:
    """Raise DataError unless the tokens, which are from `source`, fill a window of every document of every rank."""
    num_needed = num_ranks * batch_size * (task.window_tokens + 1)
    if num_tokens < num_needed:
        where = ", ".join(map(str, source)) or "the standard library"
        unit = "tokens" if task.has_documents else "bytes"
        raise DataError(
            f"{where}: {num_tokens} {unit} of text to train on, but {batch_size * num_ranks} documents of "
            f"{task.window_tokens + 1} {unit} need {num_needed}: add more text, or lower training.batch_size"
        )


def require_held_out(num_tokens: int, task: LanguageModelConfig) -> None:
    """Raise DataError unless there is enough held-out text for at least one prediction."""
    if num_tokens < 2:
        where = ", ".join(map(str, task.held_out)) or "the data"
        raise DataError(f"{where}: too little text to evaluate on: add more held-out text")


def text_tables(paths: Sequence[Path]) -> tuple[list[Path], dict[Path, str]]:
    """The tables in `paths`, and the other files in their folders, each with why it is left out. Raises DataError."""
    tables: list[Path] = []
    left_out: dict[Path, str] = {}
    for path in paths:
        files, companions = list_corpus(path)
        inside = (
            tables_among([file for file in files if not is_documentation(file)]) if path.is_dir() else files
        )
        others = {file: why_not_text(file) or "notes or settings" for file in sorted({*files} - {*inside})}
        left_out |= others | companions
        if not inside:
            raise DataError(f"{path} has no tables: add some, or remove it from the data")
        tables += inside
    named = set(paths)
    return table_files(tables), {file: why for file, why in left_out.items() if file not in named}


def _other_splits(paths: Sequence[Path], format: TableFormat) -> dict[Path, str]:
    """The files of folders that have splits for validation or tests beside one for training, as C4 has, and the tables that
    a tool has set apart, each with why it is left out. Elsewhere, such words may mean anything, as in source code."""
    found: dict[Path, str] = {}
    for path in filter(Path.is_dir, paths):
        words = {file: words_in(file, path) for file in list_corpus(path)[0] if not is_documentation(file)}
        tables = {file: words[file] for file in words if holds_rows(file, format, is_named=False)}
        apart = beside_training(words) | beside_other_shards(tables)
        found |= dict.fromkeys(sorted(apart - {*paths}), NOT_FOR_TRAINING)
    return found


def open_texts(path: Path, task: LanguageModelConfig, group_column: str | None) -> Table:
    """Open a table that must have these columns. Raises DataError, which names the task `chat` if the table is for that."""
    text_column = task.text_column
    try:
        table = open_table(path, task.format, {"task.text_column": text_column})
    except DataError as error:
        if not _holds_chats(path, task.format):
            raise
        raise DataError(f'{error}; for chats, and prompts with answers, set task.name = "chat"') from None
    if (text_column.lower(),) in _CHATS and isinstance(
        next(table.rows([text_column]), (0, [""]))[1][0], list
    ):
        raise DataError(f'{path}: the column {text_column!r} holds chats, not text: set task.name = "chat"')
    if group_column is not None:
        table.find(group_column, "task.group_column")
    return table


def _holds_chats(path: Path, format: TableFormat) -> bool:
    with suppress(DataError):
        table = open_table(path, format)
        return any(all(map(table.has, columns)) for columns in _CHATS)
    return False


def table_documents(
    paths: Sequence[Path], task: LanguageModelConfig, apart: Mapping[Path, str]
) -> Iterator[tuple[bytes, bytes]]:
    """Yield each row's document after what decides its part: its group, or else its text as the file has it.

    Rows that lack a value are left out and counted, and so are the files `apart`. Raises DataError.
    """
    text_column, group_column = task.text_column, task.group_column
    left_out, num_kept = LeftOutRows(task.format), 0
    columns = [text_column] if group_column is None else [text_column, group_column]
    tables, other_files = text_tables(paths)
    warn_of_left_out(", ".join(map(str, paths)), {**other_files, **apart})
    for path in (table for table in tables if table not in apart):
        table = open_texts(path, task, group_column)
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
