"""What the views of a run show of the exchange of final weights."""

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.federated.cross_site.events import ConsensusSaved, KeptWeightsAwaited
from p2pcodistill.report.part import ReportPart


class CrossSiteReport(ReportPart):
    """See `ReportPart`."""

    def news(self, event: Event, state: SiteState) -> str | None:
        """For whose weights the site waits, and where their mean is."""
        match event:
            case ConsensusSaved() | KeptWeightsAwaited(members=[_, *_]):
                return event.in_words
        return None
