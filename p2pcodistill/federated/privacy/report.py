"""What the views of a run show of its privacy budget."""

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.federated.privacy.events import PrivacySpent
from p2pcodistill.report.part import ReportPart


class PrivacyReport(ReportPart):
    """See `ReportPart`."""

    def news(self, event: Event, state: SiteState) -> str | None:
        """The ledger before the first step, and after the last."""
        if isinstance(event, PrivacySpent) and event.num_charged in (0, event.num_steps):
            return f"privacy: {event.in_words}"
        return None
