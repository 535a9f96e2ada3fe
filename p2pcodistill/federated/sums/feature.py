"""All that `[sums]` adds to the product."""

from p2pcodistill.assembly.features import Feature, Services
from p2pcodistill.core.telemetry.records import EventTypes
from p2pcodistill.federated.sums import events


def _services() -> Services:
    from p2pcodistill.federated.sums.service import SumService

    return [SumService.of]


FEATURE = Feature(events=EventTypes([], [events]), services=_services)
