"""What cards add to a node."""

from p2pcodistill.assembly.features import Feature, Services
from p2pcodistill.cards.config import CardsConfig


def _services() -> Services:
    from p2pcodistill.cards.service import CardService

    return [CardService.of]


FEATURE = Feature(tables={"cards": CardsConfig}, services=_services)
