"""The correction for label shift in a `Trainer`, whose loss is computed inside the model.

It is only made where the loss is known to be the plain cross-entropy of one class for each example, drawn as often as the
training set has it. Class weights, a focal loss or a balanced sampler would be corrected twice.
"""

from __future__ import annotations

import itertools
import numbers
from collections.abc import Iterable, Sized
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.utils.data import BatchSampler, DataLoader
from transformers import Trainer

from p2pcodistill.assembly.validation_sample import loader_like
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.diagnostics import warn
from p2pcodistill.transformers.logits import head_of, inner_model

MAX_LOADED_EXAMPLES = 20_000
"""A data set without columns is only counted up to this size, because each of its examples has to be loaded."""
_BATCH_SIZE = 16
_HEADS = tuple(f"For{what}Classification" for what in ("Sequence", "Image", "Audio", "Video"))
_LABEL_KEYS = ("labels", "label")


def is_classifier(trainer: Trainer) -> bool:
    """Whether the trainer's model has one of several classes for each example, as far as it knows before training."""
    config = getattr(inner_model(trainer.model), "config", None)
    is_single = getattr(config, "problem_type", None) in (None, "single_label_classification")
    return head_of(trainer.model).endswith(_HEADS) and is_single and getattr(config, "num_labels", 0) > 1


def has_plain_loss(trainer: Trainer) -> bool:
    """Whether the model's loss and the order of examples are those of transformers. Call it before `codistil` has changed
    the trainer's class."""
    methods = ("compute_loss", "training_step", "get_train_dataloader", "_get_train_sampler")
    is_own = all(
        name not in vars(trainer) and getattr(type(trainer), name, None) is getattr(Trainer, name, None)
        for name in methods
    )
    model = inner_model(trainer.model)
    is_stock = type(model).forward.__module__.startswith("transformers.") and "_loss_function" not in vars(
        model
    )
    return is_own and is_stock and trainer.compute_loss_func is None


def count_classes(trainer: Trainer, *, is_plain: bool) -> list[int] | None:
    """The training examples of each class; None if the trainer's loss is not to be corrected, which a warning explains."""
    if not is_classifier(trainer):
        return None
    labels = _labels_of(trainer.train_dataset, trainer.args.dataloader_num_workers) if is_plain else None
    if labels is None:
        why = (
            "the training set's labels cannot be counted: pass codistil its class_counts="
            if is_plain
            else "the trainer has a loss or a sampler of its own: unless that balances the classes, pass codistil the "
            "class_counts=, and compute the loss from trainer.codistiller.correct(logits)"
        )
        warn(f"the global model is not corrected for label shift at this site, as {why}")
        return None
    counts = [0] * inner_model(trainer.model).config.num_labels  # type: ignore[union-attr, operator]
    for label in labels:
        value = label.item() if isinstance(label, Tensor) and label.numel() == 1 else label
        if not isinstance(value, numbers.Integral):
            return None  # several labels, or distributions
        if 0 <= int(value) < len(counts):
            counts[int(value)] += 1
    return counts


def _labels_of(examples: Any, num_workers: int) -> Iterable[Any] | None:
    if not isinstance(examples, Sized):
        return None
    rows: Any = examples
    if hasattr(rows, "column_names") and hasattr(rows, "with_format"):
        column = next((key for key in _LABEL_KEYS if key in rows.column_names), None)
        if column is not None:
            return list(rows.with_format(None)[column][:])
    if not len(rows) or (len(rows) > MAX_LOADED_EXAMPLES and not isinstance(rows, list)):
        return None
    like = DataLoader(rows, num_workers=0 if isinstance(rows, list) else num_workers, collate_fn=_labels_in)
    batches = [*BatchSampler(range(len(rows)), _BATCH_SIZE, drop_last=False)]
    labels = [*itertools.takewhile(bool, loader_like(like, batches))]
    return itertools.chain(*labels) if len(labels) == len(batches) else None


def _labels_in(rows: list[Any]) -> list[Any]:
    """Empty if the rows have none. Each tensor that a worker sends takes an open file, so they become plain data."""
    key = next((key for key in _LABEL_KEYS if hasattr(rows[0], "keys") and key in rows[0]), None)
    labels = [] if key is None else [row[key] for row in rows]
    return [each.squeeze().tolist() if isinstance(each, Tensor) else each for each in labels]


def correction(codistiller: Codistiller, logits: Tensor, labels: Tensor, smoothing: float) -> Tensor:
    """What turns the mean cross-entropy of `logits` into that of the corrected ones."""
    logits_BK, labels_B = logits.float(), labels.flatten()
    corrected, plain = (
        functional.cross_entropy(given_BK, labels_B, label_smoothing=smoothing)
        for given_BK in (codistiller.correct(logits_BK), logits_BK)
    )
    return torch.nan_to_num(corrected - plain)  # a batch may have no label
