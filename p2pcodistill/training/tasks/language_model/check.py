"""What is checked of a site's text before it starts."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.errors import NotTextError
from p2pcodistill.training.data.hub import HubSource
from p2pcodistill.training.data.plain_text import read_text
from p2pcodistill.training.tasks.language_model.hub_text import hub_documents
from p2pcodistill.training.tasks.language_model.site_text import (
    are_tables,
    comes_from_hub,
    describe_text,
    load_held_out,
    require_enough_text,
    require_text_files,
    table_documents,
)
from p2pcodistill.training.tasks.language_model.text import text_files
from p2pcodistill.training.tasks.language_model.token_files import find_site_shards

_SHOWN_CHARS = 120


def check_data(task: LanguageModelConfig, *, batch_size: int, num_ranks: int) -> None:
    """See `require_text_files`."""
    require_text_files(task, batch_size=batch_size, num_ranks=num_ranks)


def describe_data(task: LanguageModelConfig, *, batch_size: int, num_ranks: int) -> str:
    """Read the text or the token ids of `task`, as its workers will, and say how much there is. Raises UserError."""
    files = find_site_shards(task)
    if files is None:
        return describe_text(task, batch_size=batch_size, num_ranks=num_ranks)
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
        return next(
            (text for _, text in table_documents(task.data, task.text_column, task.format, None)), None
        )
    for file in text_files(task.data):
        with suppress(NotTextError):
            return read_text(file)
    return None
