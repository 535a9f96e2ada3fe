"""Provides the current global model in the middle of a run, to evaluate or save it.

A site's own weights are no substitute. Even right after an exchange, they contain the site's last interval and lack those
of the members that are slightly behind, so they fit the site's own examples better.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

from p2pcodistill.core.distributed.barriers import await_all_ranks
from p2pcodistill.core.strategies.base import Evaluate
from p2pcodistill.federated.global_model.checkpoints.store import LocalNotes
from p2pcodistill.federated.global_model.contribution import ContributionMetadata
from p2pcodistill.federated.global_model.member import LocalMember
from p2pcodistill.federated.global_model.sync_policy import FAR_AHEAD_INTERVALS, intervals_ahead
from p2pcodistill.federated.global_model.syncing import Syncer
from p2pcodistill.federated.global_model.training.replica import Replica
from p2pcodistill.federated.global_model.training.weights import FlatWeights
from p2pcodistill.federated.global_model.vectors import as_tensor, empty


class Interim(NamedTuple):
    """`behind` maps each lagging member to its last included step. Inside `with in_place():`, the model holds the global
    weights."""

    behind: Mapping[str, int]
    in_place: Callable[[], contextlib.AbstractContextManager[None]]


class InterimLoader:
    """Temporarily loads the global model into a `replica`, between two updates."""

    def __init__(self, replica: Replica, syncer: Syncer) -> None:
        self._replica, self._syncer = replica, syncer
        self.shows_global_model = False
        """Whether the script is within `global_weights`."""

    def at(self, step: int, *, is_urgent: bool) -> Interim | None:
        """On rank 0, if the model is not sharded: the global model with all members' work up to `step`. None while some of
        that is missing, unless it `is_urgent`; also None if members are far ahead."""
        coordinator = self._syncer.coordinator
        if coordinator is None or (coordinator.is_busy() and not is_urgent):
            return None
        coordinator.collect()
        member = coordinator.member
        own, others = member.own.metadata, member.others
        reached = min(step, own.step)
        ahead_of = intervals_ahead(own, others, reached - own.step)
        behind = {name for name, metadata in others.items() if _owes_exchange(metadata, ahead_of[name])}
        behind |= {name for name in member.roster.others if reached and name not in others}
        ended = {name for name, metadata in others.items() if metadata.is_final}
        if not is_urgent and (reached < step or behind - ended - {*coordinator.pace.absent}):
            return None
        if any(-ahead >= FAR_AHEAD_INTERVALS for ahead in ahead_of.values()):
            return None
        steps = {name: others[name].step if name in others else 0 for name in behind}
        return Interim(steps, functools.partial(self._in_place, member))

    def measure_checkpoint(self, evaluate: Evaluate) -> None:
        """On rank 0 alone, if the model is not sharded: write a checkpoint with the loss of the global model."""
        coordinator = self._syncer.coordinator
        if coordinator is not None and (keeper := self._syncer.keeper(for_loss=True)) is not None:
            with self._in_place(coordinator.member):
                keeper.save(LocalNotes(val_loss=evaluate(), is_exact=True))

    @contextlib.contextmanager
    def _in_place(self, member: LocalMember) -> Iterator[None]:
        """On rank 0 alone: within this context, the model is the global model as `member` knows it."""
        layout, known, constants = member.origin.layout, member.known, self._replica.constants
        weights = FlatWeights(self._replica.part, layout)
        vector_N = known.owners.new_vector()
        known.owners.each(known.sum().fill, known.owners, vector_N)
        buffers = known.buffers() | constants.own_buffers(member)
        with constants.writing(), weights.kept():
            weights.write((layout.split(as_tensor(known.owners.gathered(vector_N))) | buffers).items())
            constants.put_back()
            yield

    @contextlib.contextmanager
    def global_weights(self) -> Iterator[None]:
        """The same on every rank; see `Codistiller.global_weights`."""
        if not self._syncer.has_begun:
            yield
            return
        replica = self._replica
        weights, constants = replica.weights, replica.constants
        advice = "enter `with codistiller.global_weights():` on every rank, and put `if rank == 0:` inside it"
        await_all_ranks(replica.ranks, advice, replica.context.warn)
        if (coordinator := self._syncer.coordinator) is not None:
            coordinator.collect()
        vector_N = weights.paired(empty(weights.held.num_weights))
        buffers = {name: tensor.clone() for name, tensor in replica.state.start.buffers.items()}
        if coordinator is not None:
            known = coordinator.member.known
            known.owners.each(known.sum().fill, known.owners, vector_N)
            buffers |= known.buffers() | constants.own_buffers(coordinator.member)
        weights.barrier()
        with constants.writing(), weights.kept():
            weights.write_with_buffers(weights.from_owners(vector_N), buffers)
            constants.put_back()
            self.shows_global_model = True
            try:
                yield
            finally:
                self.shows_global_model = False


def _owes_exchange(metadata: ContributionMetadata, ahead: float) -> bool:
    """Whether the member of this `metadata` has an exchange within the intervals by which this site is `ahead`. If it has
    one in every step, nobody waits for the latest."""
    interval = metadata.interval_steps
    due_step = round(metadata.step + ahead * interval) // interval * interval
    return metadata.step < due_step - (interval == 1)
