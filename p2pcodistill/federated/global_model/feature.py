"""All that `[global_model]` adds to the product."""

from p2pcodistill.assembly.features import Feature, Services
from p2pcodistill.core.telemetry.records import EventTypes
from p2pcodistill.federated.global_model import events
from p2pcodistill.federated.global_model.status import GlobalModelStatus


def _services() -> Services:
    from p2pcodistill.federated.global_model.checkpoints.service import StartService
    from p2pcodistill.federated.global_model.sparse.service import SparseSumService

    return StartService.of, SparseSumService.of


FEATURE = Feature(events=EventTypes([events]), state=GlobalModelStatus, services=_services)
