"""What is checked of a site's text before it starts."""

from __future__ import annotations

from p2pcodistill.training.config import LanguageModelConfig
from p2pcodistill.training.tasks.language_model.site_text import (
    describe_text,
    load_held_out,
    require_enough_text,
    require_text_files,
)
from p2pcodistill.training.tasks.language_model.token_files import find_site_shards

check_data = require_text_files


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
