"""What the commands add to the core's node: the whole plan and state, and the services of the features in use."""

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.features import Services, used_by
from p2pcodistill.assembly.plan import SitePlan
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.node.process import NodeFeatures


def services_of(config: NodeConfig) -> Services:
    """What makes the services of the site with this file, in their order."""
    return [make for feature in used_by(config) for make in feature.services()]


FEATURES = NodeFeatures(SitePlan, SiteState, services_of)
