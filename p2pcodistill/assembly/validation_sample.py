"""The rows of a trainer's validation loader on which the teachers' weights are fitted."""

from __future__ import annotations

import copy
import itertools
import math
import random
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.validation.cached_batches import NUM_BATCHES
from p2pcodistill.core.validation.fit import MIN_LABELS
from p2pcodistill.core.validation.repeats import tensors_in

_MAX_TOKENS = 1 << 15
"""Long texts and label maps are read until they have had so many tokens or pixels."""


class ValidationSample:
    """A new sample at each step, from all over this rank's part of the data, which may be sorted; or a stream's start."""

    def __init__(self, make_loader: Callable[[], Any]) -> None:
        self._make_loader = make_loader
        self._loader: Any = None
        self._step: int | None = None
        self._batches: list[Any] = []

    def batches(self, codistiller: Codistiller) -> Iterator[Any]:
        """On every rank: copies of the sample's batches. All ranks get equally many, since a loss may gather."""
        if self._step != codistiller.num_steps:
            self._step = codistiller.num_steps
            self._batches = []
            try:
                self._batches = [*self._read(random.Random(self._step))]
            finally:  # if one rank cannot read all of its batches, no rank gets any
                num_batches, _ = codistiller.context.ranks.min_max(len(self._batches))
                del self._batches[num_batches:]
        return map(copy.deepcopy, self._batches)

    def _read(self, order: random.Random) -> Iterator[Any]:
        if self._loader is None:
            self._loader = self._make_loader()
        # To iterate over a loader of accelerate would tell it that the epoch ends with that loader.
        loader = getattr(self._loader, "base_dataloader", self._loader)
        if getattr(loader, "batch_sampler", None) is not None and not isinstance(
            loader.dataset, IterableDataset
        ):
            batches = [list(rows) for rows in loader.batch_sampler]
            chosen = order.sample(batches, min(NUM_BATCHES, len(batches)))
            size = math.ceil(MIN_LABELS / max(1, len(chosen)))
            sampler = [order.sample(rows, min(size, len(rows))) for rows in chosen]
            loader = loader_like(loader, sampler)
        if isinstance(loader, Iterator):
            raise ValueError("the validation data can only be read once")
        num_tokens = 0
        for batch in itertools.islice(loader, NUM_BATCHES):
            yield batch
            num_tokens += max(
                (each.numel() for each in tensors_in(batch) if each.dtype == torch.int64), default=0
            )
            if num_tokens >= _MAX_TOKENS:
                break


def loader_like(loader: Any, batches: list[list[int]], *, is_persistent: bool = False) -> DataLoader[Any]:
    """Reads these `batches` of rows where `loader` reads its own: in workers, if it has any.

    A data set may open its files at the first read. Workers that are forked later would share the offsets of files that
    the training process has opened, and read each other's rows."""
    loader = getattr(loader, "base_dataloader", loader)
    num_workers = min(loader.num_workers, len(batches))
    return DataLoader(
        loader.dataset,
        batch_sampler=batches,
        collate_fn=loader.collate_fn,
        num_workers=num_workers,
        worker_init_fn=loader.worker_init_fn,
        multiprocessing_context=loader.multiprocessing_context if num_workers else None,
        persistent_workers=is_persistent and num_workers > 0,
        generator=torch.Generator(
            torch.get_default_device()
        ),  # training draws the numbers that it would have
    )


def mean_loss(losses: Sequence[Tensor], codistiller: Codistiller) -> Tensor | None:
    """The mean of those batches' losses that had labels; None without batches."""
    for loss in losses:
        codistiller.context.validator.check_precision(loss)
    return torch.stack([*losses]).float().nanmean() if losses else None
