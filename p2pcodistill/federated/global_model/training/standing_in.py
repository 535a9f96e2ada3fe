"""Gives a model the weights of the global model for a while, so that it can be evaluated or saved during a run."""

from __future__ import annotations

import contextlib
import itertools
import logging
import threading
from collections.abc import Iterator, Mapping
from datetime import timedelta

import torch
from torch import Tensor

from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.strategies.base import Context
from p2pcodistill.core.telemetry.training_events import WorkerWarned
from p2pcodistill.errors import GroupError
from p2pcodistill.federated.global_model import vectors
from p2pcodistill.federated.global_model.contribution_sum import ContributionSum
from p2pcodistill.federated.global_model.training.weights import Weights

WAIT_TOLD_S = 10.0
MAX_WAIT_S = 600.0
"""NCCL waits as long."""
_TAG = 0x676C
_ADVICE = "enter `with codistiller.global_weights():` on every rank, and put `if rank == 0:` inside it"


def await_all_ranks(context: Context) -> None:
    """Rank 0 warns, and later raises GroupError, if the other ranks do not call this. They may wait for rank 0 for long."""
    ranks = context.ranks
    if ranks.group is None:
        return
    # A message, since a collective would be matched with whichever one the other ranks are in.
    token = torch.zeros(1, device="cpu")
    if ranks.rank:
        ranks.group.send([token], 0, _TAG).wait()
        return

    def tell() -> None:
        warning = (
            f"rank 0 has waited {WAIT_TOLD_S:g} s for the other ranks. Unless they are just slow, {_ADVICE}"
        )
        logging.getLogger("p2pcodistill").warning("%s", warning)
        context.report(WorkerWarned(warning))

    timer = threading.Timer(WAIT_TOLD_S, tell)
    timer.start()
    try:
        for rank in range(1, ranks.world_size):
            ranks.group.recv([token], rank, _TAG).wait(timedelta(seconds=MAX_WAIT_S))
    except RuntimeError as error:
        if timer.is_alive():  # a rank has died, and the job may be launched again
            raise
        raise GroupError(f"rank {rank} has not come: {_ADVICE}") from error
    finally:
        timer.cancel()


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
    weights.barrier()
    for tensor in buffers.values():
        if tensor.numel():
            ranks.broadcast(tensor.reshape(-1).view(torch.uint8))
    with weights.kept():
        weights.write(itertools.chain(weights.from_owners(vector_N), buffers.items()))
        yield
