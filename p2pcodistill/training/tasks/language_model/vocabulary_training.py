"""Trains word pieces on text, for `p2pcodistill vocabulary train` and before simulations."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import TextIO

from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.errors import DataError
from p2pcodistill.training.tasks.language_model.site_text import split_corpus
from p2pcodistill.training.tasks.language_model.text import split_documents
from p2pcodistill.training.tasks.language_model.vocabulary import (
    MIN_SIZE,
    SpecialToken,
    decodable_runs,
    import_tokenizers,
    parse_vocabulary,
    split_paragraphs,
    split_sentences,
)


def train_vocabulary(
    paths: Sequence[Path], path: Path, *, size: int, text_column: str, max_bytes: int | None, stream: TextIO
) -> int:
    """Train word pieces on the text of `paths`, write them to the file `path`, and print on `stream` what to do with it.

    Returns the exit status. Raises DataError for text that is missing or too short, and if the file already exists.
    """
    if path.exists():
        raise DataError(f"{path} already exists, and runs may need it: choose another --out, or move it away")
    task = LanguageModelConfig(text_column=text_column)
    text = split_corpus(paths, task, num_shards=1, max_shard_bytes=max_bytes, max_held_out_bytes=0)
    content = train_word_pieces(split_documents(text.shard_documents[0]), size)
    write_durably(path, content)
    vocabulary = parse_vocabulary(content, str(path))
    print(f"{path}: {vocabulary.size} tokens, SHA-256 {vocabulary.digest}", file=stream)
    print(
        f'copy it to all sites of the run, and add it to their files: [task] vocabulary = "{path}"',
        file=stream,
    )
    return 0


def train_word_pieces(documents: Iterable[bytes], size: int) -> bytes:
    """Train a vocabulary of `size` tokens, including the special ones, on texts in UTF-8. Returns the content of its file.

    The same texts yield the same file. Raises DataError if the library is missing, or if there is too little text.
    """
    if size < MIN_SIZE:
        raise DataError(
            f"a vocabulary of {size} tokens is too small: it needs at least {MIN_SIZE}, for all bytes and the special tokens"
        )
    tokenizers = import_tokenizers()
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE())
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = tokenizers.decoders.ByteLevel()
    trainer = tokenizers.trainers.BpeTrainer(
        vocab_size=size - len(SpecialToken),
        initial_alphabet=sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet()),
        show_progress=False,
    )
    sentences = (
        run
        for document in documents
        for paragraph in split_paragraphs(document.decode(errors="surrogateescape"))
        for sentence in split_sentences(paragraph)
        for run in decodable_runs(sentence)
    )
    tokenizer.train_from_iterator(sentences, trainer)
    num_tokens = tokenizer.get_vocab_size(with_added_tokens=False) + len(SpecialToken)
    if num_tokens < size:
        raise DataError(
            f"the text only yields {num_tokens} tokens, not {size}: add more text, or choose a smaller vocabulary"
        )
    content: bytes = tokenizer.to_str().encode()
    return content
