"""The interface through which a `LocalMember` computes, publishes and applies its outer steps. `dense` and `sparse`
implement it."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple

from torch import Tensor

from p2pcodistill.federated.global_model.contribution import Contribution, ContributionMetadata
from p2pcodistill.federated.global_model.contribution_sum import ContributionSum
from p2pcodistill.federated.global_model.correction import Correction
from p2pcodistill.federated.global_model.guards.intervals import IntervalDecision, PseudoGradient
from p2pcodistill.federated.global_model.partitions import PartitionTracker
from p2pcodistill.federated.global_model.resuming import SavedContribution
from p2pcodistill.federated.global_model.vectors import ConcatenatedVector, WeightDeltas


class PeerContributions(NamedTuple):
    """The other members' contributions that are `counted`. The site's aggregation weight is relative to those that are
    `present`. Those that are `gone` are valid, but their members are not training."""

    counted: Mapping[str, Contribution]
    present: Sequence[Contribution]
    gone: Sequence[Contribution]


class StepPlan(NamedTuple):
    """The inputs of an outer step. The site has this `share` of the tokens, and `rate_scale` multiplies the outer
    learning rate."""

    gradient: PseudoGradient
    judgement: IntervalDecision
    peers: PeerContributions
    share: float
    rate_scale: float


class OuterSteps(ABC):
    """A member's outer steps, at rank 0 and within one launch."""

    known: ContributionSum
    correction: Correction
    partitions: PartitionTracker

    @abstractmethod
    def room(self, own: Contribution, turns: Collection[int]) -> float:
        """How far a step may move any weight of these `turns` before the numbers overflow."""

    @abstractmethod
    def step(self, own: Contribution, plan: StepPlan) -> Contribution:
        """Make the site's step. Returns its `own` contribution, which is to be published and applied next."""

    @abstractmethod
    def name_of_step(self, own: Contribution, turns: Collection[int]) -> str:
        """Eight hexadecimal digits that distinguish the step just made, in these `turns`, from any other."""

    @abstractmethod
    def publish(
        self,
        own: Contribution,
        number: int,
        readers: Collection[ContributionMetadata | None],
        *,
        is_exact: bool,
        fits_links: bool,
    ) -> None:
        """Send `own` as the version with this `number`. `readers` has each other member's metadata, if any."""

    @abstractmethod
    def take_encoded(self, number: int, adopt: Callable[[WeightDeltas], None]) -> bool:
        """If the version with this `number` is the last one encoded, `adopt` what it decodes to. Returns whether it is."""

    @abstractmethod
    def apply(self, name: str, contribution: Contribution, max_size: float = math.inf) -> frozenset[int]:
        """Make a version of a member's contribution part of the global model, and of the `correction`, which
        `Syncer.sync` subtracts from the weights. Returns the turns that have changed.

        A log is only decoded now, step by step. That raises OSError, or RefusedError, as for a step over `max_size` (rms).
        """

    @abstractmethod
    def outer_state(self) -> tuple[Tensor | ConcatenatedVector, float] | None:
        """For a training checkpoint; see `SavedContribution`."""

    @abstractmethod
    def resume(self, saved: SavedContribution, own: Contribution, num_lost: int) -> None:
        """Go on from the `saved` outer state, after which the site's `own` contribution has had `num_lost` intervals."""

    @abstractmethod
    def skip(self, num_intervals: float) -> None:
        """The run has made so many intervals without this site, which makes its outer state as much older."""

    def continue_chain(self) -> None:  # noqa: B027
        """Build on the frames that an earlier launch has published."""

    @property
    def is_copying(self) -> bool:
        """Whether new versions have to wait while the site's chain begins anew."""
        return False

    @property
    def is_throttled(self) -> bool:
        """Whether training has to pause, because peers would take more frames for a flood, and none may be skipped."""
        return False
