"""The folder of a trained table model, and how it is used on files and data frames.

Axes of arrays: B rows of a batch, N all rows, C columns of categories, K classes (1 for a number).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file

from p2pcodistill.assembly.config.tasks.table_format import simplified
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.diagnostics import warn
from p2pcodistill.errors import ConfigError, DataError
from p2pcodistill.metrics.classification import score_classes
from p2pcodistill.metrics.clusters import score_groups
from p2pcodistill.metrics.intervals import Array
from p2pcodistill.metrics.regression import score_counts, score_numbers
from p2pcodistill.metrics.scores import Scores
from p2pcodistill.metrics.survival import score_survival
from p2pcodistill.training.config.table import TableConfig
from p2pcodistill.training.data.batches import RowBatch, row_batches
from p2pcodistill.training.data.formats.base import Table
from p2pcodistill.training.data.formats.data_frames import columns_of, index_advice, index_names
from p2pcodistill.training.tasks.model_card import name_in_card
from p2pcodistill.training.tasks.model_folder import find_model, read_json
from p2pcodistill.training.tasks.saved import PREDICTION, PredictedRows, class_columns, with_gaps
from p2pcodistill.training.tasks.table.comparison import Trained
from p2pcodistill.training.tasks.table.encoding import Encoder
from p2pcodistill.training.tasks.table.exact_model import REGRESSION_FILE, WEIGHTS_FILE, Regression
from p2pcodistill.training.tasks.table.features import Features
from p2pcodistill.training.tasks.table.model import TableNetwork, embedding_rows
from p2pcodistill.training.tasks.table.sources import FrameTable, labelled_tables, tables_in
from p2pcodistill.training.tasks.table.statistics import Statistics

_FEATURES_FILE = "features.json"
_FRAME = "the data frame"
_BLANK = "have no value in any column of the model"
_INCOMPLETE = (
    "have gaps, but the model was fitted to complete cases: their predictions rest on filled-in values"
)
_UNEXPOSED = "have no exposure, and get no prediction"
_CARD = """# A model of a table

Trained by p2pcodistill. `features.json` lists the columns that it needs. To use it:

```sh
p2pcodistill predict {folder} patients.csv --out predictions.csv
```

```python
import pandas as pd
from p2pcodistill import load_table_model

model = load_table_model("{folder}")  # the path of this folder
predictions = model.{method}(pd.read_csv("patients.csv"))
```
"""


def save_table_model(network: TableNetwork, features: Features, config: TableConfig, folder: Path) -> None:
    """Write the weights with their scaling, the columns, and a card."""
    save_file(
        {name: tensor.detach().cpu() for name, tensor in network.needed_state().items()},
        folder / WEIGHTS_FILE,
    )
    describe_table_model(features, config, folder)


def describe_table_model(features: Features, config: TableConfig, folder: Path, more: str = "") -> None:
    """Write the columns of the model in `folder`, and a card that ends with `more`."""
    (folder / _FEATURES_FILE).write_text(features.model_dump_json(indent=2) + "\n", encoding="utf-8")
    method = "predict_proba" if config.classes and not config.time_column else "predict"
    card = _CARD.format(folder=name_in_card(folder), method=method) + more
    (folder / "README.md").write_text(card, encoding="utf-8")


def load_table_network(network: TableNetwork, folder: Path) -> None:
    """The inverse of `save_table_model`. Raises ConfigError if the weights are missing, or do not fit."""
    try:
        saved = load_file(folder / WEIGHTS_FILE)
    except SafetensorError, FileNotFoundError:
        saved = {}
    if {name: each.shape for name, each in saved.items()} != {
        name: each.shape for name, each in network.needed_state().items()
    }:
        raise ConfigError(
            f"{folder / WEIGHTS_FILE} is missing, corrupted or of another model: copy the whole folder again"
        )
    network.load_state_dict(saved, strict=False)


def read_features(folder: Path) -> Features:
    """The columns of the model in `folder`. Raises ConfigError."""
    return parse_model(Features, read_json(folder / _FEATURES_FILE), source=str(folder / _FEATURES_FILE))


class _Network:
    """A model that was trained by steps. Raises ConfigError if the folder is incomplete or does not fit `config`."""

    def __init__(self, features: Features, config: TableConfig, folder: Path, device: torch.device) -> None:
        with torch.random.fork_rng(devices=[]):
            network = TableNetwork(features, config, Statistics.unknown(features, config))
        load_table_network(network, folder)
        self.moments_3M = network.moments.numpy().copy()
        self._is_trained_E = (
            None if network.categories is None else network.categories.weight.detach().any(dim=1)
        )
        self._network, self._device = network.to(device).eval(), device
        self._has_classes = bool(config.classes)

    def has_category(self, column: str, category: str, code: int) -> bool:
        is_trained_E = self._is_trained_E
        return is_trained_E is not None and bool(is_trained_E[embedding_rows(torch.tensor(code))].all())

    @torch.no_grad()
    def outputs(self, numbers_BD: Array, codes_BC: Array, names: Mapping[str, Mapping[int, str]]) -> Array:
        numbers, codes = torch.from_numpy(numbers_BD), torch.from_numpy(codes_BC)
        outputs_BK: torch.Tensor = self._network(numbers.to(self._device), codes.to(self._device))
        return (outputs_BK.softmax(1) if self._has_classes else outputs_BK).cpu().numpy()


class SavedTableModel:
    """Implements `tasks.saved.SavedModel`."""

    def __init__(self, config: TableConfig, folder: Path, device: torch.device) -> None:
        """Raises ConfigError if the folder is incomplete or does not fit `config`."""
        self.config, self.folder = config, folder
        self.features = features = read_features(folder)
        is_exact = (folder / REGRESSION_FILE).exists() or bool(config.exact_keys)
        self.model = (
            Regression(features, config, folder) if is_exact else _Network(features, config, folder, device)
        )
        trained = Trained(self.model.moments_3M, self.model.has_category)
        self._encoder = Encoder(features, config, trained, is_exact=is_exact)
        self._lacks_intercept = (
            isinstance(self.model, Regression)
            and config.site_intercepts
            and not self.model.use_site_intercepts()
        )
        self._num_rows: Counter[str] = Counter()
        """Of the rows since the last warnings, how many each warning is about."""
        self.classes = () if config.time_column else config.classes
        """Those whose probabilities it predicts."""
        self.threshold: float | None = None
        """Of two classes, the second is predicted from this probability on; None: the more probable one."""

    def predict(self, data: Sequence[Path]) -> Iterator[PredictedRows]:
        """See `SavedModel`."""
        # One column is enough to find the header. `_require_in` then names all that are lacking.
        for table in tables_in(data, self.config, {"": self.features.names[0]}):
            self._require_in(table)
            for batch in row_batches(table):
                outputs_BK, is_blank_B = self._outputs(batch)
                self._num_rows[_BLANK + ", and get no prediction"] += int(is_blank_B.sum())
                has_values_B = ~is_blank_B
                if self.config.exposure_column:
                    has_values_B &= ~np.isnan(outputs_BK[:, 0])
                outputs_BK = outputs_BK[has_values_B]
                if self.classes:
                    added = class_columns(outputs_BK, self.classes, self.threshold)
                else:  # with the digits that its type has
                    added = {PREDICTION: [float(str(number)) for number in outputs_BK[:, 0]]}
                yield PredictedRows(batch.columns, with_gaps(added, has_values_B.tolist()))
        self._warn()

    def evaluate(self, data: Sequence[Path], advance: Callable[[int], None]) -> Scores:
        """See `SavedModel`."""
        *columns, groups_N = self.labelled_outputs(data, advance)
        return score_groups(self._score, columns, groups_N, self.config.group_column)

    def _score(self, outputs_NK: Array, labels_N: Array, times_N: Array) -> Scores:
        if self.config.time_column:
            return score_survival(outputs_NK[:, 0], times_N, labels_N > 0)
        if self.classes:
            return score_classes(outputs_NK, labels_N, self.classes, self.threshold)
        return (score_counts if self.config.chosen_family == "poisson" else score_numbers)(
            outputs_NK[:, 0], labels_N
        )

    def labelled_outputs(
        self, data: Sequence[Path], advance: Callable[[int], None]
    ) -> tuple[Array, Array, Array, Array]:
        """The outputs_NK for the rows of `data` that a fit would use, their labels, their times or 0, and the keys of their
        groups if all tables have these. Raises UserError."""
        self._require_intercept()
        config, encoder = self.config, self._encoder
        outputs = [np.empty((0, len(self.classes) or 1), np.float32)]
        labels: list[Array] = [np.empty(0, np.float32)]
        times: list[Array] = [np.empty(0, np.float32)]
        groups, group = [np.empty(0, np.uint64)], config.group_column
        if group and not all(table.has(group) for table in labelled_tables(data, config)):
            group = None
        for part in encoder.labelled(labelled_tables(data, config), group):
            outputs_BK = self.model.outputs(part.numbers_ND, part.codes_NC, encoder.categories)
            times.append(np.zeros_like(part.labels_N) if part.times_N is None else part.times_N)
            outputs.append(outputs_BK * times[-1][:, None] if config.exposure_column else outputs_BK)
            labels.append(part.labels_N)
            groups += [] if part.groups_N is None else [part.groups_N]
            advance(len(part))
        self._warn()
        return np.concatenate(outputs), np.concatenate(labels), np.concatenate(times), np.concatenate(groups)

    def outputs_for(self, frame: Any) -> Array:
        """The outputs_NK for a data frame of pandas, or for a mapping from names of columns to their cells."""
        names = [*self.features.names, *map(simplified, filter(None, [self.config.exposure_column]))]
        table = FrameTable(
            _FRAME, columns_of(frame, _FRAME, lambda name: simplified(name) in names), self.config.format
        )
        try:
            self._require_in(table)
        except DataError as error:
            raise DataError(index_advice(str(error), _FRAME, index_names(frame)) or str(error)) from None
        outputs = [np.empty((0, len(self.classes) or 1), np.float32)]
        for batch in row_batches(table, names):
            outputs_BK, is_blank_B = self._outputs(batch)
            self._num_rows[_BLANK + ": disregard their predictions"] += int(is_blank_B.sum())
            outputs.append(outputs_BK)
        self._warn()
        return np.concatenate(outputs)

    def _require_in(self, table: Table) -> None:
        self.features.require_in(table)
        if (column := self.config.exposure_column) and not table.has(column):
            raise DataError(
                f"{table.source} has no column {column!r}, the exposure for which a count is predicted: add it, with 1 in "
                "every row for the rate"
            )

    def _outputs(self, batch: RowBatch) -> tuple[Array, Array]:
        """The probabilities of the classes, or the number; and which rows have no value at all."""
        self._require_intercept()
        encoder, config = self._encoder, self.config
        inputs = encoder.inputs(batch)
        outputs_BK, is_blank_B = self.model.outputs(*inputs, encoder.categories), encoder.is_blank(*inputs)
        if config.complete_cases:
            self._num_rows[_INCOMPLETE] += int((encoder.is_gap(*inputs).any(axis=1) & ~is_blank_B).sum())
        if config.exposure_column:
            exposures_B = encoder.exposures(batch)
            self._num_rows[_UNEXPOSED] += int((np.isnan(exposures_B) & ~is_blank_B).sum())
            outputs_BK = outputs_BK * exposures_B[:, None]
        return outputs_BK, is_blank_B

    def _require_intercept(self) -> None:
        if self._lacks_intercept:
            raise ConfigError(
                f"each site has an intercept of its own in this model, but none lies beside {self.folder}: use the run "
                "folder of a site that has added its rows, or fit this site's intercept with `p2pcodistill own-model`"
            )

    def _warn(self) -> None:
        """Log what there is to know of the outputs since the last call."""
        for what, count in (+self._num_rows).items():
            warn(f"{count} row(s) {what}")
        self._num_rows.clear()
        self._encoder.warn()


load = SavedTableModel


class TableModel:
    """A trained model of a table, with the methods of a scikit-learn estimator. They take a data frame, or a mapping from
    the names of columns to their cells, and raise DataError if a column is lacking or has a cell of another type."""

    def __init__(self, saved: SavedTableModel) -> None:
        self._saved = saved
        self.classes_ = np.array(saved.classes)
        self.feature_names_in_ = np.array(saved.features.names)

    @property
    def coef_(self) -> Array:
        """The coefficients of an exact fit in the columns' own units, one for each of `coef_names_`. A classifier has a
        row for each class but the first, against which they count. Raises AttributeError for a model that was trained by
        steps."""
        coefficients_KD = self._coefficients()[1]
        return coefficients_KD if len(self.classes_) else coefficients_KD.ravel()

    @property
    def intercept_(self) -> Array | float:
        """The intercept that goes with `coef_`; of Cox's model, 0."""
        intercepts_K = self._coefficients()[2]
        return intercepts_K if len(self.classes_) else float(intercepts_K[0])

    @property
    def coef_names_(self) -> Array:
        """The columns of numbers as in `feature_names_in_`, then terms such as `age=(Missing)` and `ward=north`."""
        return np.array(self._coefficients()[0])

    def _coefficients(self) -> tuple[list[str], Array, Array]:
        if not isinstance(self._saved.model, Regression):
            raise AttributeError(
                "only an exact fit has coefficients: add [sums] to the sites' files, without hidden layers"
            )
        return self._saved.model.coefficients()

    def predict(self, frame: Any) -> NDArray[Any]:
        """The most probable class of each row, its number, or its hazard relative to the average row of training.

        Args:
            frame: A data frame, or a mapping from the names of columns to their cells.

        Returns:
            An array with an entry for each row.

        Raises:
            DataError: A column is missing, or has a value of the wrong type.
        """
        outputs_NK = self._saved.outputs_for(frame)
        predictions_N: NDArray[Any] = (
            self.classes_[outputs_NK.argmax(axis=1)] if len(self.classes_) else outputs_NK[:, 0]
        )
        return predictions_N

    def predict_proba(self, frame: Any) -> Array:
        """The probability of each of `classes_`, for each row.

        Args:
            frame: A data frame, or a mapping from the names of columns to their cells.

        Returns:
            An array of shape (examples, classes).

        Raises:
            ConfigError: The model predicts a number.
            DataError: A column is missing, or has a value of the wrong type.
        """
        if not len(self.classes_):
            raise ConfigError("this model predicts a number, which has no probabilities: call predict")
        return self._saved.outputs_for(frame)


def load_table_model(path: str | Path, *, may_differ: Sequence[str] = ()) -> TableModel:
    """Load a model that the built-in task `table` has trained, as a scikit-learn style estimator.

    Args:
        path: A run folder, or the model's folder.
        may_differ: Columns to add to `task.may_differ`: their values are correct, although unlike the training data.

    Returns:
        The model, with `predict` and `predict_proba` for data frames, like an estimator of scikit-learn.

    Raises:
        ConfigError: There is no such model.

    Examples:
        ```python
        model = p2pcodistill.load_table_model("runs/trial-tokyo")
        risks = model.predict_proba(patients)[:, 1]
        ```
    """
    config, folder = find_model(Path(path))
    if not isinstance(config, TableConfig):
        raise ConfigError(f"{path} has a model of the task {config.name}, and not of a table")
    config = config.model_copy(update={"may_differ": (*config.may_differ, *may_differ)})
    return TableModel(SavedTableModel(config, folder, torch.device("cpu")))
