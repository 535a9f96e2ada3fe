"""Dense outer steps: each updates all parameters, and is added to the member's contribution, of which every site has a
copy."""

from __future__ import annotations

import copy
import functools
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

import torch
from torch import Tensor
from torch.profiler import record_function

from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.federated.global_model import rebalancing
from p2pcodistill.federated.global_model.aggregation_weights import AggregationWeights
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import Contribution, ContributionMetadata, FlatLayout
from p2pcodistill.federated.global_model.contribution_sum import ContributionSum, digest_of
from p2pcodistill.federated.global_model.correction import Correction, CorrectionVector
from p2pcodistill.federated.global_model.launch_state import LaunchState
from p2pcodistill.federated.global_model.outer import OuterOptimizer
from p2pcodistill.federated.global_model.owners import VectorShards
from p2pcodistill.federated.global_model.partitions import ContributionMark, PartitionTracker
from p2pcodistill.federated.global_model.resuming import SavedContribution
from p2pcodistill.federated.global_model.series import ContributionEncoder
from p2pcodistill.federated.global_model.steps import OuterSteps, StepPlan
from p2pcodistill.federated.global_model.vectors import ConcatenatedVector, WeightDeltas, pieces
from p2pcodistill.federated.global_model.windows import VectorWindow

if TYPE_CHECKING:
    from p2pcodistill.core.codistill.exchange import MemberExchange


_MAX_AMOUNT = torch.finfo(torch.float16).max
_DROPPED_BITS = (1 << 13) - 1
"""Those of a float32 that float16 lacks."""
_PLACE_STRIDE, _TIME_STRIDE = 5063, 3393
"""The golden ratio and the root of two, in units of those bits: their multiples are evenly spread."""


class DenseSteps(OuterSteps):
    """The dense implementation of `OuterSteps`. Without an outer optimizer, a step is the site's pseudo-gradient times
    its `AggregationWeights`."""

    def __init__(
        self,
        site: str,
        config: GlobalModelConfig,
        origin: LaunchState,
        before: Mapping[str, ContributionMark],
        vector: CorrectionVector,
        exchange: MemberExchange,
    ) -> None:
        self._site = site
        self._config = config
        self._held = origin.held
        self._owners = owners = origin.owners
        self._exchange = exchange
        self.known = ContributionSum(origin.weights_N, config.max_share, owners)
        self.correction = Correction(self.known, vector)
        self.partitions = PartitionTracker(site, before, config.max_share, owners)
        self._outer = (
            owners.make(OuterOptimizer, config, origin.held, owners) if config.has_outer_optimizer else None
        )
        self._encoder = ContributionEncoder(
            origin.layout,
            origin.held,
            owners,
            origin.samples.describe(),
            tells_importance=config.tells_importance,
        )

    # --- step ----------------------------------------------------------------------------------------------------------

    def room(self, own: Contribution, turns: Collection[int]) -> float:
        return _MAX_AMOUNT - self._owners.largest(own.amounts, turns)

    def step(self, own: Contribution, plan: StepPlan) -> Contribution:
        owners = self._owners
        metadata = own.metadata
        moves: list[rebalancing.RebalancingStep] = []
        if self._config.max_share is None:  # a cap would undo the balance
            gain = self._config.outer_gain * plan.judgement.factor
            lengths = {turn: gain * length for turn, length in plan.judgement.lengths.items()}
            moves, ledger = rebalancing.plan(self._site, own, plan.peers.counted, lengths, owners)
            metadata = metadata.with_history(rebalanced=ledger)
        amounts = owners.make(
            with_step,
            owners,
            self._held,
            own.amounts,
            self._outer
            or AggregationWeights(own, plan.peers.present, plan.peers.gone, self._config.max_share, owners),
            plan.gradient.values_N,
            plan.gradient.turns,
            share=plan.share,
            rate_scale=plan.rate_scale,
            factor=plan.judgement.factor,
            moves=moves,
            num_intervals=metadata.num_exchanges // owners.num_turns,
        )
        return replace(own, metadata=metadata, amounts=amounts)

    def name_of_step(self, own: Contribution, turns: Collection[int]) -> str:
        digests = self._owners.each(_digest_of_turns, self._owners, own.amounts, turns)
        return f"{sum(int(digest[:8], 16) for digest in digests) % 16**8:08x}"

    # --- publish -------------------------------------------------------------------------------------------------------

    @property
    def is_copying(self) -> bool:
        return self._encoder.is_copying

    def continue_chain(self) -> None:
        self._exchange.continue_chain(self._site)

    def publish(
        self,
        own: Contribution,
        number: int,
        readers: Collection[ContributionMetadata | None],
        *,
        is_exact: bool,
        fits_links: bool,
    ) -> None:
        tolerances: dict[str, float] = {}
        if self._outer is not None:
            for of_rank in self._owners.each(self._outer.tolerances, is_last=own.metadata.is_final):
                tolerances |= of_rank
        self._exchange.publish(
            self._encoder.version(own, number, tolerances, is_exact=is_exact, fits_links=fits_links)
        )

    def take_encoded(self, number: int, adopt: Callable[[WeightDeltas], None]) -> bool:
        if (amounts := self._encoder.sent(number, self._exchange.last_sent())) is None:
            return False
        adopt(amounts)
        self._owners.each(amounts.copy_parts)  # into the memory of those that they replace
        return True

    # --- apply ---------------------------------------------------------------------------------------------------------

    def apply(self, name: str, contribution: Contribution, max_size: float = math.inf) -> frozenset[int]:
        before = self.correction.base()
        with record_function("p2pcodistill.sum"):
            turns = self.known.put(name, contribution)
            self.correction.follow(before, turns)
        return turns

    # --- the momentum --------------------------------------------------------------------------------------------------

    def outer_state(self) -> tuple[Tensor | ConcatenatedVector, float] | None:
        return None if self._outer is None else (self._owners.make(self._outer.velocity), self._outer.share)

    def resume(self, saved: SavedContribution, own: Contribution, num_lost: int) -> None:
        if self._outer is not None and saved.outer is not None:
            self._owners.each(self._outer.resume, *saved.outer, saved.own.amounts, own.amounts, num_lost)

    def skip(self, num_intervals: float) -> None:
        if self._outer is not None:
            self._owners.each(self._outer.skip, num_intervals)


# --- at each owning rank ---------------------------------------------------------------------------------------------


@remote
def with_step(
    owners: VectorShards,
    held: FlatLayout,
    amounts: WeightDeltas,
    outer: OuterOptimizer | AggregationWeights,
    pseudo_gradient_N: Tensor,
    turns: Collection[int],
    *,
    share: float,
    rate_scale: float = 1.0,
    factor: float,
    moves: Sequence[rebalancing.RebalancingStep],
    num_intervals: int,
) -> WeightDeltas:
    """`amounts` with the step of these `turns` added, after so many intervals. Each fragment is rounded by itself, so its
    bits do not depend on who owns it."""
    grown = copy.copy(amounts)  # a new version, even if this rank owns nothing of these turns
    for index, place in owners.places.items():
        if (turn := owners.turn_of[index]) not in turns:
            continue
        grown_F = ConcatenatedVector(
            *(parts := held.empty(held.fragments[index], torch.float16, owners.copy_stream))
        )
        own_moves = [move for move in moves if move.turn == turn]
        add = functools.partial(_add_step, amounts, own_moves, num_intervals, grown_F, place.start)
        if isinstance(outer, AggregationWeights):  # these have a share for each weight
            outer.step(pseudo_gradient_N, place, add, factor=factor)
        else:
            outer.step(pseudo_gradient_N, place, add, share=share, factor=factor, rate_scale=rate_scale)
        grown = grown.replaced(place, *parts)
    return grown


def _add_step(
    amounts: WeightDeltas,
    moves: Sequence[rebalancing.RebalancingStep],
    num_intervals: int,
    grown_F: ConcatenatedVector,
    start: int,
    window: VectorWindow,
    step_P: Tensor,
) -> None:
    own_P = window.floats(amounts)
    rebalancing.add_moves(step_P, moves, own_P, window)
    rounded_P = round_stochastically(own_P.add_(step_P), window.place.start - start, num_intervals)
    window.store(grown_F, rounded_P, start)


def round_stochastically(values_P: Tensor, first: int, num_intervals: int) -> Tensor:
    """In place, to the precision of float16: the float32 of a fragment from its `first` number on. The result is right on
    average over the intervals. Rounding to the nearest would drop every step that is less than a two-thousandth of the
    number to which it is added."""
    period = min(len(values_P), _DROPPED_BITS + 1)
    offset = first * _PLACE_STRIDE + num_intervals * _TIME_STRIDE & _DROPPED_BITS
    places_D = torch.arange(period, dtype=torch.int32, device=values_P.device)
    dither_D = places_D.mul_(_PLACE_STRIDE).add_(offset).bitwise_and_(_DROPPED_BITS)
    dither_P = dither_D.repeat(-(-len(values_P) // period))[: len(values_P)]
    values_P.view(torch.int32).add_(dither_P).bitwise_and_(~_DROPPED_BITS)
    return values_P


@remote
def _digest_of_turns(owners: VectorShards, amounts: WeightDeltas, turns: Collection[int]) -> str:
    return digest_of(amounts[piece] for place in owners.places_of(turns) for piece in pieces(place))
