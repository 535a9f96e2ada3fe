"""An encoder that tags words: each word's first piece stands for it, and long sentences are read in parts.

Axes of tensors: N sentences, B of a batch, T tokens, W words, K tags, E kinds of entities.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from p2pcodistill.errors import ConfigError
from p2pcodistill.training.config.token_classification import TokenClassificationConfig
from p2pcodistill.training.tasks.fine_tuning.network_model import NetworkModel
from p2pcodistill.training.tasks.fine_tuning.sequences import Judged, Labelled, Sequences, at_places, judge
from p2pcodistill.training.tasks.pretrained import load_tokenizer, max_tokens_of
from p2pcodistill.training.tasks.token_classification.sentences import Sentence
from p2pcodistill.training.tasks.token_classification.tags import entities_in

KIND = "AutoModelForTokenClassification"
_SENTENCES_AT_ONCE = 1024


class Tagger(NetworkModel):
    """Called with `sequences.Inputs`; returns logits_BWK."""

    def forward(self, tokens_BT: Tensor, mask_BT: Tensor, places_BW: Tensor) -> Tensor:
        """`places_BW` are those of the words' first pieces."""
        return at_places(self.network(input_ids=tokens_BT, attention_mask=mask_BT).logits, places_BW)


def load_word_tokenizer(name: str, config: TokenClassificationConfig) -> tuple[Any, int]:
    """The tokenizer of the model `name`, for text that is cut into words, and how many tokens are read at once. Raises
    ConfigError."""
    # Those of RoBERTa and GPT-2 would glue the words together.
    tokenizer = load_tokenizer(name, config.revision, add_prefix_space=True)
    if not tokenizer.is_fast:
        raise ConfigError(
            f"the tokenizer of {name} does not say which word a token is of: choose another model"
        )
    tokenizer.truncation_side = "right"
    return tokenizer, min(config.max_tokens, max_tokens_of(name, config.revision, tokenizer))


class TokenizedSentences:
    """`sequences` has a part of a sentence in each; `num_split` sentences have several."""

    def __init__(self, sentences: Sequence[Sentence], tokenizer: Any, max_tokens: int) -> None:
        self.sentences = sentences
        self.num_split = 0
        self._tokenizer, self._max_tokens = tokenizer, max_tokens
        self._parts: list[tuple[int, NDArray[np.int32]]] = []
        """Of each sequence, its sentence and the words that it has. A word of invisible characters has no token."""
        self.sequences = Sequences(self._encode(), tokenizer.pad_token_id)

    @property
    def origins(self) -> list[int]:
        """For each of `sequences`, the index of its sentence."""
        return [index for index, _ in self._parts]

    def tag(self, model: nn.Module, device: torch.device) -> tuple[list[list[int]], Judged]:
        """The class that a model in eval mode predicts for each word of each sentence, and its loss."""
        judged = judge(model, self.sequences, device)
        predicted = [[0] * len(sentence.words) for sentence in self.sentences]
        for (index, words), classes in zip(self._parts, judged.predicted, strict=True):
            for word, number in zip(words.tolist(), classes, strict=True):
                predicted[index][word] = number
        return predicted, judged

    def _encode(self) -> Iterator[Labelled]:
        for first in range(0, len(self.sentences), _SENTENCES_AT_ONCE):
            batch = self.sentences[first : first + _SENTENCES_AT_ONCE]
            encoded = self._tokenize([list(sentence.words) for sentence in batch])
            for row, sentence in enumerate(batch):
                parts = [(0, encoded["input_ids"][row], encoded.word_ids(row))]
                if len(parts[0][1]) > self._max_tokens:
                    self.num_split += 1
                    parts = list(self._split(sentence.words, encoded.word_ids(row)))
                for start, tokens, owners in parts:
                    places: dict[int, int] = {}
                    for place, word in enumerate(owners):
                        if word is not None:
                            places.setdefault(start + word, place)
                    if places:
                        self._parts.append((first + row, np.array(list(places), np.int32)))
                        yield Labelled(
                            tokens, list(places.values()), [sentence.classes[word] for word in places]
                        )

    def _split(
        self, words: Sequence[str], owners: Sequence[int | None]
    ) -> Iterator[tuple[int, list[int], list[int | None]]]:
        """Parts of about equal length that end with whole words: the first word, the tokens, and the word of each."""
        counts_W = np.bincount([word for word in owners if word is not None], minlength=len(words))
        total = int(counts_W.sum())
        room = self._max_tokens - (len(owners) - total)
        aim = total / -(-total // room)
        starts, num_tokens = [0], 0
        for word, count in enumerate(counts_W.tolist()):
            if num_tokens and (num_tokens >= aim or num_tokens + count > room):
                starts.append(word)
                num_tokens = 0
            num_tokens += count
        parts = [list(words[start:end]) for start, end in zip(starts, [*starts[1:], len(words)], strict=True)]
        encoded = self._tokenize(parts, truncation=True, max_length=self._max_tokens)
        return ((start, encoded["input_ids"][row], encoded.word_ids(row)) for row, start in enumerate(starts))

    def _tokenize(self, sentences: list[list[str]], **options: Any) -> Any:
        return self._tokenizer(sentences, is_split_into_words=True, **options)


def count_entities(
    sentences: Sequence[Sentence], predicted: Sequence[Sequence[int]], num_kinds: int
) -> NDArray[np.int32]:
    """counts_NE3: of each sentence and kind, the entities that were found with the right kind and bounds, those that were
    predicted, and those that there are."""
    counts_NE3 = np.zeros((len(sentences), num_kinds, 3), np.int32)
    for counts_E3, sentence, classes in zip(counts_NE3, sentences, predicted, strict=True):
        found, true = set(entities_in(classes)), set(entities_in(sentence.classes))
        for column, entities in enumerate((found & true, found, true)):
            for entity in entities:
                counts_E3[entity.kind, column] += 1
    return counts_NE3


def entity_metrics(counts_3: NDArray[Any]) -> dict[str, float]:
    """F1, precision and recall from sums of `count_entities`; 0 where there is nothing to divide by."""
    right, predicted, true = map(float, counts_3)
    return {
        "f1": 2 * right / max(1, predicted + true),
        "precision": right / max(1, predicted),
        "recall": right / max(1, true),
    }
