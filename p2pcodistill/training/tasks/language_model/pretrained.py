"""Pretrained causal language models for the language-model task, and text as their tokens."""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.errors import ConfigError
from p2pcodistill.training.tasks.language_model.vocabulary import Vocabulary, load_vocabulary
from p2pcodistill.training.tasks.pretrained import (
    load_tokenizer,
    max_tokens_of,
    read_tokenizer,
    tokenizer_digest,
)

_MAX_CHARS = 1 << 16
"""Documents are tokenized in parts of this size, because a tokenizer needs many times the memory of the text."""


class PretrainedVocabulary:
    """The tokens of a Hugging Face tokenizer; a `tasks.language_model.vocabulary.Vocabulary`. Its end-of-text token follows
    each document."""

    def __init__(self, tokenizer: Any) -> None:
        self.tokenizer = tokenizer
        self.size = len(tokenizer)
        self.digest: str | None = tokenizer_digest(tokenizer)

    def encode_documents(self, documents: Iterable[bytes]) -> array[int]:
        """See `tasks.language_model.vocabulary.Vocabulary`."""
        end = self.tokenizer.eos_token_id
        tokens = array("i")
        for document in documents:
            parts = _parts_of(document.decode(errors="replace"))
            for ids in self.tokenizer(parts, add_special_tokens=False)["input_ids"]:
                tokens.extend(ids)
            if end is not None:
                tokens.append(end)
        return tokens

    def decode(self, tokens: Sequence[int]) -> str:
        """The text of `tokens`, with the special ones spelt out."""
        return str(self.tokenizer.decode(tokens))

    def count_bytes(self, tokens: Sequence[int]) -> int:
        """See `tasks.language_model.vocabulary.Vocabulary`."""
        return len(self.tokenizer.decode(tokens, skip_special_tokens=True).encode())


def _parts_of(text: str) -> list[str]:
    parts, start = [], 0
    while len(text) - start > _MAX_CHARS:
        end = text.rfind("\n", start, start + _MAX_CHARS) + 1
        end = end or start + _MAX_CHARS
        parts.append(text[start:end])
        start = end
    return [*parts, text[start:]]


def vocabulary_of(config: LanguageModelConfig) -> Vocabulary:
    """The tokens that `config` names, by whichever key. Raises UserError."""
    if config.pretrained is not None:
        return load_pretrained_vocabulary(config)
    if config.tokenizer is None:
        return load_vocabulary(config.vocabulary)
    if Path(config.tokenizer).is_file() or config.tokenizer.endswith(".json"):
        raise ConfigError(f"task.tokenizer names the file {config.tokenizer}: name the tokenizer's folder")
    try:
        # A tokenizer on the hub need not come with a model.
        return PretrainedVocabulary(read_tokenizer(config.tokenizer, "main", needed="tokenizer_config.json"))
    except ConfigError as error:
        raise ConfigError(str(error).replace("task.pretrained", "task.tokenizer")) from None


def load_pretrained_vocabulary(config: LanguageModelConfig) -> PretrainedVocabulary:
    """The tokens of `config.pretrained`. Raises ConfigError, also if the model cannot read a whole window."""
    assert config.pretrained is not None
    tokenizer = load_tokenizer(config.pretrained, config.revision)
    max_tokens = max_tokens_of(config.pretrained, config.revision, tokenizer)
    if config.window_tokens > max_tokens:
        raise ConfigError(
            f"{config.pretrained} reads at most {max_tokens} tokens: lower task.window_tokens ({config.window_tokens})"
        )
    return PretrainedVocabulary(tokenizer)
