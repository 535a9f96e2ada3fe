"""The tokens of a language model: bytes, or word pieces (Anil et al. 2018, section 3.1).

Word pieces are merges of bytes: byte-level BPE from the `tokenizers` library, which is optional and only imported when
needed. So they are invertible: `decode(encode(text)) == text` for every text. Six special tokens follow the pieces: start
and end of a sentence, start and end of a paragraph, end of a document, and out of vocabulary. They mark structure, and
decoding leaves them out. Only bytes that are not valid UTF-8 are out of vocabulary.

A vocabulary's file is a `tokenizer.json` as the library writes it, with the pieces alone. All sites of a run need the same
one: the model carries its digest (`tasks.language_model.task`), so that sites with different ones refuse each other's
checkpoints.
"""

from __future__ import annotations

import hashlib
import json
import re
from array import array
from collections.abc import Iterable, Iterator, Sequence
from enum import IntEnum
from itertools import pairwise
from pathlib import Path
from typing import Any, Protocol

from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.core.files.encoding import declared_encoding, to_utf8
from p2pcodistill.errors import DataError, install_command

NUM_BYTE_VALUES = 256
MAX_VOCABULARY_FILE_BYTES = 64 << 20
_REPLACEMENT = "\ufffd"
_BATCH_DOCUMENTS = 256
_BATCH_RUNS = 1 << 14

# A sentence ends after an end mark, closing quotes or brackets, and white space; a paragraph ends after blank lines. Both
# patterns take linear time for any text.
_SENTENCE_END = re.compile(r"(?<=[.!?…])[\"'”’)\]]*\s+")
_PARAGRAPH_END = re.compile(r"\n[^\S\n]*\n\s*")
# Options of a model that choose pieces at random, or that add to or replace text. The library may crash on some of them.
_ALTERING_OPTIONS = (
    "dropout",
    "continuing_subword_prefix",
    "end_of_word_suffix",
    "unk_token",
    "fuse_unk",
    "byte_fallback",
)
_UNDECODABLE = re.compile("([\ud800-\udfff])")


class SpecialToken(IntEnum):
    """The tokens after the last piece, in this order."""

    START_OF_SENTENCE = 0
    END_OF_SENTENCE = 1
    START_OF_PARAGRAPH = 2
    END_OF_PARAGRAPH = 3
    END_OF_DOCUMENT = 4
    OUT_OF_VOCABULARY = 5


MIN_SIZE = NUM_BYTE_VALUES + len(SpecialToken)


class Vocabulary(Protocol):
    """Encodes text. `digest` identifies the vocabulary; None stands for bytes, which are the same everywhere."""

    size: int
    digest: str | None

    def encode_documents(self, documents: Iterable[bytes]) -> array[int]:
        """The tokens of texts in UTF-8, one after another."""

    def decode(self, tokens: Sequence[int]) -> str:
        """The text that `tokens` stand for."""

    def count_bytes(self, tokens: Sequence[int]) -> int:
        """The length in UTF-8 of the text that `tokens` stand for."""


class ByteVocabulary:
    """Each byte is a token."""

    size = NUM_BYTE_VALUES
    digest: str | None = None

    def encode_documents(self, documents: Iterable[bytes]) -> array[int]:
        """See `Vocabulary`."""
        return array("B", b"".join(documents))

    def decode(self, tokens: Sequence[int]) -> str:
        """See `Vocabulary`."""
        return bytes(tokens).decode(errors="replace")

    def count_bytes(self, tokens: Sequence[int]) -> int:
        """See `Vocabulary`."""
        return len(tokens)


class WordPieces:
    """Trained pieces, followed by the special tokens."""

    def __init__(self, tokenizer: Any, digest: str) -> None:
        """`tokenizer` is a `tokenizers.Tokenizer`. To get one, see `load_vocabulary` and `vocabulary_training`."""
        self._tokenizer = tokenizer
        self._num_pieces: int = tokenizer.get_vocab_size(with_added_tokens=False)
        self.size = self._num_pieces + len(SpecialToken)
        self.digest: str | None = digest

    def special(self, token: SpecialToken) -> int:
        """The id of a special token."""
        return self._num_pieces + token

    def decode(self, tokens: Sequence[int]) -> str:
        """The text of tokens, with U+FFFD for anything out of vocabulary."""
        parts: list[str] = []
        pieces: list[int] = []
        for token in [*tokens, self.special(SpecialToken.OUT_OF_VOCABULARY)]:
            if token < self._num_pieces:
                pieces.append(token)
            elif token == self.special(SpecialToken.OUT_OF_VOCABULARY):
                parts.append(self._tokenizer.decode(pieces, skip_special_tokens=False))
                pieces = []
        return _REPLACEMENT.join(parts)

    def encode_documents(self, documents: Iterable[bytes]) -> array[int]:
        """See `Vocabulary`. Bytes that are not UTF-8 are out of vocabulary."""
        texts = [document.decode(errors="surrogateescape") for document in documents]
        tokens = array("i")
        for start in range(0, len(texts), _BATCH_DOCUMENTS):
            tokens.extend(self._encode(texts[start : start + _BATCH_DOCUMENTS]))
        return tokens

    def count_bytes(self, tokens: Sequence[int]) -> int:
        """See `Vocabulary`."""
        return len(self.decode(tokens).encode())

    def to_json(self) -> str:
        """The pieces, without the special tokens, as the `tokenizers` library writes them."""
        return str(self._tokenizer.to_str())

    def _encode_runs(self, runs: Sequence[str]) -> Iterator[list[int]]:
        """The pieces of each run. Not all at once: what the tokenizer returns is many times as large as the text."""
        for start in range(0, len(runs), _BATCH_RUNS):
            batch = runs[start : start + _BATCH_RUNS]
            for encoding in self._tokenizer.encode_batch_fast(batch, add_special_tokens=False):
                yield encoding.ids

    def _encode(self, texts: Sequence[str]) -> array[int]:
        documents = [
            [
                [decodable_runs(sentence) for sentence in split_sentences(part)]
                for part in split_paragraphs(text)
            ]
            for text in texts
        ]
        runs = [
            run
            for paragraphs in documents
            for sentences in paragraphs
            for sentence in sentences
            for run in sentence
        ]
        encoded = self._encode_runs(runs)
        special = {token: self.special(token) for token in SpecialToken}
        tokens = array("i")
        for paragraphs in documents:
            for sentences in paragraphs:
                tokens.append(special[SpecialToken.START_OF_PARAGRAPH])
                for sentence in sentences:
                    tokens.append(special[SpecialToken.START_OF_SENTENCE])
                    tokens.extend(next(encoded))
                    for _ in sentence[1:]:
                        tokens.append(special[SpecialToken.OUT_OF_VOCABULARY])
                        tokens.extend(next(encoded))
                    tokens.append(special[SpecialToken.END_OF_SENTENCE])
                tokens.append(special[SpecialToken.END_OF_PARAGRAPH])
            tokens.append(special[SpecialToken.END_OF_DOCUMENT])
        return tokens


def split_paragraphs(text: str) -> Iterator[str]:
    """Split `text` after blank lines. Joined, the parts are the text again."""
    return _split_behind(_PARAGRAPH_END, text)


def split_sentences(paragraph: str) -> Iterator[str]:
    """Split `paragraph` after sentences and their white space. Joined, the parts are the paragraph again."""
    return _split_behind(_SENTENCE_END, paragraph)


def _split_behind(boundary: re.Pattern[str], text: str) -> Iterator[str]:
    ends = [0, *(match.end() for match in boundary.finditer(text)), len(text)]
    return (text[start:end] for start, end in pairwise(ends) if start < end)


def decodable_runs(sentence: str) -> list[str]:
    """The text between the lone surrogates of `sentence`: at least one run; runs may be empty."""
    return _UNDECODABLE.split(sentence)[::2]


# --- files ---------------------------------------------------------------------------------------------------


def load_vocabulary(path: Path | None) -> Vocabulary:
    """The word pieces in the file `path`, or bytes if it is None.

    Raises DataError if the file is missing or not such a vocabulary, or if the library is missing.
    """
    return ByteVocabulary() if path is None else parse_vocabulary(read_vocabulary_file(path), str(path))


def parse_vocabulary(content: bytes, source: str) -> WordPieces:
    """The word pieces in the `content` of a file, which messages call `source`. Raises DataError like `load_vocabulary`."""
    tokenizers = import_tokenizers()
    try:
        _require_invertible(json.loads(content))
        tokenizer = tokenizers.Tokenizer.from_str(content.decode())
    except Exception:  # the library raises plain Exception
        raise DataError(
            f"{source} is not a vocabulary: create one with `p2pcodistill vocabulary train`"
        ) from None
    return WordPieces(tokenizer, digest_of(content))


def read_vocabulary_file(path: Path) -> bytes:
    """Read a vocabulary's file, as UTF-8. Raises DataError if there is none, or if it is too large to be one."""
    try:
        with path.open("rb") as file:
            content = file.read(MAX_VOCABULARY_FILE_BYTES + 1)
    except FileNotFoundError:
        raise DataError(
            f"no vocabulary {path}: create one with `p2pcodistill vocabulary train`, the same for all sites"
        ) from None
    except OSError as error:
        raise DataError(f"cannot read {path}: {error.strerror}") from None
    if len(content) > MAX_VOCABULARY_FILE_BYTES:
        raise DataError(
            f"{path} is larger than {MAX_VOCABULARY_FILE_BYTES >> 20} MiB: it is not a vocabulary"
        )
    return to_utf8(content, path) if declared_encoding(content)[0] else content


def keep_vocabulary(path: Path, kept: Path) -> None:
    """Copy a run's vocabulary to `kept` in the run folder, or check that it is still the one there. Raises DataError."""
    content = read_vocabulary_file(path)
    if not kept.exists():
        write_durably(kept, content)
    elif read_vocabulary_file(kept) != content:
        raise DataError(
            f"{path} is not the vocabulary that this run started with, which is kept in {kept}: restore it, or choose "
            "another run folder"
        )


def _require_invertible(table: Any) -> None:
    """Raise ValueError unless `table` describes byte-level pieces, and nothing that would alter text."""
    pieces = table["model"]["vocab"]
    alphabet = import_tokenizers().pre_tokenizers.ByteLevel.alphabet()
    fits = (
        table["model"]["type"] == "BPE"
        and table["pre_tokenizer"]["type"] == table["decoder"]["type"] == "ByteLevel"
        and table["pre_tokenizer"]["add_prefix_space"] is False
        and not any(
            table.get(key)
            for key in ("normalizer", "post_processor", "truncation", "padding", "added_tokens")
        )
        and not any(table["model"].get(key) for key in _ALTERING_OPTIONS)
        and sorted(pieces.values()) == list(range(len(pieces)))
        and all(character in pieces for character in alphabet)
    )
    if not fits:
        raise ValueError("not byte-level pieces")


def digest_of(content: bytes) -> str:
    """The SHA-256 of a vocabulary's file, which identifies it."""
    return hashlib.sha256(content).hexdigest()


def import_tokenizers() -> Any:
    """Import the `tokenizers` library. Raises DataError if it is missing."""
    try:
        import tokenizers
    except ImportError:
        raise DataError(
            f"word pieces need the tokenizers library: {install_command('language-model')}"
        ) from None
    return tokenizers
