"""A trained classifier of texts on new files.

Axes of arrays: B texts of a batch, N all of them, K classes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from p2pcodistill.core.diagnostics import warn
from p2pcodistill.errors import ConfigError
from p2pcodistill.metrics.classification import score_classes, score_labels
from p2pcodistill.metrics.clusters import score_groups
from p2pcodistill.metrics.scores import Scores
from p2pcodistill.migrations.run_folder import task_of_classifier
from p2pcodistill.training.config.text_classification import USUAL_MAX_TOKENS, TextClassificationConfig
from p2pcodistill.training.data.batches import row_batches
from p2pcodistill.training.data.labelled_texts import RowKeys, labelled_rows
from p2pcodistill.training.data.tables import open_table, table_files
from p2pcodistill.training.tasks.confinement import ADAPTER_CONFIG, CONFIG, refuse_links
from p2pcodistill.training.tasks.model_folder import read_json
from p2pcodistill.training.tasks.pretrained import load_saved_network, load_tokenizer, max_tokens_of
from p2pcodistill.training.tasks.saved import PredictedRows, class_columns, label_columns, with_gaps
from p2pcodistill.training.tasks.text_classification.data import targets_of
from p2pcodistill.training.tasks.text_classification.network import (
    ENCODER_FOLDER,
    HEAD_FILE,
    PooledClassifier,
    TextClassifier,
)
from p2pcodistill.training.tasks.text_classification.reading import pooling_of
from p2pcodistill.training.tasks.text_classification.task import classify
from p2pcodistill.training.tasks.tokenized import TokenizedTexts

_BATCH_TEXTS = 512


class SavedTextClassifier:
    """Implements `tasks.saved.SavedModel`."""

    def __init__(self, config: TextClassificationConfig, folder: Path, device: torch.device) -> None:
        """Raises ConfigError, or MachineError if the pretrained model of adapters cannot be fetched."""
        self._config, self._device, self.classes = config, device, config.classes
        pooling = pooling_of(config)
        if (pooling == "model") == (folder / HEAD_FILE).exists():
            raise ConfigError(
                f"{folder} does not fit task.pooling = {pooling!r}, by its {HEAD_FILE}: copy the whole folder again, "
                "and do not set that key"
            )
        inner = folder if pooling == "model" else folder / ENCODER_FOLDER
        refuse_links(folder, [ENCODER_FOLDER])
        if not inner.is_dir():
            raise ConfigError(f"{inner} is missing: copy the whole folder again, with its subfolders")
        self._tokenizer = load_tokenizer(str(inner), "main")
        limit = max_tokens_of(str(inner), "main", self._tokenizer)
        self._max_tokens = min(config.max_tokens or USUAL_MAX_TOKENS, limit)
        kind = "AutoModelForSequenceClassification" if pooling == "model" else "AutoModel"
        network = load_saved_network(inner, kind, config.pretrained, config.revision)
        model = (
            TextClassifier(network)
            if pooling == "model"
            else PooledClassifier(network, pooling, len(config.classes))
        )
        model.load_head(folder)
        self._model = model.to(device).eval()
        self._num_cut = 0

    def predict(self, data: Sequence[Path]) -> Iterator[PredictedRows]:
        """See `SavedModel`. Rows without a text have no prediction."""
        config, column, num_empty = self._config, self._config.text_column, 0
        columns_of = label_columns if config.multi_label else class_columns
        for path in table_files(data):
            table = open_table(path, config.format, {"task.text_column": column})
            for batch in row_batches(table):
                cells = zip(batch.rows, batch.cells(column), strict=True)
                texts = [table.as_text(cell, row, column).strip() for row, cell in cells]
                num_empty += texts.count("")
                added = columns_of(self._probabilities([*filter(None, texts)]), config.classes)
                yield PredictedRows(batch.columns, with_gaps(added, [*map(bool, texts)]))
        if num_empty:
            warn(f"{num_empty} row(s) have no value in {column!r}, and so no prediction")
        self._warn_of_cuts()

    def evaluate(self, data: Sequence[Path], advance: Callable[[int], None]) -> Scores:
        """See `SavedModel`."""
        config, probabilities, targets = self._config, [], []
        rows = labelled_rows(data, config.model_copy(update={"data": ()}), keys := RowKeys())
        while batch := list(islice(rows, _BATCH_TEXTS)):
            texts, labels = zip(*batch, strict=True)
            probabilities.append(self._probabilities(texts))
            targets.append(targets_of(labels, config).numpy())
            advance(len(batch))
        self._warn_of_cuts()
        score = score_labels if config.multi_label else score_classes
        columns = np.concatenate(probabilities), np.concatenate(targets)
        return score_groups(partial(score, classes=config.classes), columns, keys.groups, config.group_column)

    def _probabilities(self, texts: Sequence[str]) -> NDArray[np.float32]:
        if not texts:
            return np.empty((0, len(self._config.classes)), np.float32)
        tokenized = TokenizedTexts(texts, self._tokenizer, max_tokens=self._max_tokens)
        self._num_cut += tokenized.num_cut
        logits_BK = classify(self._model, tokenized, torch.arange(len(texts), device="cpu"), self._device)
        return (logits_BK.sigmoid() if self._config.multi_label else logits_BK.softmax(1)).numpy()

    def _warn_of_cuts(self) -> None:
        if self._num_cut:
            warn(f"{self._num_cut} text(s) are cut after {self._max_tokens} tokens, as in training")
        self._num_cut = 0


load = SavedTextClassifier


def recognise(folder: Path) -> dict[str, Any] | None:
    """The task's keys, if `folder` has a classifier of texts that does not list them."""
    config, file = read_json(folder / CONFIG), folder / ADAPTER_CONFIG
    return task_of_classifier(config, read_json(file) if file.is_file() else None, str(folder))
