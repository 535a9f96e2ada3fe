"""What a site's events say of its privacy budget."""

from __future__ import annotations

from dataclasses import dataclass

from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.state.site import CoreState
from p2pcodistill.federated.privacy.events import PrivacySpent


@dataclass
class PrivacyStatus(CoreState):
    """The part of a site's state that concerns differential privacy."""

    privacy: PrivacySpent | None = None
    """The last charge to the ledger; None at a site without `[privacy]`."""

    def take(self, event: Event) -> None:
        """See `CoreState`."""
        super().take(event)
        if isinstance(event, PrivacySpent):
            self.privacy = event
