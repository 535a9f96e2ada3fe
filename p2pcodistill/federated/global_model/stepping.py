"""Adds an outer step to a site's contribution. Rank 0 finds the site's share, and each owning rank does the arithmetic."""

from __future__ import annotations

import copy
import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from torch import Tensor

from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.federated.global_model import rebalancing
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import Contribution, Metadata
from p2pcodistill.federated.global_model.contribution_sum import digest_of
from p2pcodistill.federated.global_model.guards.intervals import Judgement, PseudoGradient
from p2pcodistill.federated.global_model.history import MAX_BRANCHES, Branch
from p2pcodistill.federated.global_model.outer import OuterOptimizer
from p2pcodistill.federated.global_model.owners import Owners
from p2pcodistill.federated.global_model.shares import Shares, capped, highest_exponent, with_importance
from p2pcodistill.federated.global_model.sparse import SparseOptimizer
from p2pcodistill.federated.global_model.vectors import Amounts, StochasticRounding, empty_halves
from p2pcodistill.federated.global_model.work import interval_sizes

IMPORTANCE_INTERVALS = 3


class Peers(NamedTuple):
    """The other members' contributions that are `counted`. The site shares its step with those that are `present`. Those
    that are `gone` are sound, but their members do not train."""

    counted: Mapping[str, Contribution]
    present: Sequence[Contribution]
    gone: Sequence[Contribution]


def has_fixed_rate(metadata: Metadata) -> bool:
    """Whether a contribution has begun before 0.5.0. Its run keeps the default outer rate of that time."""
    return metadata.num_exchanges > 0 and not metadata.history.scales_rate


class Stepper:
    """Within one launch of `site`. Without an `outer` optimizer, a step is the site's `Shares` of its pseudo-gradient."""

    def __init__(
        self,
        site: str,
        config: GlobalModelConfig,
        owners: Owners,
        outer: OuterOptimizer | SparseOptimizer | None,
    ) -> None:
        self._site = site
        self._config = config
        self._owners = owners
        self._outer = outer
        self.uses_importance = config.uses_importance and outer is None
        self._highest_exponents: dict[int, float] = {}  # of the turns whose importance this launch has told
        self._has_branched = False
        self.had_fixed_rate = False
        """Whether the site's contribution before the last rollback `has_fixed_rate`."""

    def step(
        self, own: Contribution, gradient: PseudoGradient, judgement: Judgement, peers: Peers
    ) -> Contribution:
        """The site's `own` contribution after the outer step."""
        owners = self._owners
        metadata = own.metadata
        moves: list[rebalancing.Move] = []
        if self._config.max_share is None:  # a cap would undo the balance
            gain = self._config.outer_gain * judgement.factor
            lengths = {turn: gain * length for turn, length in judgement.lengths.items()}
            moves, ledger = rebalancing.plan(
                self._site, own, peers.counted, lengths, owners, is_sparse=self._config.density is not None
            )
            metadata = metadata.with_history(rebalanced=ledger)
        share, num_members = self._share(own, peers.present)
        rate_scale = 1.0
        if self._scales_rate([own, *peers.counted.values()]):
            rate_scale = self._config.rate_scale(num_members)
            metadata = metadata.with_history(scales_rate=True)
        amounts = owners.make(
            with_step,
            owners,
            own.amounts,
            self._outer or Shares(own, peers.present, peers.gone, self._config.max_share, owners),
            gradient.values_N,
            gradient.turns,
            share=share,
            rate_scale=rate_scale,
            factor=judgement.factor,
            moves=moves,
            num_intervals=metadata.num_exchanges // owners.num_turns,
        )
        if not self._has_branched:
            metadata = self._branched(metadata, amounts, gradient.turns)
        sound_size = 0.0 if judgement.verdict.why else judgement.vetted_size
        metadata = replace(
            metadata,
            num_exchanges=metadata.num_exchanges + 1,
            largest_progress=max(metadata.largest_progress, sound_size),
            discarded_progress=judgement.size - judgement.vetted_size,
        )
        own = Contribution(metadata, amounts, own.importance_N, gradient.buffers)
        if gradient.exponents_N is not None and judgement.vetted_size:
            own = self._with_importance(own, gradient.exponents_N, gradient.turns)
        return own

    def _scales_rate(self, contributions: Sequence[Contribution]) -> bool:
        if self._config.density is not None:
            return True
        is_fixed = self.had_fixed_rate or any(has_fixed_rate(each.metadata) for each in contributions)
        return self._outer is not None and not is_fixed

    def _share(self, own: Contribution, present: Sequence[Contribution]) -> tuple[float, float]:
        """The site's share of the tokens of an interval, and the effective number of members: one that has nearly all
        tokens counts as training alone."""
        sizes = interval_sizes([each.metadata.work for each in (own, *present)])
        counted = capped({str(index): size for index, size in enumerate(sizes)}, self._config.max_share)
        total = sum(counted.values())
        return counted["0"] / total, total**2 / sum(size**2 for size in counted.values())

    def _branched(self, metadata: Metadata, amounts: Amounts, turns: frozenset[int]) -> Metadata:
        """`metadata` with the `Branch` of this launch, whose first step has led to these `amounts`."""
        self._has_branched = True
        digests = self._owners.each(_digest_of_turns, self._owners, amounts, turns)
        name = f"{sum(int(digest[:8], 16) for digest in digests) % 16**8:08x}"
        branches = (*metadata.history.branches, Branch(name, metadata.num_exchanges))[-MAX_BRANCHES:]
        return metadata.with_history(line=metadata.history.line or name, branches=branches)

    def wants_importance(self, own: Metadata) -> bool:
        """Whether the next exchange tells the others this site's importance anew. It changes slowly, and costs bytes."""
        num_turns = self._owners.num_turns
        num_intervals = own.num_exchanges // num_turns
        if num_turns > 1 and own.num_exchanges and not own.work.budget_tokens:
            num_intervals = own.step // own.interval_steps  # one exchange may sync several turns
        is_due = num_intervals % IMPORTANCE_INTERVALS == 0
        is_incomplete = 0 < len(self._highest_exponents) < num_turns
        return self.uses_importance and (is_due or is_incomplete)

    def _with_importance(self, own: Contribution, exponents_N: Tensor, turns: frozenset[int]) -> Contribution:
        """`own` with these `root_exponents`, if they are an importance. Some turns may have none, such as the matrices
        under Muon."""
        owners = self._owners
        highest = max(owners.each(highest_exponent, owners, exponents_N, turns))
        if highest == math.inf or (not highest and turns == owners.all_turns):
            return own
        self._highest_exponents |= dict.fromkeys(turns, highest)
        if len(self._highest_exponents) == owners.num_turns and any(self._highest_exponents.values()):
            own = replace(own, metadata=replace(own.metadata, has_importance=True))
        importance_N = owners.make(with_importance, owners, own.importance_N, exponents_N, turns)
        return replace(own, importance_N=importance_N)


# --- at each owning rank ---------------------------------------------------------------------------------------------


@remote
def with_step(
    owners: Owners,
    amounts: Amounts,
    outer: OuterOptimizer | SparseOptimizer | Shares,
    pseudo_gradient_N: Tensor,
    turns: Collection[int],
    *,
    share: float,
    rate_scale: float = 1.0,
    factor: float,
    moves: Sequence[rebalancing.Move],
    num_intervals: int,
) -> Amounts:
    """`amounts` with the step of these `turns` added, after so many intervals. Each fragment is rounded by itself, so its
    bits do not depend on who owns it."""
    grown = copy.copy(amounts)  # a new version, even if this rank owns nothing of these turns
    for index, place in owners.places.items():
        if (turn := owners.turn_of[index]) not in turns:
            continue
        if isinstance(outer, Shares):  # these have a share for each weight
            steps = outer.step(pseudo_gradient_N, place, factor=factor)
        else:
            steps = outer.step(pseudo_gradient_N, place, share=share, factor=factor, rate_scale=rate_scale)
        own_moves = [move for move in moves if move.turn == turn]
        grown_F = empty_halves(place.stop - place.start)
        rounded = StochasticRounding(len(grown_F), num_intervals)
        for piece, step_P in steps:
            rebalancing.add_moves(step_P, own_moves, amounts, piece)
            sum_P = rounded(amounts[piece].float().add_(step_P))
            grown_F[piece.start - place.start : piece.stop - place.start] = sum_P
        grown = grown.replaced(place, grown_F)
    return grown


@remote
def _digest_of_turns(owners: Owners, amounts: Amounts, turns: Collection[int]) -> str:
    return digest_of(amounts[piece] for piece in owners.pieces(turns))
