"""A trained click-through model on new files. Rows to predict for may lack the label, as Criteo's test set does."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray
from safetensors import SafetensorError
from safetensors.torch import load_file

from p2pcodistill.core.diagnostics import warn
from p2pcodistill.errors import ConfigError, DataError
from p2pcodistill.metrics.classification import score_classes
from p2pcodistill.metrics.scores import Scores
from p2pcodistill.training.config.clicks import ClicksConfig
from p2pcodistill.training.tasks.clicks.files import (
    NUM_CHECKED_ROWS,
    Clicks,
    click_files,
    parse_clicks,
    read_clicks,
    rows_in,
)
from p2pcodistill.training.tasks.clicks.rows import NAMES, NUM_CATEGORIES, NUM_COLUMNS, fault_of, parse_row
from p2pcodistill.training.tasks.clicks.task import ClickNetwork
from p2pcodistill.training.tasks.saved import PredictedRows, class_columns, with_gaps

_CLASSES = ("0", "1")
_BATCH_ROWS = 1024


class SavedClickModel:
    """Implements `tasks.saved.SavedModel`."""

    def __init__(self, config: ClicksConfig, path: Path, device: torch.device) -> None:
        """Raises ConfigError if the weights do not fit `config`."""
        self._config, self._device = config, device
        self._network = ClickNetwork(config)
        try:
            self._network.load_state_dict(load_file(path))
        except SafetensorError, RuntimeError:
            raise ConfigError(f"{path} is corrupted, or not the model of this run: copy it again") from None
        self._network.to(device).eval()

    def predict(self, data: Sequence[Path]) -> Iterator[PredictedRows]:
        """See `SavedModel`. If malformed rows are skipped, they have no prediction."""
        num_malformed = 0
        for file in click_files(data):
            has_labels, rows = _has_labels(file), rows_in(file)
            names = NAMES if has_labels else NAMES[1:]
            while batch := list(islice(rows, _BATCH_ROWS)):
                usable = [
                    self._usable(row.partition("\t")[2] if has_labels else row, file, line)
                    for line, row in batch
                ]
                is_usable = [row is not None for row in usable]
                num_malformed += is_usable.count(False)
                clicks = parse_clicks(
                    ((file, 0, row) for row in usable if row), num_buckets=self._config.num_buckets
                )
                cells = [row.split("\t", len(names) - 1) for _, row in batch]
                columns = zip(*(row + [""] * (len(names) - len(row)) for row in cells), strict=True)
                added = class_columns(self._probabilities(clicks), _CLASSES)
                yield PredictedRows(dict(zip(names, columns, strict=True)), with_gaps(added, is_usable))
        if num_malformed:
            warn(f"{num_malformed} row(s) are malformed, and have no prediction")

    def evaluate(self, data: Sequence[Path], advance: Callable[[int], None]) -> Scores:
        """See `SavedModel`."""
        config = self._config
        clicks = read_clicks(
            click_files(data), num_buckets=config.num_buckets, malformed_rows=config.malformed_rows
        )
        parts = []
        for chosen in np.split(np.arange(len(clicks)), range(_BATCH_ROWS, len(clicks), _BATCH_ROWS)):
            parts.append(self._probabilities(clicks.take(chosen)))
            advance(len(chosen))
        return score_classes(np.concatenate(parts), clicks.labels_N, _CLASSES)

    def _usable(self, inputs: str, file: Path, line: int) -> str | None:
        """A well-formed row with these `inputs` and any label; None if it is to be skipped. Raises DataError."""
        row = f"0\t{inputs}"
        num_missing = NUM_COLUMNS - 1 - row.count("\t")
        if self._config.malformed_rows == "pad" and 0 < num_missing <= NUM_CATEGORIES:
            row += "\t" * num_missing
        if parse_row(row) is not None:
            return row
        if self._config.malformed_rows == "skip":
            return None
        raise DataError(
            f"{file}, line {line}: {fault_of(row)}: fix it, or add --set task.malformed_rows=skip"
        )

    @torch.no_grad()
    def _probabilities(self, clicks: Clicks) -> NDArray[np.float32]:
        inputs = (torch.from_numpy(part).to(self._device) for part in (clicks.dense_ND, clicks.buckets_NK))
        probabilities_B2: NDArray[np.float32] = self._network(*inputs).softmax(1).cpu().numpy()
        return probabilities_B2


def _has_labels(file: Path) -> bool:
    """Rows with a column less may also have lost a tab at their end. Then they all begin with a label."""
    first = [row.split("\t") for _, row in islice(rows_in(file), NUM_CHECKED_ROWS)]
    return any(len(cells) >= NUM_COLUMNS for cells in first) or all(cells[0] in _CLASSES for cells in first)


load = SavedClickModel
