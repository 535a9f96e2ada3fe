"""The part of an outer step that is the same for dense and sparse steps. It computes the site's aggregation weight and
outer learning rate, and afterwards updates the metadata and importance that the site publishes. A weight's *importance*
is the root of its mean squared gradient."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

from torch import Tensor

from p2pcodistill.federated.global_model.aggregation_weights import capped, highest_exponent, with_importance
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import Contribution, ContributionMetadata
from p2pcodistill.federated.global_model.guards.intervals import IntervalDecision, PseudoGradient
from p2pcodistill.federated.global_model.history import MAX_BRANCHES, Branch
from p2pcodistill.federated.global_model.owners import VectorShards
from p2pcodistill.federated.global_model.steps import OuterSteps, PeerContributions, StepPlan
from p2pcodistill.federated.global_model.training_stats import interval_sizes

IMPORTANCE_INTERVALS = 3


def has_fixed_rate(metadata: ContributionMetadata) -> bool:
    """Whether this contribution was begun by a release before 0.5.0. Its run keeps that release's default outer rate."""
    return metadata.num_exchanges > 0 and not metadata.history.scales_rate


class Stepper:
    """Plans and records the outer steps within one launch of a site."""

    def __init__(self, config: GlobalModelConfig, owners: VectorShards, steps: OuterSteps) -> None:
        self._config = config
        self._owners = owners
        self._steps = steps
        self._highest_exponents: dict[int, float] = {}  # of the turns whose importance this launch has told
        self._has_branched = False
        self.had_fixed_rate = False
        """Whether the site's contribution before the last rollback `has_fixed_rate`."""

    def step(
        self,
        own: Contribution,
        gradient: PseudoGradient,
        judgement: IntervalDecision,
        peers: PeerContributions,
    ) -> Contribution:
        """The site's `own` contribution after the outer step."""
        share, num_members = self._share(own, peers.present)
        scales_rate = self._scales_rate([own, *peers.counted.values()])
        rate_scale = self._config.rate_scale(num_members) if scales_rate else 1.0
        own = self._steps.step(own, StepPlan(gradient, judgement, peers, share, rate_scale))
        metadata = own.metadata.with_history(scales_rate=True) if scales_rate else own.metadata
        if not self._has_branched or not metadata.history.line:
            metadata = self._branched(metadata, self._steps.name_of_step(own, gradient.turns))
        sound_size = 0.0 if judgement.verdict.why else judgement.vetted_size
        metadata = replace(
            metadata,
            num_exchanges=metadata.num_exchanges + 1,
            largest_progress=max(metadata.largest_progress, sound_size),
            discarded_progress=judgement.size - judgement.vetted_size,
        )
        own = Contribution(metadata, own.amounts, own.importance_N, gradient.buffers)
        if gradient.exponents_N is not None and judgement.vetted_size:
            own = self._with_importance(own, gradient.exponents_N, gradient.turns)
        return own

    def _scales_rate(self, contributions: Sequence[Contribution]) -> bool:
        if self._config.density is not None:
            return True
        is_fixed = self.had_fixed_rate or any(has_fixed_rate(each.metadata) for each in contributions)
        return self._config.has_outer_optimizer and not is_fixed

    def _share(self, own: Contribution, present: Sequence[Contribution]) -> tuple[float, float]:
        """The site's share of the tokens of an interval, and the effective number of members: one that has nearly all
        tokens counts as training alone."""
        sizes = interval_sizes([each.metadata.work for each in (own, *present)])
        counted = capped({str(index): size for index, size in enumerate(sizes)}, self._config.max_share)
        total = sum(counted.values())
        return counted["0"] / total, total**2 / sum(size**2 for size in counted.values())

    def _branched(self, metadata: ContributionMetadata, name: str) -> ContributionMetadata:
        """`metadata` with a `Branch` that records where this launch began. `name` identifies the launch's first outer
        step."""
        self._has_branched = True
        branches = (*metadata.history.branches, Branch(name, metadata.num_exchanges))[-MAX_BRANCHES:]
        return metadata.with_history(line=metadata.history.line or name, branches=branches)

    def wants_importance(self, own: ContributionMetadata) -> bool:
        """Whether the next exchange publishes this site's importance anew. It changes slowly, and costs bytes."""
        num_turns = self._owners.num_turns
        num_intervals = own.num_exchanges // num_turns
        if num_turns > 1 and own.num_exchanges and not own.work.budget_tokens:
            num_intervals = own.step // own.interval_steps  # one exchange may sync several turns
        is_due = num_intervals % IMPORTANCE_INTERVALS == 0
        is_incomplete = 0 < len(self._highest_exponents) < num_turns
        return self._config.tells_importance and (is_due or is_incomplete)

    def _with_importance(self, own: Contribution, exponents_N: Tensor, turns: frozenset[int]) -> Contribution:
        """`own` with the importance that `exponents_N` encodes (see `root_exponents`), unless that is not finite, or is
        zero for the whole model. Some turns may have no importance, such as the matrices under Muon."""
        owners = self._owners
        highest = max(owners.each(highest_exponent, owners, exponents_N, turns))
        if highest == math.inf or (not highest and turns == owners.all_turns):
            return own
        self._highest_exponents |= dict.fromkeys(turns, highest)
        if len(self._highest_exponents) == owners.num_turns and any(self._highest_exponents.values()):
            own = replace(own, metadata=replace(own.metadata, has_importance=True))
        importance_N = owners.make(with_importance, owners, own.importance_N, exponents_N, turns)
        return replace(own, importance_N=importance_N)
