"""Gives a model the weights of the global model for a while, so that it can be evaluated or saved during a run."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterator, Mapping

import torch
from torch import Tensor

from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.federated.global_model import vectors
from p2pcodistill.federated.global_model.contribution_sum import ContributionSum
from p2pcodistill.federated.global_model.training.weights import Weights


@contextlib.contextmanager
def global_model_in(
    weights: Weights, known: ContributionSum | None, buffers: Mapping[str, Tensor], ranks: Ranks
) -> Iterator[None]:
    """On every rank: the `weights` are the sum that is `known` to rank 0. `buffers` have the shapes of those that travel.

    Each rank's own weights wait on the host, where there is more room than on a GPU.
    """
    vector_N = weights.paired(vectors.empty(weights.held.num_weights))
    buffers = {name: tensor.clone() for name, tensor in buffers.items()}
    if known is not None:
        known.owners.each(known.sum().fill, vector_N)
        buffers |= known.buffers()
    weights.meet()
    for tensor in buffers.values():
        if tensor.numel():
            ranks.broadcast(tensor.reshape(-1).view(torch.uint8))
    with weights.kept():
        weights.write(itertools.chain(weights.from_owners(vector_N), buffers.items()))
        yield
