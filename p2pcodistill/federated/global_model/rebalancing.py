"""Keeps the members' contributions small in a long run, so that their float16 resolution stays much finer than an outer
step.

With non-IID data, each member's updates have a persistent bias. These biases cancel in the global model, but accumulate
in each contribution. So at each exchange, members i and j move their contributions towards each other, which keeps their
sum:

    contribution[i] += rate * (contribution[j] - contribution[i])

A contribution then holds at most the bias that accumulates in `HORIZON_INTERVALS` exchange intervals. The two members
need not act at the same time. Each publishes the sum of its rates so far, and is never more than one rate ahead of the
other. So a member that is slow or offline leaves an error of at most one outer step, once.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from torch import Tensor

from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.federated.global_model.contribution import Contribution
from p2pcodistill.federated.global_model.owners import VectorShards
from p2pcodistill.federated.global_model.vectors import WeightDeltas
from p2pcodistill.federated.global_model.windows import VectorWindow

HORIZON_INTERVALS = 128
"""A younger contribution is left as it is."""
_PLAIN_HORIZONS = 4
"""Without an outer optimizer, it is left so many times as long. Most such runs end before, so that `guards.harm` can
determine what each member has added."""
_UNIT = 2.0**-24
"""Rates are whole multiples of this, so that their sums are exact."""
_MAX_SIZE_RATIO = 1024
"""If a contribution is this many times as large as a pseudo-gradient, float16 is about as coarse as that."""


@remote
class RebalancingStep(NamedTuple):
    """In the fragments of one sync slot (`turn`), a contribution moves by this `rate` `towards` another."""

    turn: int
    rate: float
    towards: WeightDeltas


def age_warning(own: Contribution, owners: VectorShards) -> str | None:
    """Once in each horizon: what to do if the contribution has grown too large, as it can without rebalancing."""
    if own.metadata.num_exchanges % (HORIZON_INTERVALS * owners.num_turns):
        return None
    if not 0 < _MAX_SIZE_RATIO * own.metadata.largest_progress < owners.rms(own.amounts, owners.all_turns):
        return None
    return (
        "this site's contribution has grown so large that its rounding costs loss. To fold all contributions into the "
        "start, roll the run back to its newest checkpoint: p2pcodistill continue FILE --from DIGEST"
    )


def plan(
    site: str,
    own: Contribution,
    others: Mapping[str, Contribution],
    lengths: Mapping[int, float],
    owners: VectorShards,
) -> tuple[list[RebalancingStep], dict[str, tuple[int, ...]]]:
    """The moves of `site` towards the `others`, and its `ContributionHistory.rebalanced` after them. `lengths` has the size
    (rms) of a whole outer step in each turn that is exchanged. The moves shrink with it as the learning rate decays."""
    ledger = dict(own.metadata.history.rebalanced)
    oldest = max(each.metadata.num_exchanges for each in (own, *others.values()))
    num_horizons = _PLAIN_HORIZONS if own.metadata.work.outer_optimizer == "none" else 1
    if oldest < num_horizons * HORIZON_INTERVALS * owners.num_turns:
        return [], ledger
    moves = []
    for turn, length in lengths.items():
        own_rms = owners.rms(own.amounts, [turn])
        for name, other in others.items():
            rate = length and length / max(HORIZON_INTERVALS * length, own_rms + other.amounts.rms)
            ours = [*ledger.get(name, [0] * owners.num_turns)]
            theirs = dict(enumerate(other.metadata.history.rebalanced.get(site, ()))).get(turn, 0)
            units = int(rate / (1 + len(others)) / _UNIT) - max(0, ours[turn] - theirs)
            if units > 0:
                ours[turn] += units
                ledger[name] = tuple(ours)
                moves.append(RebalancingStep(turn, units * _UNIT, other.amounts))
    return moves, ledger


def add_moves(step_P: Tensor, moves: Sequence[RebalancingStep], own_P: Tensor, window: VectorWindow) -> None:
    """Add the `moves` of a site's contribution, which is `own_P` in this `window`, to its step."""
    for move in moves:
        step_P.add_(window.floats(move.towards), alpha=move.rate)
    if moves:
        step_P.sub_(own_P, alpha=sum(move.rate for move in moves))
