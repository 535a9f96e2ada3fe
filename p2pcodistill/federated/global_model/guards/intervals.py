"""Checks the site's own pseudo-gradient, the change of its weights over the last exchange interval, before each outer
step. It is then used as it is, clipped or dropped."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from torch import Tensor

from p2pcodistill.federated.global_model.contribution import ContributionMetadata
from p2pcodistill.federated.global_model.guards.norm_limits import MAX_UNVETTED_RATIO, progress_limit
from p2pcodistill.federated.global_model.guards.spikes import ClipDecision, SpikeGuard
from p2pcodistill.federated.global_model.owners import VectorShards


@dataclass(frozen=True, slots=True)
class PseudoGradient:
    """The change of a site's weights in the fragments of some sync slots (`turns`), and the model's `buffers` after it.
    `exponents_N` are the `root_exponents` of its second moments, if it publishes a new importance."""

    values_N: Tensor
    turns: frozenset[int]
    buffers: Mapping[str, Tensor]
    exponents_N: Tensor | None = None


class IntervalDecision(NamedTuple):
    """The `verdict` on a pseudo-gradient of this `size` (rms), which has these norms (`lengths`) in its sync slots."""

    verdict: ClipDecision
    size: float
    lengths: Mapping[int, float]
    unvetted_factor: float
    """Below 1 if it is clipped, because it is long and there is nothing to compare it with."""

    @property
    def factor(self) -> float:
        """The factor by which it goes in."""
        return self.unvetted_factor * self.verdict.factor

    @property
    def vetted_size(self) -> float:
        """Its size, if later intervals may be compared with it; otherwise 0."""
        return self.size if self.unvetted_factor == 1 else 0.0


@dataclass(frozen=True, slots=True)
class PseudoGradientGuard:
    """The guard of a site that has begun at `first_step`, from weights with the rms `start_rms`. The norm of an outer
    step is up to `gain` times that of the pseudo-gradient. Without a guard against `spikes`, only outright divergence is
    dropped."""

    owners: VectorShards
    first_step: int
    start_rms: float
    gain: float
    spikes: SpikeGuard | None

    def judge(
        self,
        gradient: PseudoGradient,
        metadata: ContributionMetadata,
        others: Mapping[str, ContributionMetadata],
        along: Collection[str],
        *,
        room: float,
        clips_unvetted: bool,
    ) -> IntervalDecision:
        """`along` names those of the `others` that train at the same time. No weight's step may exceed `room`."""
        values_N = gradient.values_N
        lengths = {turn: self.owners.rms(values_N, [turn]) for turn in sorted(gradient.turns)}
        squares = sum(
            length * length * self.owners.num_weights_in([turn]) for turn, length in lengths.items()
        )
        size = math.sqrt(squares / max(1, self.owners.num_weights_in(lengths)))
        limit = math.inf  # the first steps before a stop say nothing about an interval
        if metadata.step - self.first_step >= metadata.interval_steps:
            limit = progress_limit(metadata, others.values(), start_rms=self.start_rms)
        factor = 1.0
        is_unvetted = limit == math.inf and not metadata.discarded_progress
        if clips_unvetted and is_unvetted and 0 < MAX_UNVETTED_RATIO * self.start_rms < size < math.inf:
            factor = MAX_UNVETTED_RATIO * self.start_rms / size

        verdict = ClipDecision()
        broken = [name for name, buffer in gradient.buffers.items() if not buffer.isfinite().all()]
        if not (math.isfinite(size) and self._fits(gradient, size, room / (factor * self.gain))):
            verdict = ClipDecision(0.0, "its weights are no longer finite, or huge")
        elif broken:
            verdict = ClipDecision(0.0, f"its buffer {broken[0]} is no longer finite")
        elif size > limit:
            verdict = ClipDecision(0.0, f"its weights moved {size / limit:.1f} times as far as training can")
        elif self.spikes is not None:
            works = [others[name].work for name in along]
            verdict = min(self.spikes.judge(values_N, *each, metadata, works) for each in lengths.items())
        return IntervalDecision(verdict, size, lengths, factor)

    def _fits(self, gradient: PseudoGradient, size: float, room: float) -> bool:
        owners = self.owners
        is_small = size * math.sqrt(owners.num_weights) < room
        return is_small or owners.largest(gradient.values_N, gradient.turns) < room
