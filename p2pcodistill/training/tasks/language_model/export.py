"""Writes a Hugging Face model that was trained from scratch as a folder that `from_pretrained` loads, with a tokenizer."""

from __future__ import annotations

import copy
from pathlib import Path
from typing import Any

from torch import nn

from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.core.diagnostics import warn
from p2pcodistill.training.tasks.fine_tuning.hub import import_transformers
from p2pcodistill.training.tasks.language_model.pretrained import PretrainedVocabulary
from p2pcodistill.training.tasks.language_model.vocabulary import (
    NUM_BYTE_VALUES,
    SpecialToken,
    Vocabulary,
    WordPieces,
    import_tokenizers,
)
from p2pcodistill.training.tasks.model_folder import describe_model
from p2pcodistill.training.tasks.pretrained import save_network, tokenizer_digest

_PRINTABLE = frozenset(
    [*range(ord("!"), ord("~") + 1), *range(ord("¡"), ord("¬") + 1), *range(ord("®"), ord("ÿ") + 1)]
)
"""The bytes that a byte-level tokenizer spells as the characters with their numbers."""
_PADDING = "<|padding|>"
_OTHER_TOKENIZER = (
    "For this architecture, AutoTokenizer splits text otherwise than the model's tokenizer does. Load the tokenizer with "
    "`transformers.PreTrainedTokenizerFast.from_pretrained(folder)`, and pass it to `pipeline` as `tokenizer`."
)


def save_new_model(
    config: LanguageModelConfig, vocabulary: Vocabulary, model: nn.Module, folder: Path
) -> None:
    """Write `model` and a tokenizer for its `vocabulary` into an empty `folder`."""
    tokenizer = _as_tokenizer(vocabulary)
    network: Any = copy.copy(model.network)  # the same weights, with settings of its own
    network.config, network.generation_config = copy.deepcopy((network.config, network.generation_config))
    for settings in (network.config, network.generation_config):
        settings.bos_token_id, settings.eos_token_id = tokenizer.bos_token_id, tokenizer.eos_token_id
    save_network(network, tokenizer, folder, config.name, is_new=True)
    if not _is_found_by_library(tokenizer, folder):
        warn(_OTHER_TOKENIZER)
        with (folder / "README.md").open("a", encoding="utf-8") as card:
            card.write(f"\n{_OTHER_TOKENIZER}\n")
    names = {"architecture": network.config.model_type}  # in place of the site's paths
    if config.tokenizer is not None and Path(config.tokenizer).is_absolute():
        names["tokenizer"] = Path(config.tokenizer).name
    describe_model(folder, config.model_copy(update=names))


def _is_found_by_library(tokenizer: Any, folder: Path) -> bool:
    """Whether AutoTokenizer loads `tokenizer` from `folder`. For a few types, such as qwen2, it insists on their class."""
    try:
        found = import_transformers().AutoTokenizer.from_pretrained(folder, trust_remote_code=False)
        return tokenizer_digest(found) == tokenizer_digest(tokenizer)
    except Exception:  # that class may fail in any way, which must not cost the model
        return False


def _as_tokenizer(vocabulary: Vocabulary) -> Any:
    if isinstance(vocabulary, PretrainedVocabulary):
        return vocabulary.tokenizer
    tokenizer, roles = _of_word_pieces(vocabulary) if isinstance(vocabulary, WordPieces) else _of_bytes()
    return import_transformers().PreTrainedTokenizerFast(
        tokenizer_object=tokenizer, model_input_names=["input_ids", "attention_mask"], **roles
    )


def _of_bytes() -> tuple[Any, dict[str, str]]:
    """A tokenizer whose ids are the bytes of UTF-8, and its special tokens. The byte 0, which no text has, pads."""
    tokenizers = import_tokenizers()
    others = [byte for byte in range(NUM_BYTE_VALUES) if byte not in _PRINTABLE]
    pieces = {chr(byte): byte for byte in _PRINTABLE} | {_PADDING: 0}
    pieces |= {chr(NUM_BYTE_VALUES + index): byte for index, byte in enumerate(others) if byte}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE(pieces, []))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    tokenizer.decoder = tokenizers.decoders.ByteLevel()
    return tokenizer, {"pad_token": _PADDING}


def _of_word_pieces(vocabulary: WordPieces) -> tuple[Any, dict[str, str]]:
    """A tokenizer with the ids of `vocabulary`, and its special tokens. A prompt opens a paragraph and a sentence."""
    tokenizers = import_tokenizers()
    tokenizer = tokenizers.Tokenizer.from_str(vocabulary.to_json())
    names = {token: f"<|{token.name.lower()}|>" for token in SpecialToken}
    tokenizer.add_special_tokens([*names.values()])
    opening = (SpecialToken.START_OF_PARAGRAPH, SpecialToken.START_OF_SENTENCE)
    tokenizer.post_processor = tokenizers.processors.TemplateProcessing(
        single=[*(names[token] for token in opening), "$A"],
        special_tokens=[(names[token], vocabulary.special(token)) for token in opening],
    )
    end = names[SpecialToken.END_OF_DOCUMENT]
    return tokenizer, {"eos_token": end, "pad_token": end}
