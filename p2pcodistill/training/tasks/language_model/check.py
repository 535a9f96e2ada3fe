"""What is checked of a site's text before it starts."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.errors import ConfigError, NotTextError
from p2pcodistill.training.data.hub import HubSource
from p2pcodistill.training.data.plain_text import read_text, text_size
from p2pcodistill.training.tasks.language_model.hub_text import hub_documents
from p2pcodistill.training.tasks.language_model.site_text import (
    are_tables,
    comes_from_hub,
    load_held_out,
    load_site_text,
    load_unlabelled,
    open_texts,
    require_enough_text,
    table_documents,
    text_tables,
)
from p2pcodistill.training.tasks.language_model.text import find_text
from p2pcodistill.training.tasks.language_model.token_files import find_site_shards
from p2pcodistill.training.tasks.language_model.vocabulary import read_vocabulary_file

_SHOWN_CHARS = 120


def check_data(task: LanguageModelConfig, *, batch_size: int, num_ranks: int) -> None:
    """Check the text files of `task` before anything starts, judging by their sizes and first bytes.

    Raises DataError for files that are missing, empty, not text, or too small together, and ConfigError if unlabelled text
    is missing. `hf:` data sets are not checked.
    """
    if task.unlabelled_batch_size is not None and not task.unlabelled:
        raise ConfigError("task.unlabelled_batch_size is for unlabelled text: list some, or remove it")

    ids = find_site_shards(task)
    if task.group_column is not None and (
        ids is not None or comes_from_hub(task.data) or not are_tables(task.data, task.format)
    ):
        raise ConfigError(
            "task.group_column is for files of tables, which task.data does not list: remove it"
        )

    def files_of(paths: Sequence[Path]) -> list[Path]:
        if not are_tables(paths, task.format):
            return find_text(paths)[0]
        tables, _ = text_tables(paths)
        for table in tables:
            open_texts(table, task, task.group_column if paths == task.data else None)
        return tables

    for paths in (() if ids is not None and ids.held_out else task.held_out, task.unlabelled):
        if paths and not comes_from_hub(paths):
            files_of(paths)
    if task.vocabulary is not None:
        read_vocabulary_file(task.vocabulary)
    if ids is None and task.data and not comes_from_hub(task.data):
        files = files_of(task.data)
        if not task.has_documents:  # otherwise, the number of tokens is not known yet
            num_bytes = sum(map(text_size, files))
            require_enough_text(num_bytes, task.data, task, batch_size=batch_size, num_ranks=num_ranks)


def describe_data(task: LanguageModelConfig, *, batch_size: int, num_ranks: int) -> str:
    """Read the text or the token ids of `task`, as its workers will, and say how much there is. Raises UserError."""
    files = find_site_shards(task)
    if files is None:
        text = load_site_text(task)
        num_bytes, num_held_out = (
            sum(map(len, part)) for part in (text.train_documents, text.held_out_documents)
        )
        if not task.has_documents:  # otherwise, the number of tokens is not known yet
            require_enough_text(num_bytes, task.data, task, batch_size=batch_size, num_ranks=num_ranks)
        more = f", {sum(map(len, load_unlabelled(task)))} bytes without labels" if task.unlabelled else ""
        return f"{num_bytes} bytes of text to train on, {num_held_out} bytes to evaluate on{more}"
    # Late, because a node imports this module, and needs neither torch nor numpy.
    from p2pcodistill.training.tasks.language_model.pretrained import vocabulary_of
    from p2pcodistill.training.tasks.language_model.token_corpus import split_corpus_of_ids

    train, held_out = split_corpus_of_ids(files, task, vocabulary_of(task).size, None)
    num_tokens = len(train) // task.num_shards * len(task.shards) if task.shards else len(train)
    require_enough_text(num_tokens, task.data, task, batch_size=batch_size, num_ranks=num_ranks)
    if held_out is None:
        evaluated = f"{sum(map(len, load_held_out(task)))} bytes of text to evaluate on"
    else:
        source = f" from {files.held_out[0].name}" if len(files.held_out) == 1 else ""
        evaluated = f"{len(held_out)}{source} to evaluate on"
    return f"{num_tokens} token ids to train on ({', '.join(train.kinds)}), {evaluated}"


def show_example(task: LanguageModelConfig) -> str | None:
    """The start of the first document, decoded from the model's tokens; None if it is not on this machine. Raises
    UserError."""
    from p2pcodistill.training.tasks.language_model.pretrained import vocabulary_of
    from p2pcodistill.training.tasks.language_model.token_shards import open_shard

    vocabulary = vocabulary_of(task)
    if (files := find_site_shards(task)) is not None:
        shards = (
            open_shard(path, vocabulary.size, dtype=task.token_dtype, column=task.text_column)
            for path in files.train
        )
        ids = next((shard.first_ids(_SHOWN_CHARS) for shard in shards if shard.num_tokens), [])
    elif document := _first_document(task):
        ids = vocabulary.encode_documents([document[: 8 * _SHOWN_CHARS]]).tolist()
    else:
        return None
    return f"a document begins, as the model sees it: {vocabulary.decode(ids)[:_SHOWN_CHARS]!r}"


def _first_document(task: LanguageModelConfig) -> bytes | None:
    if comes_from_hub(task.data):
        local = [entry for entry in task.data if Path(HubSource.parse(entry).name).is_dir()]
        return next(hub_documents(local, task.text_column), None)
    if are_tables(task.data, task.format):
        return next((text for _, text in table_documents(task.data, task, {})), None)
    for file in find_text(task.data)[0]:
        with suppress(NotTextError):
            return read_text(file)
    return None
