"""The global model in the middle of a run, to evaluate or save.

A site's own weights are no measure of it. Even right after an exchange, they hold the site's last interval and lack those of
the members that are a moment behind, so they fit the site's own rows better.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

from torch import Tensor

from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.federated.global_model.contribution import Metadata
from p2pcodistill.federated.global_model.member import Member
from p2pcodistill.federated.global_model.pace import FAR_AHEAD_INTERVALS, Pace, intervals_ahead
from p2pcodistill.federated.global_model.training.constants import Constants
from p2pcodistill.federated.global_model.training.weights import Weights
from p2pcodistill.federated.global_model.vectors import as_tensor, empty


class Interim(NamedTuple):
    """`behind` maps each lagging member to its last included step. Inside `with in_place():`, the model holds the global
    weights."""

    behind: Mapping[str, int]
    in_place: Callable[[], contextlib.AbstractContextManager[None]]


def interim_of(
    member: Member, pace: Pace, part: ModelPart, constants: Constants, step: int, *, is_urgent: bool
) -> Interim | None:
    """See `GlobalModel.interim`. The `member` must not be at work, and `part` not be sharded."""
    own, others = member.own.metadata, member.others
    reached = min(step, own.step)
    ahead_of = intervals_ahead(own, others, reached - own.step)
    behind = {name for name, metadata in others.items() if _owes_exchange(metadata, ahead_of[name])}
    behind |= {name for name in member.roster.others if reached and name not in others}
    ended = {name for name, metadata in others.items() if metadata.is_final}
    if not is_urgent and (reached < step or behind - ended - {*pace.absent}):
        return None
    if any(-ahead >= FAR_AHEAD_INTERVALS for ahead in ahead_of.values()):
        return None
    steps = {name: others[name].step if name in others else 0 for name in behind}
    return Interim(steps, functools.partial(in_place, member, part, constants))


def _owes_exchange(metadata: Metadata, ahead: float) -> bool:
    """Whether the member of this `metadata` has an exchange within the intervals by which this site is `ahead`. If it has
    one in every step, nobody waits for the latest."""
    interval = metadata.interval_steps
    due_step = round(metadata.step + ahead * interval) // interval * interval
    return metadata.step < due_step - (interval == 1)


@contextlib.contextmanager
def in_place(member: Member, part: ModelPart, constants: Constants) -> Iterator[None]:
    """On rank 0 alone: within this context, `part` is the global model as `member` knows it."""
    layout, known = member.origin.layout, member.known
    weights = Weights(part, layout)
    vector_N = known.owners.new_vector()
    known.owners.each(known.sum().fill, vector_N)
    buffers = known.buffers() | constants.own_buffers(member)
    with constants.writing(), weights.kept():
        weights.write((layout.split(as_tensor(known.owners.gathered(vector_N))) | buffers).items())
        constants.put_back()
        yield


@contextlib.contextmanager
def global_model_in(
    weights: Weights, member: Member | None, constants: Constants, buffers: Mapping[str, Tensor]
) -> Iterator[None]:
    """The same on every rank, with the `member` of rank 0. `buffers` have the shapes of those that travel."""
    vector_N = weights.paired(empty(weights.held.num_weights))
    buffers = {name: tensor.clone() for name, tensor in buffers.items()}
    if member is not None:
        known = member.known
        known.owners.each(known.sum().fill, vector_N)
        buffers |= known.buffers() | constants.own_buffers(member)
    weights.barrier()
    with constants.writing(), weights.kept():
        weights.write_with_buffers(weights.from_owners(vector_N), buffers)
        constants.put_back()
        yield
