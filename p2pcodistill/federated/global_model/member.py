"""A site's state as a member of the global model: its own contribution (the sum of its updates), and its copies of the
others'. Rank 0 holds it.

`membership` has the operations that change it, `states` its life cycle, and a `SyncPolicy` decides when it waits and
exchanges.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from p2pcodistill.core.checkpoint.offer import CheckpointOffer
from p2pcodistill.core.diagnostics import Warner
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.federated.global_model import forks
from p2pcodistill.federated.global_model.arrivals import ContributionReceiver
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import Contribution, ContributionMetadata
from p2pcodistill.federated.global_model.correction import CorrectionVector
from p2pcodistill.federated.global_model.dense import DenseSteps
from p2pcodistill.federated.global_model.fork_state import ForkState
from p2pcodistill.federated.global_model.guards.admission import ContributionFilter
from p2pcodistill.federated.global_model.guards.dropped_tokens import DroppedTokens
from p2pcodistill.federated.global_model.guards.spikes import SpikeGuard
from p2pcodistill.federated.global_model.history import ModelMembers
from p2pcodistill.federated.global_model.launch_state import LaunchState
from p2pcodistill.federated.global_model.partitions import unsettled
from p2pcodistill.federated.global_model.resuming import SavedContribution, UnpublishedUpdate
from p2pcodistill.federated.global_model.series import steps_per_version
from p2pcodistill.federated.global_model.sparse.steps import SparseSteps
from p2pcodistill.federated.global_model.states import TRANSITIONS, MemberState, MemberTrigger
from p2pcodistill.federated.global_model.stepping import Stepper
from p2pcodistill.federated.global_model.steps import OuterSteps

if TYPE_CHECKING:
    from p2pcodistill.core.codistill.exchange import MemberExchange


class LocalMember:
    """The member's state within one launch, which begins with what a training checkpoint has `saved`."""

    def __init__(
        self,
        roster: ModelMembers,
        config: GlobalModelConfig,
        origin: LaunchState,
        saved: SavedContribution | None,
        vector: CorrectionVector,
        exchange: MemberExchange,
        clock: Callable[[], float],
    ) -> None:
        self.roster, self.config, self.origin = roster, config, origin
        self.exchange, self.clock = exchange, clock
        self.report: Callable[[Event], None] = exchange.report
        self.warn = Warner(exchange.report)
        self.state = MemberState.READING
        self.own = origin.empty if saved is None else saved.own
        """This site's contribution. The others hold what its frames decode to, which is a little less exact."""
        self.unpublished: UnpublishedUpdate | None = None if saved is None else saved.unpublished
        """What the training checkpoint holds besides `own`, until that has been contributed."""
        self.stored: CheckpointOffer | None = None
        """The site's last frame that its node has stored."""
        self.owners = owners = origin.owners
        self.start_rms = owners.rms(origin.weights_N, owners.all_turns)
        self.steps: OuterSteps
        before = {} if saved is None else saved.before
        if config.density is None:
            self.steps = DenseSteps(roster.site, config, origin, before, vector, exchange)
        else:
            self.steps = SparseSteps(roster.site, config, origin, before, vector, exchange, clock)
        self.known = self.steps.known
        self.correction = self.steps.correction
        self.partitions = self.steps.partitions
        self.stepper = Stepper(config, owners, self.steps)
        self.vetting = ContributionFilter(
            roster, config, self.known, self.start_rms, owes_all=origin.is_pooled
        )
        self.guard = SpikeGuard(self.known, origin.held, origin.output_layer)
        self.guards_spikes = (
            config.has_outer_optimizer if config.guards_spikes is None else config.guards_spikes
        )
        self.waste = DroppedTokens(owners.num_turns, origin.empty.metadata.interval_steps)
        self.arrivals = ContributionReceiver(
            exchange, [roster.site, *roster.others], origin.layout, origin.samples
        )
        self.arrivals.before_copy = self.partitions.free_memory
        self.sides = ForkState(
            roster, config, self.vetting, self.arrivals, owners.num_turns, clock, self.report, self.warn
        )
        self.stop_requested = self.has_trained = False
        self.news: frozenset[int] = frozenset()
        """The turns in which the global model has changed by more than early frames since somebody last cleared them."""
        self.deferred: dict[str, tuple[CheckpointOffer, Contribution]] = {}
        """The versions that do not count yet, until they do or a newer one arrives."""
        self.last_number = -1  # of this site's versions
        self.before_taking: Callable[[str, ContributionMetadata], None] = lambda _name, _metadata: None
        """Called before a version of another member's contribution begins to count."""

    def fire(self, trigger: MemberTrigger) -> None:
        """Make the transition for this `trigger`. Raises KeyError if the present state has none."""
        self.state = TRANSITIONS[self.state, trigger]

    @property
    def has_greeted(self) -> bool:
        """Whether this launch has published anything."""
        return self.state not in (MemberState.READING, MemberState.RESUMING)

    @property
    def has_diverged(self) -> bool:
        """See `MemberState.DIVERGED`."""
        return self.state is MemberState.DIVERGED

    @property
    def others(self) -> dict[str, ContributionMetadata]:
        """The metadata of the other members whose contributions count."""
        return {
            name: metadata for name, metadata in self.vetting.metadata_of.items() if name != self.roster.site
        }

    @property
    def trusted(self) -> list[str]:
        """The other members that can still contribute."""
        return self.sides.trusted

    @property
    def unsettled(self) -> list[str]:
        """The members that have yet to take back what they have learnt apart. Until then, the sum is no model."""
        return self.sides.unreverted + (unsettled(self.vetting.metadata_of) if self.sides.takes_mean else [])

    def lacks_valid_contribution(self, name: str) -> bool:
        """Whether the member `name` has no contribution that counts, or its newest ones do not."""
        vetting = self.vetting
        return name not in self.known.counted or name in vetting.refused or vetting.is_diverging(name)

    def number_of(self, frame_step: int) -> int:
        """The number of the version to which a frame belongs."""
        return frame_step // steps_per_version(self.origin.layout)

    @property
    def wants_importance(self) -> bool:
        """See `Stepper`."""
        return self.stepper.wants_importance(self.own.metadata)

    def note_training(self) -> None:
        """The site has made steps from the global model as it is now, and so owes something to all who are in it."""
        unreverted = self.sides.unreverted
        counted = {
            self.roster.alias(name): of
            for name, of in self.vetting.metadata_of.items()
            if name not in unreverted
        }
        self.own = replace(self.own, metadata=forks.trained_on(self.own.metadata, counted))

    def tell(self, **changes: Any) -> None:
        """Replace these fields of the metadata that the site publishes next."""
        self.own = replace(self.own, metadata=replace(self.own.metadata, **changes))

    def plan(self, num_steps: int) -> None:
        """Call this just before an exchange, to publish this length of the run. Members that compared other lengths than
        they have published could wait for each other. A privacy budget keeps its plan."""
        if self.origin.num_spent:
            return
        first_steps = self.origin.empty.metadata.num_steps
        work = replace(self.own.metadata.work, first_steps=first_steps if num_steps != first_steps else 0)
        self.tell(num_steps=num_steps, work=work)
