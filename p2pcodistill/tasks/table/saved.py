"""The folder of a trained table model, and how it is used on files and data frames.

Axes of arrays: B rows of a batch, N all rows, C columns of categories, K classes (1 for a number).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file

from p2pcodistill.config.strict import parse_model
from p2pcodistill.config.tasks.table import TableConfig
from p2pcodistill.data.batches import row_batches
from p2pcodistill.errors import ConfigError
from p2pcodistill.metrics.classification import score_classes
from p2pcodistill.metrics.regression import score_numbers
from p2pcodistill.metrics.scores import Scores
from p2pcodistill.tasks.model_folder import find_model, read_json
from p2pcodistill.tasks.saved import PREDICTION, Predicted, class_columns, with_gaps
from p2pcodistill.tasks.table.comparison import Trained
from p2pcodistill.tasks.table.encoding import Encoder
from p2pcodistill.tasks.table.features import Features
from p2pcodistill.tasks.table.model import TableNetwork, embedding_rows
from p2pcodistill.tasks.table.sources import TableInMemory, labelled_tables, tables_in
from p2pcodistill.tasks.table.statistics import Statistics

_WEIGHTS_FILE, _FEATURES_FILE = "model.safetensors", "features.json"
_CARD = """# A model of a table

Trained by p2pcodistill, together with other sites. `features.json` lists the columns that it needs. To use it:

```sh
p2pcodistill predict model patients.csv --out predictions.csv
```

```python
import pandas as pd
from p2pcodistill import load_table_model

model = load_table_model("model")  # the path of this folder
predictions = model.{method}(pd.read_csv("patients.csv"))
```
"""
_logger = logging.getLogger("p2pcodistill")


def save_table_model(network: TableNetwork, features: Features, config: TableConfig, folder: Path) -> None:
    """Write the weights with their scaling, the columns, and a card."""
    save_file(
        {name: tensor.detach().cpu() for name, tensor in network.needed_state().items()},
        folder / _WEIGHTS_FILE,
    )
    (folder / _FEATURES_FILE).write_text(features.model_dump_json(indent=2) + "\n", encoding="utf-8")
    card = _CARD.format(method="predict_proba" if config.classes else "predict")
    (folder / "README.md").write_text(card, encoding="utf-8")


class SavedTableModel:
    """Implements `tasks.saved.SavedModel`."""

    def __init__(self, config: TableConfig, folder: Path, device: torch.device) -> None:
        """Raises ConfigError if the folder is incomplete or does not fit `config`."""
        self.config, self._device = config, device
        self.features = parse_model(
            Features, read_json(folder / _FEATURES_FILE), source=str(folder / _FEATURES_FILE)
        )
        with torch.random.fork_rng(devices=[]):
            network = TableNetwork(self.features, config, Statistics.unknown(self.features, config))
        try:
            saved = load_file(folder / _WEIGHTS_FILE)
        except (SafetensorError, FileNotFoundError):
            saved = {}
        if {name: each.shape for name, each in saved.items()} != {
            name: each.shape for name, each in network.needed_state().items()
        }:
            raise ConfigError(
                f"{folder / _WEIGHTS_FILE} is missing, corrupted or of another model: copy the whole folder again"
            )
        network.load_state_dict(saved, strict=False)
        is_trained_E = None if network.categories is None else network.categories.weight.detach().any(dim=1)

        def has_category(column: str, category: str, code: int) -> bool:
            return is_trained_E is not None and bool(is_trained_E[embedding_rows(torch.tensor(code))].all())

        self._encoder = Encoder(self.features, config, Trained(network.moments.numpy().copy(), has_category))
        self._network = network.to(device).eval()

    def predict(self, data: Sequence[Path]) -> Iterator[Predicted]:
        """See `SavedModel`."""
        num_blank = 0
        # One column is enough to find the header. `require_in` then names all that are lacking.
        for table in tables_in(data, self.config, {"": self.features.names[0]}):
            self.features.require_in(table)
            for batch in row_batches(table):
                inputs = self._encoder.inputs(batch)
                has_values_B = ~self._encoder.is_blank(*inputs)
                num_blank += int((~has_values_B).sum())
                outputs_BK = self._outputs(*inputs)[has_values_B]
                if self.config.classes:
                    added = class_columns(outputs_BK, self.config.classes)
                else:  # with the digits that float32 has
                    added = {PREDICTION: [float(str(number)) for number in outputs_BK[:, 0]]}
                yield Predicted(batch.columns, with_gaps(added, has_values_B.tolist()))
        if num_blank:
            _logger.warning(
                "%d row(s) have no value in any column of the model, and get no prediction", num_blank
            )
        self._encoder.warn()

    def evaluate(self, data: Sequence[Path], advance: Callable[[int], None]) -> Scores:
        """See `SavedModel`."""
        outputs, labels = (
            [np.empty((0, len(self.config.classes) or 1), np.float32)],
            [np.empty(0, np.float32)],
        )
        for part in self._encoder.labelled(labelled_tables(data, self.config)):
            outputs.append(self._outputs(part.numbers_BD, part.codes_BC))
            labels.append(part.labels_B)
            advance(len(part.labels_B))
        self._encoder.warn()
        outputs_NK, labels_N = np.concatenate(outputs), np.concatenate(labels)
        if self.config.classes:
            return score_classes(outputs_NK, labels_N, self.config.classes)
        return score_numbers(outputs_NK[:, 0], labels_N)

    def outputs_for(self, frame: Any) -> NDArray[np.float32]:
        """The outputs_NK for a data frame of pandas, or for a mapping from names of columns to their cells."""
        if hasattr(frame, "notna"):  # pandas has several values for gaps
            frame = frame.astype(object).where(frame.notna(), None)
        columns = {
            str(name): cells.tolist() if hasattr(cells, "tolist") else list(cells)
            for name, cells in frame.items()
        }
        table = TableInMemory("the data frame", columns, self.config.format)
        self.features.require_in(table)
        outputs = [
            self._outputs(*self._encoder.inputs(batch)) for batch in row_batches(table, self.features.names)
        ]
        self._encoder.warn()
        return np.concatenate([np.empty((0, len(self.config.classes) or 1), np.float32), *outputs])

    @torch.no_grad()
    def _outputs(self, numbers_BD: NDArray[np.float32], codes_BC: NDArray[np.int32]) -> NDArray[np.float32]:
        """The probabilities of the classes, or the number."""
        numbers, codes = torch.from_numpy(numbers_BD), torch.from_numpy(codes_BC)
        outputs_BK: torch.Tensor = self._network(numbers.to(self._device), codes.to(self._device))
        return (outputs_BK.softmax(1) if self.config.classes else outputs_BK).cpu().numpy()


load = SavedTableModel


class TableModel:
    """A trained model of a table, with the methods of a scikit-learn estimator. They take a data frame, or a mapping from
    the names of columns to their cells, and raise DataError if a column is lacking or has a cell of another type."""

    def __init__(self, saved: SavedTableModel) -> None:
        self._saved = saved
        self.classes_ = np.array(saved.config.classes)
        self.feature_names_in_ = np.array(saved.features.names)

    def predict(self, frame: Any) -> NDArray[Any]:
        """The most probable class of each row, or its number."""
        outputs_NK = self._saved.outputs_for(frame)
        predictions_N: NDArray[Any] = (
            self.classes_[outputs_NK.argmax(axis=1)] if len(self.classes_) else outputs_NK[:, 0]
        )
        return predictions_N

    def predict_proba(self, frame: Any) -> NDArray[np.float32]:
        """The probability of each of `classes_`, for each row. Raises ConfigError if the model predicts a number."""
        if not len(self.classes_):
            raise ConfigError("this model predicts a number, which has no probabilities: call predict")
        return self._saved.outputs_for(frame)


def load_table_model(path: str | Path) -> TableModel:
    """Load what the task `table` has trained, from a run folder or the model's folder. The result has `predict` and
    `predict_proba` for data frames, like an estimator of scikit-learn.

    Raises ConfigError if there is no such model.
    """
    config, folder = find_model(Path(path))
    if not isinstance(config, TableConfig):
        raise ConfigError(f"{path} has a model of the task {config.name}, and not of a table")
    return TableModel(SavedTableModel(config, folder, torch.device("cpu")))
