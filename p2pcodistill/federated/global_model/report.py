"""What the views of a run show of its global model."""

from __future__ import annotations

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.federated.global_model.events import GlobalModelJoined
from p2pcodistill.federated.global_model.status import event_in_words
from p2pcodistill.report.outgoing import Item, Kind, Sender
from p2pcodistill.report.part import ReportPart


class GlobalModelReport(ReportPart):
    """See `ReportPart`."""

    def news(self, event: Event, state: SiteState) -> str | None:
        """See `event_in_words`."""
        return event_in_words(event, state.site)

    def sent(self, event: Event, time_s: float, sender: Sender) -> list[Item]:
        """The site's frames are contributions, which all members get."""
        if isinstance(event, GlobalModelJoined):
            sender.students.update(event.members)
            sender.frame_kind = Kind.CONTRIBUTION
        return []
