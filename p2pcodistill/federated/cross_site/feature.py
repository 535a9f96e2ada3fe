"""All that `cross_site` and `only_tests` add to the product."""

from p2pcodistill.assembly.features import Feature, Services
from p2pcodistill.core.telemetry.records import EventTypes
from p2pcodistill.federated.cross_site import events
from p2pcodistill.federated.cross_site.status import CrossSiteStatus


def _services() -> Services:
    from p2pcodistill.federated.cross_site.service import CrossSiteService

    return [CrossSiteService.of]


FEATURE = Feature(events=EventTypes([events]), state=CrossSiteStatus, services=_services)
