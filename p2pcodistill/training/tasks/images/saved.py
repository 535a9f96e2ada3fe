"""A trained image classifier, for `evaluate` and `predict`.

Axes of arrays: N images, B of a batch, K classes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import Tensor, nn

from p2pcodistill.errors import ConfigError, DataError
from p2pcodistill.metrics.classification import score_classes, score_labels
from p2pcodistill.metrics.clusters import score_groups
from p2pcodistill.metrics.scores import Scores
from p2pcodistill.training.config.images import ImagesConfig
from p2pcodistill.training.data.batches import row_batches
from p2pcodistill.training.data.folders import portable_name
from p2pcodistill.training.data.left_out import warn_of_left_out
from p2pcodistill.training.data.tables import is_table
from p2pcodistill.training.tasks.images.data import ImagesInPlace, load_site_images, open_images, open_source
from p2pcodistill.training.tasks.images.pictures import (
    PictureFormat,
    PictureSource,
    is_picture,
    open_file,
    pictures_in,
)
from p2pcodistill.training.tasks.images.pretrained import KIND, ImageClassifier, Preprocessing
from p2pcodistill.training.tasks.images.table import PictureTable
from p2pcodistill.training.tasks.images.task import Normaliser, make_new_model
from p2pcodistill.training.tasks.pretrained import load_saved_network
from p2pcodistill.training.tasks.saved import (
    PredictedRows,
    class_columns,
    label_columns,
    with_gaps,
    with_groups,
)


class SavedImageClassifier:
    """Implements `tasks.saved.SavedModel`."""

    def __init__(self, config: ImagesConfig, path: Path, device: torch.device) -> None:
        """Raises ConfigError."""
        load_model = _load_new if config.pretrained is None else _load_pretrained
        model, self.classes, self._format = load_model(config, path)
        self._config = config.model_copy(update={"classes": self.classes, "group_column": None})
        self._group = config.group_column
        self._model, self._normalised = model.to(device).eval(), Normaliser(config, device)

    def evaluate(self, data: Sequence[Path], advance: Callable[[int], None]) -> Scores:
        """See `SavedModel`."""
        config = self._config
        tables = (
            PictureTable(each, config).table if each.is_file() and is_table(each) else None for each in data
        )
        config = with_groups(config, self._group, tables)
        labelled = open_images(data, config, self.classes, self._format)
        probabilities = []
        for indices_B in torch.split(torch.arange(len(labelled.labels_N)), self._normalised.batch_size):
            probabilities.append(self._probabilities(labelled.images.read(indices_B)))
            advance(len(indices_B))
        score = score_labels if self._config.multi_label else score_classes
        columns = np.concatenate(probabilities), labelled.labels_N.numpy()
        groups = labelled.groups if config.group_column else ()
        return score_groups(partial(score, classes=self.classes), columns, groups, self._group)

    def predict(self, data: Sequence[Path]) -> Iterator[PredictedRows]:
        """See `SavedModel`. An entry is a picture, a folder with pictures at any depth, or what the task trains on."""
        for entry in data:
            if entry.is_file() and is_table(entry):
                yield from self._predict_table(PictureTable(entry, self._config))
                continue
            source = self._open(entry)
            for start in range(0, len(source.keys), self._normalised.batch_size):
                indices = range(len(source.keys))[start : start + self._normalised.batch_size]
                yield PredictedRows(
                    {"path": [source.keys[index] for index in indices]}, self._columns(source, indices)
                )

    def _open(self, entry: Path) -> PictureSource:
        if entry.is_file() and is_picture(entry):
            return _files_source(entry.parent, [str(entry)])
        if not entry.is_dir():
            return open_source(entry, self._config.model_copy(update={"multi_label": False}))
        left_out: dict[Path, str] = {}
        files = [str(file) for file in pictures_in(entry, left_out)]
        warn_of_left_out(entry, left_out)
        return _files_source(entry, files)

    def _predict_table(self, pictures: PictureTable) -> Iterator[PredictedRows]:
        for batch in row_batches(pictures.table):
            files = [*map(pictures.file_of, batch.cells(pictures.column), batch.rows, strict=True)]
            source = _files_source(pictures.table.source, [*filter(None, files)])
            yield PredictedRows(
                batch.columns, with_gaps(self._columns(source, range(len(source.keys))), [*map(bool, files)])
            )

    def _columns(self, source: PictureSource, indices: Sequence[int]) -> dict[str, list[Any]]:
        images = ImagesInPlace([(source, index, 0) for index in indices], self._format)
        parts = [np.empty((0, len(self.classes)), np.float32)]
        for rows_B in torch.split(torch.arange(len(indices)), self._normalised.batch_size) if indices else ():
            parts.append(self._probabilities(images.read(rows_B)))
        probabilities_BK = np.concatenate(parts)
        return (label_columns if self._config.multi_label else class_columns)(probabilities_BK, self.classes)

    @torch.no_grad()
    def _probabilities(self, images_BCHW: Tensor) -> NDArray[np.float32]:
        logits_BK: Tensor = self._model(self._normalised(images_BCHW)).float().cpu()
        return (logits_BK.sigmoid() if self._config.multi_label else logits_BK.softmax(1)).numpy()


def _files_source(place: object, files: Sequence[str]) -> PictureSource:
    return PictureSource(
        str(place), (), (), files, is_grey=False, open_picture=lambda index: open_file(files[index])
    )


def _load_pretrained(config: ImagesConfig, folder: Path) -> tuple[nn.Module, tuple[str, ...], PictureFormat]:
    network = load_saved_network(folder, KIND, str(config.pretrained), config.revision)
    classes = tuple(name for _, name in sorted(network.config.id2label.items()))
    return ImageClassifier(network), classes, Preprocessing(str(folder), config).format


def _load_new(config: ImagesConfig, path: Path) -> tuple[nn.Module, tuple[str, ...], PictureFormat]:
    """The file has only weights. What the keys leave open about classes and pixels was decided by the training data."""
    try:
        weights = load_file(path)
    except (OSError, SafetensorError) as error:
        raise ConfigError(f"cannot read {path} ({error}): copy it again") from None
    if config.classes and config.image_pixels:
        num_channels = next(
            (weight.shape[1] for weight in weights.values() if weight.ndim == 4 and weight.shape[1] == 1), 3
        )
        classes, edge = tuple(map(portable_name, config.classes)), config.image_pixels
        format = PictureFormat(
            config.channels or num_channels, edge, edge, may_resize=True, grey_range=config.grey_range
        )
    else:
        try:
            trained_on = load_site_images(config, may_hold=False)
        except DataError as error:
            raise ConfigError(
                f"the model's classes and size of pictures follow from its training data ({error}): set task.classes and "
                "task.image_pixels"
            ) from None
        classes, format = trained_on.class_names, trained_on.format
    model = make_new_model(config, classes, format)
    try:
        model.load_state_dict(weights)
    except RuntimeError:
        raise ConfigError(
            f"{path} was trained with other classes, pictures or model keys: set task.classes, in their order, and "
            "task.image_pixels as they were"
        ) from None
    return model, classes, format


load = SavedImageClassifier
