"""All that `[sums]` adds to the product."""

from p2pcodistill.assembly.features import Feature, Services
from p2pcodistill.core.telemetry.records import EventTypes
from p2pcodistill.federated.sums import events
from p2pcodistill.federated.sums.status import SumsStatus


def _services() -> Services:
    from p2pcodistill.federated.sums.service import SumService

    return [SumService.of]


FEATURE = Feature(events=EventTypes([], [events]), state=SumsStatus, services=_services)
