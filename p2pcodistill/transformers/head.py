"""A classifier's head from sums, for a `Trainer`: `codistil(trainer, head_from_sums=True)`."""

from __future__ import annotations

import functools
import logging
from collections.abc import Iterator, Sized
from typing import Any

import torch
from torch import Tensor
from transformers import Trainer

from p2pcodistill.codistill.codistiller import Codistiller
from p2pcodistill.errors import ConfigError
from p2pcodistill.sums.head import Batch, LastLayer, Rows, fit_head
from p2pcodistill.telemetry.training_events import TaskDescribed

_logger = logging.getLogger("p2pcodistill")


class TrainerHead:
    """Raises ConfigError unless `trainer` has a classifier, and a training set that can be read row by row."""

    def __init__(self, trainer: Trainer) -> None:
        rows = trainer.train_dataset
        if trainer.is_fsdp_enabled:
            raise ConfigError("head_from_sums does not work with FSDP: use DDP, or leave it out")
        if not (isinstance(rows, Sized) and hasattr(rows, "__getitem__") and len(rows)):
            raise ConfigError(
                "head_from_sums needs a train_dataset with a length, and not a stream: leave it out"
            )
        self._trainer = trainer
        # What the trainer's own loader makes of the rows, without its sampler, which repeats some for the last ranks.
        loader = trainer.get_test_dataloader(rows)
        self._rows, self._collate = loader.dataset, loader.collate_fn
        inputs, labels_B = self._read([0])
        self._layer = LastLayer(trainer.model, functools.partial(self._logits, inputs))
        self._check(labels_B)
        self._layer.remove_dropout()

    def fit(self, codistiller: Codistiller) -> None:
        """On every rank: compute the head, and make it the start of the global model. Raises like `Codistiller.sum`."""
        rank, num_ranks = codistiller.sums.ranks.place
        own, size = range(rank, len(self._rows), num_ranks), self._trainer.args.per_device_eval_batch_size

        def batches() -> Iterator[Batch]:
            for start in range(0, len(own), size):
                inputs, labels_B = self._read(own[start : start + size])
                yield functools.partial(self._logits, inputs), self._check(labels_B)

        labels_N = torch.cat([self._read([0])[1][:0], *(labels_B for _, labels_B in batches())])
        head = codistiller.sums.wait(fit_head(codistiller.sums, self._layer, Rows(labels_N, batches)))
        if codistiller.exchanging is not None:
            codistiller.exchanging.take_start()
        codistiller.report(TaskDescribed([head.in_words]))
        if rank == 0:
            _logger.log(logging.INFO if head.members else logging.WARNING, "%s", head.in_words)

    def _read(self, indices: range | list[int]) -> tuple[dict[str, Any], Tensor]:
        inputs = dict(self._collate([self._rows[index] for index in indices]))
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
