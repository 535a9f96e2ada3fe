"""The validation batches on which the reference loop has its neighbours judged."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch

from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.validation.cached_batches import NUM_BATCHES
from p2pcodistill.core.validation.fit import MIN_LABELS
from p2pcodistill.training.trainer.learner import Learner

_MAX_LABELS = 2048
"""Rows of many labels each, such as windows of text, are read until they have had so many."""


def serve_validation(learner: Learner, codistiller: Codistiller) -> None:
    """Let the judge draw a new sample of the validation data at any step, of which each rank reads its part."""
    ranks, batch_size = codistiller.context.ranks, learner.spec.training.batch_size

    def draw(step: int) -> Iterator[tuple[Any, Any]]:
        offers = learner.fit_offers
        read = offers.read_held_out
        assert read is not None and offers.num_held_out is not None, "it is only served then"
        chosen_N = torch.randperm(
            offers.num_held_out, generator=torch.Generator().manual_seed(step), device="cpu"
        )
        own_N = chosen_N[ranks.rank :: ranks.world_size][: max(MIN_LABELS, 4 * batch_size)]
        num_labels = 0
        with learner.autocast():  # which the judge remembers
            for indices_B in torch.split(own_N, batch_size)[:NUM_BATCHES]:
                if num_labels >= _MAX_LABELS or not len(indices_B):
                    break
                inputs, targets = read(indices_B)
                yield inputs, targets
                num_labels += targets.numel() if isinstance(targets, torch.Tensor) else len(indices_B)

    codistiller.context.validator.serve(
        draw=draw if learner.offers.read_held_out is not None and learner.offers.num_held_out else None,
        advice="give the task num_held_out and a method read_held_out",
    )
