"""What the parts that a `Member` calls may use of it in return, so that none of them imports it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from p2pcodistill.core.checkpoint.offer import Offer
from p2pcodistill.core.diagnostics import Warner
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.federated.global_model.arrivals import (
    Arrivals,
)
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import Contribution, Metadata
from p2pcodistill.federated.global_model.contribution_sum import ContributionSum
from p2pcodistill.federated.global_model.guards.vetting import Vetting
from p2pcodistill.federated.global_model.history import Roster
from p2pcodistill.federated.global_model.origin import Origin
from p2pcodistill.federated.global_model.owners import Owners
from p2pcodistill.federated.global_model.resuming import Unpublished
from p2pcodistill.federated.global_model.sides import Sides
from p2pcodistill.federated.global_model.states import State
from p2pcodistill.federated.global_model.steps import OuterSteps


class MemberView(Protocol):
    """`Member` describes these."""

    roster: Roster
    config: GlobalModelConfig
    origin: Origin
    owners: Owners
    clock: Callable[[], float]
    report: Callable[[Event], None]
    warn: Warner
    state: State
    own: Contribution
    unpublished: Unpublished | None
    steps: OuterSteps
    known: ContributionSum
    vetting: Vetting
    arrivals: Arrivals
    sides: Sides
    deferred: dict[str, tuple[Offer, Contribution]]
    has_trained: bool
    last_number: int
    before_taking: Callable[[str, Metadata], None]

    @property
    def has_greeted(self) -> bool:
        """See `Member`."""

    @property
    def others(self) -> dict[str, Metadata]:
        """See `Member`."""

    @property
    def trusted(self) -> list[str]:
        """See `Member`."""

    @property
    def absent(self) -> list[str]:
        """See `Member`."""

    def number_of(self, frame_step: int) -> int:
        """See `Member`."""

    def tell(self, **changes: Any) -> None:
        """See `Member`."""

    def publish(self, *, is_exact: bool) -> None:
        """See `Member`."""
