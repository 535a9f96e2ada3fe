"""Counts the rows or tokens of a script's validation, on which the verdict against training alone rests."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.shards import is_sharded
from p2pcodistill.core.losses.criterion import IGNORED_CLASS
from p2pcodistill.core.validation.repeats import tensors_in

_UNITS = ("row", "token")


class ValidationBatches:
    """The batches of one validation at this rank. Only `count` waits for their device."""

    def __init__(self) -> None:
        self._counts: list[tuple[str, int | Tensor]] = []

    def add(self, inputs: Any, targets: Any, mask: Tensor | None = None) -> None:
        """A batch has tokens if token ids have a label at each position. Masked and ignored ones do not count."""
        given = _tensors(inputs)
        if (labels := next(iter(_tensors(targets) or given), None)) is None:
            return
        sizes = [each.numel() for each in given if _are_ids(each)]
        if targets is not None and sizes and (_are_ids(labels) or labels.shape == (sizes[0],)):
            is_counted = labels != IGNORED_CLASS
            if isinstance(mask, Tensor) and mask.numel() == labels.numel():
                is_counted &= mask.to(labels.device).reshape(labels.shape) != 0
            self._counts.append(("token", is_counted.sum()))
        else:
            self._counts.append(("row", len(labels)))

    def add_batch(self, batch: Any) -> None:
        """That of a trainer: a mapping as for transformers, or inputs with their targets at the end."""
        if isinstance(batch, Mapping):
            self.add(batch, batch.get("labels"), batch.get("attention_mask"))
        else:
            tensors = _tensors(batch)
            self.add(tensors[:-1], tensors[-1:])

    def add_call(self, arguments: Any, keywords: Mapping[str, Any], output: Any) -> None:
        """A call of the model. It only counts if its inputs and outputs agree on what a row is."""
        given, predicted = _tensors((arguments, keywords)), _tensors(output)
        if keywords.get("labels") is not None:
            self.add_batch({"inputs": arguments, **keywords})
        elif given and predicted:
            ids, positions = given[0], predicted[0].shape[:-1]
            if _are_ids(ids) and positions in (ids.shape, (ids.numel(),)):
                self.add(ids, ids, keywords.get("attention_mask"))
            elif len(ids) == len(predicted[0]):
                self.add(ids, None)

    def clear(self) -> None:
        """Another validation begins."""
        self._counts.clear()

    def count(self, ranks: Ranks) -> tuple[int, str]:
        """On all of these `ranks`: their sum, which is 0 if nothing could be counted, and `row` or `token`."""
        totals = Counter[str]()
        for unit, count in self._counts:
            totals[unit] += int(count)
        ranks.all_reduce(sums := torch.tensor([totals[unit] for unit in _UNITS], device="cpu"))
        return max(zip(sums.tolist(), _UNITS, strict=True))


def _tensors(nested: Any) -> list[Tensor]:
    """Those with rows that this rank can count by itself."""
    return [each for each in tensors_in(nested) if not (each.is_nested or is_sharded(each))]


def _are_ids(tensor: Tensor) -> bool:
    return tensor.ndim == 2 and tensor.shape[1] > 1 and tensor.dtype in (torch.int32, torch.int64)
