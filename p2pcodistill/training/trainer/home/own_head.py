"""The head with which a site's own model begins, in a run with a head from sums.

A few small steps hardly move such a head, while training alone begins with one that is fitted to the site. That may be far
better at home: among small sites, the thresholds only allow sums of the classes' means.
"""

from __future__ import annotations

import torch

from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.federated.sums.summing import Sums
from p2pcodistill.training.trainer.from_sums.head import HeadStart
from p2pcodistill.training.trainer.learner import Learner


@torch.no_grad()
def blend_in_own_head(learner: Learner, ranks: Ranks) -> None:
    """On every rank: move the head half-way to that of the site's rows alone, if this lowers the validation loss. Classes
    that are rare at the site keep their weights. Nothing is sent."""

    def validation_loss() -> float:
        return float(ranks.broadcast_object(learner.evaluate(learner.model).loss if ranks.rank == 0 else 0.0))

    start, alone = HeadStart(learner), Sums(None, ranks, None, None)
    linear = start.layer.linear
    before = {own: own.clone() for own in linear.parameters()}
    loss_before = validation_loss()
    rare = alone.wait(start.fit(alone)).rare_classes
    known = sorted({*range(linear.out_features)} - {*rare})
    for own, common in before.items():
        move = (own - common)[known] / 2
        if (
            learner.offers.outputs != "multi-label"
        ):  # a shift of all known classes would act against the rare ones
            move -= move.mean(0)
        own.copy_(common)
        own[known] += move
    if not validation_loss() < loss_before:
        for own, common in before.items():
            own.copy_(common)
