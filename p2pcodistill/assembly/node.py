"""The list that joins the services to a node."""

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.plan import SitePlan
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.cards.service import CardService
from p2pcodistill.consortium.last_day_service import LastDayService
from p2pcodistill.consortium.service import MemberListService
from p2pcodistill.core.node.process import Features
from p2pcodistill.core.node.service import ServiceFactory
from p2pcodistill.federated.cross_site.service import CrossSiteService
from p2pcodistill.federated.global_model.checkpoints.service import StartService
from p2pcodistill.federated.global_model.sparse.service import SparseSumService
from p2pcodistill.federated.sums.service import SumService

SERVICES: tuple[ServiceFactory[NodeConfig, SiteState], ...] = (
    LastDayService.of,
    MemberListService.of,
    CardService.of,
    CrossSiteService.of,
    StartService.of,
    SparseSumService.of,
    SumService.of,
)
"""Each factory gets the configuration as the services before it have left it. So the lead's list comes before the services
that need the members. The service for sums takes all messages that no other has taken, and so comes last."""
FEATURES = Features(SitePlan, SiteState, SERVICES)
"""All that the commands add to a node."""
