"""The *start* of the global model: the initial weights, which all members share and to which their contributions are
added."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import dataclass

from torch import Tensor

from p2pcodistill.core.checkpoint.initial_weights import InitFingerprint
from p2pcodistill.core.codistill.exchange import MemberExchange
from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.core.strategies.base import Context
from p2pcodistill.federated.global_model import vectors
from p2pcodistill.federated.global_model.arrivals import ContributionReceiver
from p2pcodistill.federated.global_model.contribution import Contribution, FlatLayout
from p2pcodistill.federated.global_model.contribution_sum import digest_of
from p2pcodistill.federated.global_model.owners import VectorShards
from p2pcodistill.federated.global_model.training.weights import FlatWeights


@dataclass(frozen=True, slots=True)
class StartWeights:
    """A rank's shard of the initial weights, the `samples` by which members compare them, and the model's `buffers`."""

    weights_N: Tensor | vectors.StoredVector
    samples: InitFingerprint
    buffers: dict[str, Tensor]
    fitted_to: Sequence[str] | None = None
    """If the start was computed from the members' data: those to whose rows its head was fitted."""
    is_resumed: bool = False
    """Whether it comes from a training checkpoint."""

    @classmethod
    def read(cls, context: Context, weights: FlatWeights, owners: VectorShards) -> StartWeights:
        """On every rank: what the model holds now."""
        samples = InitFingerprint(context.teachers.student.read())
        start_N = (vectors.empty if _belongs_on_disk(owners) else weights.new_vector)(owners.size)
        buffers = weights.read(start_N)
        weights.wait()
        if owners.is_spread:
            lowest, highest = context.ranks.min_max(int(digest_of([samples.describe()])[:15], 16))
            if lowest != highest:  # DDP has yet to give them those of rank 0
                weights.paired(start_N)
                if context.ranks.rank == 0:
                    weights.scatter_own_values(start_N)
                weights.barrier()
        kept_N = weights.paired(kept(owners, start_N))
        if isinstance(kept_N, Tensor) and _belongs_on_disk(owners):
            why = f"they cannot be written to {owners.folder}"
            context.warn(f"the initial weights stay in memory, because {why}")
        return cls(kept_N, samples, buffers)


class EarlierLaunch:
    """Distinguishes a restart from new initial weights, if weights were loaded after `join` without the codistiller's
    state.

    They are a training checkpoint if the site's last published contribution builds on the weights that it has
    `joined_with`.
    """

    def __init__(
        self, joined_with: StartWeights, link: MemberExchange, site: str, layout: FlatLayout
    ) -> None:
        self._joined_with = joined_with
        self._link = link
        self._site = site
        self._arrivals = ContributionReceiver(link, [site], layout, joined_with.samples)

    def choose_start(self, loaded: StartWeights, context: Context) -> StartWeights | None:
        """On every rank. Returns None while that frame is being decoded."""
        is_restart = self._is_restart(context.clock()) if context.ranks.rank == 0 else False
        lowest, highest = context.ranks.min_max(-1 if is_restart is None else is_restart)
        if lowest < 0:
            return None
        if not highest:
            return loaded
        if context.ranks.min_max(loaded.samples.is_same(self._joined_with.samples.describe()))[1]:
            return loaded  # the samples have missed a small change, which the first launch has made as well
        warning = (
            "the global model replaces the weights that were loaded after join, because this site began the run "
            "without them. That is right for a training checkpoint; to start from them, begin a new run"
        )
        context.warn(warning)
        return self._joined_with

    def _is_restart(self, now_s: float) -> bool | None:
        inbox = self._link.inbox()
        if self._site not in inbox.offers:
            return False
        self._arrivals.remember(inbox)
        fits = [isinstance(arrived, Contribution) for _, arrived in self._arrivals.take(now_s)]
        if not fits:
            return None
        self._arrivals.leave_out(self._site)
        return fits[0]


def _belongs_on_disk(owners: VectorShards) -> bool:
    """Whether a rank's part of the start does: that of a large model is only read once in each exchange."""
    return vectors.is_large(owners.num_weights) and owners.size > 0 and owners.folder is not None


@remote
def kept(owners: VectorShards, start_N: Tensor) -> Tensor | vectors.StoredVector:
    """At one rank: its part of the start, on the disk if it belongs there and finds room."""
    with contextlib.suppress(OSError):
        if _belongs_on_disk(owners) and owners.folder is not None:
            return vectors.StoredVector(start_N, owners.folder)
    return start_N.view(-1)
