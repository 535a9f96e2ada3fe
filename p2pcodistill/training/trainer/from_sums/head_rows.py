"""Keeps a site from adding to a second head after only a few of its rows have changed: the difference would show them."""

from __future__ import annotations

from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from p2pcodistill.federated.sums.added_rows import AddedRows, Keys, by_person, keys_of
from p2pcodistill.federated.sums.config import SumsConfig
from p2pcodistill.training.tasks.offers import ClassifyingTask
from p2pcodistill.training.trainer.learner import Learner

_ALL = "all"


class HeadRows:
    """The training rows of `learner`, and those that it has added to earlier heads. Raises DataError and OSError."""

    def __init__(self, learner: Learner, num_classes: int, num_features: int) -> None:
        config = learner.spec.sums or SumsConfig()
        self._min_rows = config.min_rows
        self._min_spanned = max(self._min_rows, config.min_rows_per_feature * num_features)
        self._summed = AddedRows(learner.spec.training_folder, "head")
        self._spanned = AddedRows(learner.spec.training_folder, "head-products")
        task = cast(ClassifyingTask, learner.task)
        labels_N = task.labels_N.numpy()
        keys_N = keys_of(_bytes_of(task.read_batch(torch.tensor([row]))) for row in range(len(labels_N)))
        groups_N = np.asarray(task.groups, np.uint64) if len(task.groups) else None
        self._views: dict[str, Keys] = {_ALL: by_person(keys_N, groups_N)}
        for index in range(num_classes):
            is_in_N = labels_N[:, index] > 0 if labels_N.ndim == 2 else labels_N == index
            self._views[f"class {index}"] = by_person(
                keys_N[is_in_N], None if groups_N is None else groups_N[is_in_N]
            )

    def why_not(self) -> str | None:
        """Why the site may not add its rows; None if it may."""
        for changed in self._spanned.changes({_ALL: self._views[_ALL]}):
            if 0 < changed[_ALL] < self._min_spanned:
                return _too_few(f"{changed[_ALL]} of its training rows", self._min_spanned)
        for changed in self._summed.changes(self._views):
            for view, num in changed.items():
                if 0 < num < self._min_rows:
                    whose = "" if view == _ALL else f" in {view} (counted from 0)"
                    return _too_few(f"{num} of its training rows{whose}", self._min_rows)
        return None

    def note(self, has_products: bool) -> None:
        """On rank 0, before the rows are added."""
        self._summed.note(self._views)
        if has_products:
            self._spanned.note({_ALL: self._views[_ALL]})


def _too_few(rows: str, least: int) -> str:
    return (
        f"only {rows} have changed since this site added to an earlier head, and the difference of the totals would show "
        f"them to the other members: restore the rows as they were until {least} have changed (with task.group_column, "
        "people count)"
    )


def _bytes_of(batch: Any) -> bytes:
    if isinstance(batch, Tensor):
        return batch.cpu().numpy().tobytes()
    return b"".join(map(_bytes_of, batch))
