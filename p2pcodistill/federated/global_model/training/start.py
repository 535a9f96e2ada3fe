"""The start: the initial weights, which all members share and to which their contributions are added."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import dataclass

from torch import Tensor

from p2pcodistill.core.checkpoint.initial_weights import Start
from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.core.strategies.base import Context
from p2pcodistill.core.telemetry.training_events import WorkerWarned
from p2pcodistill.federated.global_model import vectors
from p2pcodistill.federated.global_model.contribution_sum import digest_of
from p2pcodistill.federated.global_model.owners import Owners
from p2pcodistill.federated.global_model.training.weights import Weights


@dataclass(frozen=True, slots=True)
class StartWeights:
    """A rank's part of the weights, the `samples` by which members compare them, and the model's `buffers`."""

    weights_N: Tensor | vectors.StoredVector
    samples: Start
    buffers: dict[str, Tensor]
    fitted_to: Sequence[str] | None = None
    """If the start was computed from the members' data: those to whose rows its head was fitted."""
    is_resumed: bool = False
    """Whether it comes from a training checkpoint."""

    @classmethod
    def read(cls, context: Context, weights: Weights, owners: Owners) -> StartWeights:
        """On every rank: what the model holds now."""
        samples = Start(context.teachers.student.read())
        start_N = vectors.empty(owners.size)
        buffers = weights.read(start_N)
        weights.wait()
        if owners.is_spread:
            lowest, highest = context.ranks.min_max(int(digest_of([samples.describe()])[:15], 16))
            if lowest != highest:  # DDP has yet to give them those of rank 0
                weights.paired(start_N)
                if context.ranks.rank == 0:
                    weights.deal_own(start_N)
                weights.meet()
        kept_N = weights.paired(kept(owners, start_N))
        if isinstance(kept_N, Tensor) and _belongs_on_disk(owners):
            why = f"they cannot be written to {owners.folder}"
            context.report(WorkerWarned(f"the initial weights stay in memory, because {why}"))
        return cls(kept_N, samples, buffers)


def _belongs_on_disk(owners: Owners) -> bool:
    """Whether a rank's part of the start does: that of a large model is only read once in each exchange."""
    return vectors.is_large(owners.num_weights) and owners.size > 0 and owners.folder is not None


@remote
def kept(owners: Owners, start_N: Tensor) -> Tensor | vectors.StoredVector:
    """At one rank: its part of the start, on the disk if it belongs there and finds room."""
    with contextlib.suppress(OSError):
        if _belongs_on_disk(owners) and owners.folder is not None:
            return vectors.StoredVector(start_N, owners.folder)
    return start_N.view(-1)
