"""A classifier's head from sums, for a `Trainer`: `codistil(trainer, head_from_sums=True)`."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Mapping, Sized
from typing import Any

import torch
from torch import Tensor
from transformers import Trainer

from p2pcodistill.assembly.validation_sample import loader_like
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.telemetry.training_events import TaskDescribed
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.sums.head import HeadExamples, fit_head
from p2pcodistill.federated.sums.last_layer import LastLayer


class TrainerHead:
    """Raises ConfigError unless `trainer` has a classifier, and a training set that can be read row by row."""

    def __init__(self, trainer: Trainer) -> None:
        rows = trainer.train_dataset
        if trainer.is_fsdp_enabled:
            raise ConfigError("head_from_sums does not work with FSDP: use DDP, or leave it out")
        if not _has_rows(rows):
            raise ConfigError(
                "head_from_sums needs a train_dataset with a length, and not a stream: leave it out"
            )
        self._trainer = trainer
        inputs, labels_B = self._reader(rows)([0])
        self._layer = LastLayer(trainer.model, functools.partial(self._logits, inputs))
        self._check(labels_B)
        self._layer.remove_dropout()

    def fit(self, codistiller: Codistiller) -> None:
        """On every rank: compute the head, and make it the start of the global model. Raises like `Codistiller.sum`."""
        if codistiller.context.teachers.student.local:
            raise ConfigError(
                "head_from_sums needs the same whole model at all sites: leave out either it or local"
            )
        rows, validation = self._rows_of(self._trainer.train_dataset), None
        if _has_rows(self._trainer.eval_dataset):
            with contextlib.suppress(ConfigError):  # it need not have labels
                validation = self._rows_of(self._trainer.eval_dataset)
        head = codistiller.sums.wait(fit_head(codistiller.sums, self._layer, rows, validation))
        if codistiller.exchanging is not None:
            codistiller.exchanging.launcher.take_start(head.fitted_to)
        codistiller.report(TaskDescribed([head.in_words]))
        if not head.members:
            codistiller.context.warn(head.in_words)

    def _rows_of(self, dataset: Any) -> HeadExamples:
        read, size = self._reader(dataset), self._trainer.args.per_device_eval_batch_size
        batches = torch.split(torch.arange(len(dataset), device="cpu"), size)
        labels_N = torch.cat([self._check(read(indices_B.tolist())[1]) for indices_B in batches])
        return HeadExamples(labels_N, lambda indices_B: self._logits(read(indices_B.tolist())[0]), size)

    def _reader(self, dataset: Any) -> Callable[[list[int]], tuple[dict[str, Any], Tensor]]:
        """What the trainer's own loader makes of rows, without its sampler, which repeats some for the last ranks."""
        loader = loader_like(self._trainer.get_test_dataloader(dataset), [[]], is_persistent=True)
        return functools.partial(self._read, loader)

    def _read(self, loader: Any, indices: list[int]) -> tuple[dict[str, Any], Tensor]:
        loader.batch_sampler[0] = indices
        (inputs,) = map(dict, loader)
        names = self._trainer.label_names
        labels_B = inputs.pop(names[0] if len(names) == 1 else "labels", None)
        if not isinstance(labels_B, Tensor):
            raise ConfigError(
                "head_from_sums needs labels in the train_dataset: name their column label or labels"
            )
        return inputs, labels_B.squeeze(
            1
        ) if labels_B.ndim == 2 and not labels_B.is_floating_point() else labels_B

    def _check(self, labels_B: Tensor) -> Tensor:
        num_classes = self._layer.linear.out_features
        is_one = labels_B.ndim == 1 and not labels_B.is_floating_point() and num_classes > 1
        is_several = labels_B.shape[1:] == (num_classes,)
        if (
            not (is_one or is_several)
            or not torch.isin(labels_B, torch.arange(num_classes if is_one else 2)).all()
        ):
            raise ConfigError(
                f"head_from_sums needs for each row a class from 0 to {num_classes - 1}, or a list of {num_classes} zeros "
                "and ones: correct the labels, or leave it out"
            )
        return labels_B

    def _logits(self, inputs: dict[str, Any]) -> Tensor:
        output = self._trainer.model(**self._trainer._prepare_inputs(inputs))
        logits_BK: Tensor = output if isinstance(output, Tensor) else output[0]
        return logits_BK


def _has_rows(dataset: Any) -> bool:
    """Whether `dataset` is one data set that can be read row by row."""
    is_indexed = hasattr(dataset, "__getitem__") and not isinstance(dataset, Mapping)
    return is_indexed and isinstance(dataset, Sized) and len(dataset) > 0
