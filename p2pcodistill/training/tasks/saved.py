"""What `evaluate` and `predict` need of a task: the function `load(config, path, device) -> SavedModel` in `saved.py` of its
folder; see `tasks.folder.SavedModule`.

Axes of arrays: B rows of a batch, K classes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol, runtime_checkable

import numpy as np
from numpy.typing import NDArray

from p2pcodistill.assembly.config.tasks.base import DataSource
from p2pcodistill.metrics.scores import Scores
from p2pcodistill.metrics.thresholds import chosen_classes
from p2pcodistill.training.data.formats.base import Table

PREDICTION = "prediction"
LABEL_SEPARATOR = "; "


@dataclass(frozen=True, slots=True)
class PredictedRows:
    """Some consecutive rows of the input with their predictions. Both parts have a column's cells by its name."""

    given: Mapping[str, Sequence[Any]]
    """All columns of the input, unchanged; for a folder of pictures, their paths."""
    added: Mapping[str, Sequence[Any]]
    """`prediction`, and any probabilities: plain texts and numbers, or None for a row without a prediction."""


class SavedModel(Protocol):
    """A trained model with the readers of its task. Both methods raise DataError for data that they cannot use."""

    def predict(self, data: Sequence[Path]) -> Iterator[PredictedRows]:
        """Predictions for every row of `data`, in order, a batch at a time, so that memory does not grow with the rows.
        Labels are not needed."""

    def evaluate(self, data: Sequence[Path], advance: Callable[[int], None]) -> Scores:
        """The metrics on all of `data`; see `metrics/`. `advance` is told how many more rows are done."""


@runtime_checkable
class SavedClassifier(Protocol):
    """A `SavedModel` that may predict the probabilities of classes."""

    @property
    def classes(self) -> Sequence[str]:
        """These, in the order of its outputs; none if it predicts something else."""


def with_groups[Config: DataSource](
    config: Config, column: str | None, tables: Iterable[Table | None]
) -> Config:
    """`config` with this `group_column` if all `tables` have it, which new data need not. None stands for other data."""
    has_all = column is not None and all(table is not None and table.has(column) for table in tables)
    return config.model_copy(update={"group_column": column}) if has_all else config


def class_columns(
    probabilities_BK: NDArray[np.floating[Any]], classes: Sequence[str], threshold: float | None = None
) -> dict[str, list[Any]]:
    """The columns `prediction` and `probability_CLASS` of a classifier; for the `threshold`, see `chosen_classes`."""
    predictions = [classes[index] for index in chosen_classes(probabilities_BK, threshold).tolist()]
    return {PREDICTION: predictions, **_probability_columns(probabilities_BK, classes)}


def label_columns(
    probabilities_BK: NDArray[np.floating[Any]], classes: Sequence[str]
) -> dict[str, list[Any]]:
    """The same if a row can have several labels. `prediction` lists those with a probability of at least one half."""
    predictions = [
        LABEL_SEPARATOR.join(name for name, is_chosen in zip(classes, row, strict=True) if is_chosen)
        for row in (probabilities_BK >= 0.5).tolist()
    ]
    return {PREDICTION: predictions, **_probability_columns(probabilities_BK, classes)}


def with_gaps(columns: Mapping[str, Sequence[Any]], has_cell: Sequence[bool]) -> dict[str, list[Any]]:
    """`columns`, which only have cells for some rows, with None for the others."""
    sources = {name: iter(cells) for name, cells in columns.items()}
    return {name: [next(cells) if has else None for has in has_cell] for name, cells in sources.items()}


def _probability_columns(
    probabilities_BK: NDArray[np.floating[Any]], classes: Sequence[str]
) -> dict[str, list[Any]]:
    rounded_KB = probabilities_BK.astype(np.float64).round(6).T.tolist()
    return {f"probability_{name}": column for name, column in zip(classes, rounded_KB, strict=True)}
