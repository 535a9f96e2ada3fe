"""A trained tagger, for `evaluate` and `predict`.

Axes of arrays: N sentences, E kinds of entities.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from p2pcodistill.errors import ConfigError, DataError
from p2pcodistill.metrics.classification import f1_score
from p2pcodistill.metrics.clusters import score_groups
from p2pcodistill.metrics.intervals import Array, bootstrap
from p2pcodistill.metrics.scores import Estimate, Scores, proportion
from p2pcodistill.training.config.token_classification import TokenClassificationConfig
from p2pcodistill.training.data.batches import row_batches
from p2pcodistill.training.tasks.pretrained import load_saved_network
from p2pcodistill.training.tasks.saved import PREDICTION, PredictedRows, with_groups
from p2pcodistill.training.tasks.token_classification.conll import read_conll_words
from p2pcodistill.training.tasks.token_classification.sentences import (
    WORD,
    Sentence,
    is_conll,
    list_in,
    open_sentences,
    read_sentences,
    sentence_files,
    words_column,
)
from p2pcodistill.training.tasks.token_classification.tagger import (
    KIND,
    Tagger,
    TokenizedSentences,
    count_entities,
    entity_metrics,
    load_word_tokenizer,
)
from p2pcodistill.training.tasks.token_classification.tags import entities_in

_BATCH_ROWS = 256


class SavedTagger:
    """Implements `tasks.saved.SavedModel`."""

    def __init__(self, config: TokenClassificationConfig, path: Path, device: torch.device) -> None:
        """Raises ConfigError."""
        self._config, self._device = config.model_copy(update={"group_column": None}), device
        self._group = config.group_column
        network = load_saved_network(path, KIND, config.pretrained, config.revision)
        if tuple(tag for _, tag in sorted(network.config.id2label.items())) != config.tags:
            raise ConfigError(
                f"{path} was trained with other task.entities: list the same, in the same order"
            )
        self._model = Tagger(network).to(device).eval()
        self._tokenizer, self._max_tokens = load_word_tokenizer(str(path), config)

    def evaluate(self, data: Sequence[Path], advance: Callable[[int], None]) -> Scores:
        """See `SavedModel`. An entity is right if its kind and both its ends are."""
        config, files = self._config, sentence_files(data) if self._group else []
        tables = (None if is_conll(path, config) else open_sentences(path, config) for path in files)
        config = with_groups(config, self._group, tables)
        kinds, sentences = config.entities, read_sentences(data, config)
        counts, losses, keys = [], [], list[int]()
        while batch := list(islice(sentences, _BATCH_ROWS)):
            predicted, judged = TokenizedSentences(batch, self._tokenizer, self._max_tokens).tag(
                self._model, self._device
            )
            counts.append(count_entities(batch, predicted, len(kinds)))
            keys += (sentence.key for sentence in batch)
            losses.append(judged.totals_N3)
            advance(len(batch))
        columns = np.concatenate(counts), np.concatenate(losses)
        if not columns[0][..., 2].any():
            raise DataError(
                f"{', '.join(map(str, data))}: there are no entities to evaluate on: name other data"
            )
        return score_groups(self._score, columns, keys if config.group_column else (), self._group)

    def _score(self, counts_NE3: Array, losses_N3: Array) -> Scores:
        kinds, totals_E3, counts_N3 = self._config.entities, counts_NE3.sum(0), counts_NE3.sum(1)
        metrics = {name: _estimate(counts_N3, name) for name in ("f1", "precision", "recall")}
        metrics["loss"] = bootstrap(losses_N3, lambda sums: sums[0] / sums[2])
        by_kind = {
            kind: _of_kind(*row) for kind, row in zip(kinds, totals_E3.tolist(), strict=True) if any(row)
        }
        note = (
            f"The {len(counts_N3)} sentences have {counts_N3[:, 2].sum()} entities. Only exact matches count."
        )
        return Scores(len(counts_N3), metrics, by_kind, notes=(note,))

    def predict(self, data: Sequence[Path]) -> Iterator[PredictedRows]:
        """See `SavedModel`. `prediction` lists a row's entities as JSON, with their ends in characters if the row has plain
        text, and else in words. For these, `predicted_tags` has the tag of each."""
        for path in sentence_files(data):
            if is_conll(path, self._config):
                sentences = read_conll_words(path, self._config)
                while batch := list(islice(sentences, _BATCH_ROWS)):
                    yield PredictedRows(
                        {"tokens": [" ".join(words) for words in batch]}, self._of_words(batch)
                    )
            else:
                yield from self._predict_table(path)

    def _predict_table(self, path: Path) -> Iterator[PredictedRows]:
        table = open_sentences(path, self._config)
        words = words_column(table, self._config)
        column = table.find(words or self._config.text_column, "task.text_column")
        for batch in row_batches(table):
            cells = [(cell, row, column) for cell, row in zip(batch.cells(column), batch.rows, strict=True)]
            if words:
                yield PredictedRows(batch.columns, self._of_words([list_in(table, *cell) for cell in cells]))
            else:
                yield PredictedRows(
                    batch.columns, self._of_texts([table.as_written(*cell) for cell in cells])
                )

    def _of_words(self, sentences: Sequence[Sequence[str]]) -> dict[str, list[Any]]:
        found, tags = [], []
        for words, classes in zip(sentences, self._tag(sentences), strict=True):
            entities = [
                (" ".join(words[start:end]), kind, start, end) for kind, start, end in entities_in(classes)
            ]
            found.append(self._listed(entities) if words else None)
            tags.append(" ".join(self._config.tags[number] for number in classes) or None)
        return {PREDICTION: found, "predicted_tags": tags}

    def _of_texts(self, texts: Sequence[str]) -> dict[str, list[Any]]:
        matches = [list(WORD.finditer(text)) for text in texts]
        found = []
        for text, words, classes in zip(
            texts, matches, self._tag([[word[0] for word in row] for row in matches]), strict=True
        ):
            spans = [
                (kind, words[start].start(), words[end - 1].end())
                for kind, start, end in entities_in(classes)
            ]
            found.append(
                self._listed([(text[start:end], kind, start, end) for kind, start, end in spans])
                if words
                else None
            )
        return {PREDICTION: found}

    def _listed(self, entities: Sequence[tuple[str, int, int, int]]) -> str:
        kinds = self._config.entities
        listed = [
            {"text": text, "entity": kinds[kind], "start": start, "end": end}
            for text, kind, start, end in entities
        ]
        return json.dumps(listed, ensure_ascii=False)

    def _tag(self, sentences: Sequence[Sequence[str]]) -> list[list[int]]:
        untagged = [Sentence(words or [""], [0] * max(1, len(words))) for words in sentences]
        predicted, _ = TokenizedSentences(untagged, self._tokenizer, self._max_tokens).tag(
            self._model, self._device
        )
        return [classes[: len(words)] for words, classes in zip(sentences, predicted, strict=True)]


def _estimate(counts_N3: NDArray[Any], name: str) -> Estimate:
    return bootstrap(counts_N3, lambda sums: entity_metrics(sums)[name])


def _of_kind(num_right: int, num_predicted: int, num_true: int) -> dict[str, Estimate]:
    shares = {"precision": num_predicted, "recall": num_true}
    f1 = f1_score(num_right, num_predicted + num_true - 2 * num_right)
    return {"f1": f1} | {name: proportion(num_right, count) for name, count in shares.items() if count}


load = SavedTagger
