"""A trained model of any built-in task, with the methods of a scikit-learn estimator."""

from __future__ import annotations

import contextlib
import logging
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pcodistill.errors import ConfigError, DataError
from p2pcodistill.metrics.scores import Estimate, Scores, few_rows_caveat
from p2pcodistill.notebook.frames import Data
from p2pcodistill.notebook.grid import ResultTable, read_csv
from p2pcodistill.notebook.settings import path_of
from p2pcodistill.training.config.images import ImagesConfig
from p2pcodistill.training.config.text_classification import TextClassificationConfig
from p2pcodistill.training.tasks.folder import saved_module
from p2pcodistill.training.tasks.model_folder import find_model

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from p2pcodistill.training.tasks.saved import SavedModel

_WHOLE = re.compile(r"0|-?[1-9]\d{0,17}", re.ASCII)
_PROBABILITY = "probability_"
_logger = logging.getLogger("p2pcodistill")


@dataclass(frozen=True, slots=True, repr=False)
class Evaluation:
    """A model's metrics on some data. `evaluation["auc"]` is one metric, with `value`, `low` and `high`."""

    scores: Scores
    """Everything that the command `evaluate` reports, including `by_class`, `confusion`, `calibration` and `notes`."""

    def __getitem__(self, metric: str) -> Estimate:
        return self.scores.metrics[metric]

    def to_frame(self) -> Any:
        """The metrics.

        Returns:
            A data frame with a row for each, and the columns `value`, and `low` and `high` of its 95 % interval.

        Raises:
            ConfigError: pandas is not installed.
        """
        return self._grid().to_frame()

    def _grid(self) -> ResultTable:
        scores = self.scores
        rows = {
            name: {"value": of.value, "low": of.low, "high": of.high} for name, of in scores.metrics.items()
        }
        few = ", which are too few for reliable figures" if few_rows_caveat(scores.num_rows) else ""
        return ResultTable(
            f"With 95 % confidence intervals, on {scores.num_rows:,} rows{few}", "metric", rows, scores.notes
        )

    def __repr__(self) -> str:
        return str(self._grid())

    def _repr_html_(self) -> str:
        return self._grid().to_html()


class Model:
    """A trained model, as `load_model` returns it. It runs in this process, on the CPU.

    Attributes:
        path: Its folder or file, which the commands `evaluate` and `predict` take as well.
        classes_: The labels of a classifier. They are integers or booleans if all are written as such, as
            `pandas.read_csv` would read them, and otherwise texts.
    """

    def __init__(self, path: Path, assignments: Sequence[str] = ()) -> None:
        config, self.path = find_model(path.absolute(), assignments)
        if isinstance(config, ImagesConfig) and config.pictures_folder is None:
            config = config.model_copy(update={"pictures_folder": Path.cwd()})
        if (load := saved_module(config.name).load) is None:
            raise ConfigError(
                f"{path} has a model of the task {config.name}, which only your own code can load"
            )

        import numpy as np
        import torch

        from p2pcodistill.training.tasks.saved import SavedClassifier

        with _transformers_left_alone(), torch.random.fork_rng(devices=[]):
            self._saved: SavedModel = load(config, self.path, torch.device("cpu"))
        self._task = config.name
        self._labels = _typed(self._saved.classes if isinstance(self._saved, SavedClassifier) else ())
        self._lists_labels = (
            isinstance(config, ImagesConfig | TextClassificationConfig) and config.multi_label
        )
        self.classes_: NDArray[Any] = np.array([*self._labels.values()])

    @property
    def _table(self) -> Any:
        """The saved model if it is that of a table, which reads data frames itself; otherwise None."""
        return self._saved if self._task == "table" else None

    def predict(self, data: Any) -> NDArray[Any]:
        """The most probable class of each row, or else its number, its relative hazard, or the text that the command
        `predict` writes: an answer, or a list of labels or entities.

        Args:
            data: A data frame with the columns that the model was trained on, in any order. Others are ignored.

        Returns:
            An array with an entry for each row. It is None for a row that has no text.

        Raises:
            DataError: A column is missing, or has a value of the wrong type.
        """
        import numpy as np

        if self._table is not None:
            outputs_NK: NDArray[Any] = self._table.outputs_for(data)
            return self.classes_[outputs_NK.argmax(axis=1)] if self._labels else outputs_NK[:, 0]
        cells = self._added(data)["prediction"]
        if self._lists_labels or not self._labels:
            return np.array(cells, object)
        return np.array([*map(self._labels.get, cells)], object if None in cells else self.classes_.dtype)

    def predict_proba(self, data: Any) -> NDArray[Any]:
        """The probability of each of `classes_`, for each row.

        Args:
            data: As for `predict`.

        Returns:
            An array of shape (examples, classes).

        Raises:
            ConfigError: The model has no classes.
            DataError: A column is missing, or has a value of the wrong type.
        """
        import numpy as np

        if not self._labels:
            raise ConfigError("this model has no classes, and so no probabilities: call predict")
        if self._table is not None:
            return np.asarray(self._table.outputs_for(data))
        added = self._added(data)
        return np.array([added[_PROBABILITY + name] for name in self._labels], float).T

    def evaluate(self, data: Any) -> Evaluation:
        """Compute the model's metrics, like the command `evaluate`.

        Args:
            data: A data frame that also has the labels, or the path of such a table.

        Returns:
            The metrics of its task, with confidence intervals.

        Raises:
            DataError: A column is missing, or has a value of the wrong type.
        """
        notes: list[str] = []
        with _lent(data, notes.append) as paths:
            scores = self._saved.evaluate(paths, lambda _num_rows: None)
        return Evaluation(replace(scores, notes=(*scores.notes, *dict.fromkeys(notes))))

    def coefficients(self) -> Any:
        """The coefficients of an exact regression, in the columns' own units.

        Returns:
            A data frame with a row for each term. Those of the global model come from the fit without a penalty, and have
            standard errors, intervals and p-values.

        Raises:
            ConfigError: The model was trained by gradient descent, or pandas is not installed.
        """
        from p2pcodistill.training.tasks.table.exact_model import COEFFICIENTS_FILE

        if not (file := self.path / COEFFICIENTS_FILE).is_file():
            raise ConfigError(
                "only an exact regression has coefficients: train a table with sums={}, and no hidden_sizes"
            )
        frame = read_csv(file, numbers_from="coefficient")
        return frame.set_index([name for name in ("outcome", "term") if name in frame])

    def _added(self, data: Any) -> dict[str, list[Any]]:
        added: dict[str, list[Any]] = {}
        with _lent(data, lambda note: None) as paths:
            for part in self._saved.predict(paths):
                for name, cells in part.added.items():
                    added.setdefault(name, []).extend(cells)
        return added

    def __repr__(self) -> str:
        return f"<Model of the task {self._task} in {str(self.path)!r}>"


def load_model(path: str | Path) -> Model:
    """Load a model that a built-in task has trained, to predict and evaluate on data frames.

    Args:
        path: A site's run folder, or the folder of a model.

    Returns:
        The model, with `predict`, `predict_proba` and `evaluate`.

    Raises:
        ConfigError: There is no such model.

    Examples:
        ```python
        model = p2pcodistill.load_model("runs/trial-tokyo")
        patients["risk"] = model.predict_proba(patients)[:, 1]
        ```
    """
    return Model(path_of(path, "path"))


def _typed(classes: Sequence[str]) -> dict[str, Any]:
    if all(map(_WHOLE.fullmatch, classes)):
        return {name: int(name) for name in classes}
    if {name.lower() for name in classes} == {"true", "false"}:
        return {name: name.lower() == "true" for name in classes}
    return {name: name for name in classes}


@contextlib.contextmanager
def _lent(given: object, note: Callable[[str], None]) -> Iterator[list[Path]]:
    """The paths of `given`. The readers' warnings are reworded, and `note` gets them too."""
    if given is None:
        raise DataError("data is None: give a data frame")
    data = Data(given, "data")

    def reword(record: logging.LogRecord) -> bool:
        record.msg, record.args = data.reword(record.getMessage()), ()
        if record.levelno >= logging.WARNING:
            note(record.msg)
        return True

    _logger.addFilter(reword)
    try:
        with _transformers_left_alone(), data.lent() as paths:
            yield paths
    finally:
        _logger.removeFilter(reword)


@contextlib.contextmanager
def _transformers_left_alone() -> Iterator[None]:
    """The tasks silence that library, which the caller may use as well."""
    library = sys.modules.get("transformers.utils.logging")
    level = library.get_verbosity() if library else logging.WARNING
    has_bars = library.is_progress_bar_enabled() if library else True
    try:
        yield
    finally:
        if library := sys.modules.get("transformers.utils.logging"):
            library.set_verbosity(level)
            if has_bars and not library.is_progress_bar_enabled():
                library.enable_progress_bar()
