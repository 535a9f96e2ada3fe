"""What a site's events say of its privacy budget."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from p2pcodistill.assembly.features import StatePart
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.federated.privacy.events import PrivacySpent

if TYPE_CHECKING:
    from p2pcodistill.assembly.state import SiteState


@dataclass
class PrivacyStatus(StatePart):
    """The part of a site's state that concerns differential privacy."""

    spent: PrivacySpent | None = None
    """The last charge to the ledger."""

    def take(self, event: Event, state: SiteState) -> None:
        """See `StatePart`."""
        if isinstance(event, PrivacySpent):
            self.spent = event
