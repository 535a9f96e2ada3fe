"""Identifies members whose contributions make the global model worse on this site's validation data.

The result is only reported to the users, who may revoke the member. If sites excluded contributions by their own data,
their copies of the global model would differ again.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.federated.global_model.contribution_sum import ContributionSum
from p2pcodistill.federated.global_model.owners import VectorShards
from p2pcodistill.federated.global_model.vectors import WeightDeltas
from p2pcodistill.federated.global_model.windows import sum_windows

MAX_SUSPECTS = 3
"""Each costs an evaluation."""
MAX_ALIGNMENT = -0.05
"""The cosine between two contributions below which they contradict each other. With other classes, it is near 0."""
MAX_LOSS_RATIO = 0.9
MIN_LOSS_GAIN = 0.1
"""A suspect is named if the loss without it is at most that share of the loss with it, and lower by at least this."""


def suspects_of(site: str, known: ContributionSum) -> list[str]:
    """The other members whose contributions point most against that of `site`."""
    counted = known.counted if known.is_separable else {}
    own = counted.get(site)
    if own is None or len(counted) < 3:  # of two that disagree, either may be right
        return []
    alignment = {
        name: _cosine(own.amounts, other.amounts, known.owners)
        for name, other in counted.items()
        if name != site and other.metadata.num_exchanges
    }
    suspects = (name for name in alignment if alignment[name] < MAX_ALIGNMENT)
    return sorted(suspects, key=alignment.__getitem__)[:MAX_SUSPECTS]


def _cosine(own: WeightDeltas, other: WeightDeltas, owners: VectorShards) -> float:
    product = sum(owners.each(_product, owners, own, other))
    return product and product / (owners.num_weights * owners.rms(own, owners.all_turns) * other.rms)


@remote
def _product(owners: VectorShards, one: WeightDeltas, other: WeightDeltas) -> float:
    return sum_windows(
        owners.copy_stream, owners.turns, lambda window: window.floats(one).mul_(window.floats(other))
    )


def without_absent_classes(class_counts: Sequence[float]) -> Tensor:
    """What to add to the logits so that a model is only judged on the classes that this site has. A member with other
    classes makes these more likely, which is no harm."""
    counts_K = torch.tensor(class_counts, dtype=torch.float32, device="cpu")
    return -counts_K.sum().log1p() * (counts_K == 0)


def find_harmful(loss: float, losses_without: Mapping[str, float]) -> dict[str, list[float]]:
    """For each member that does harm: the validation loss of the global model, and that without the member."""
    limit = min(MAX_LOSS_RATIO * loss, loss - MIN_LOSS_GAIN) if math.isfinite(loss) else -math.inf
    return {name: [loss, without] for name, without in losses_without.items() if 0 <= without <= limit}
