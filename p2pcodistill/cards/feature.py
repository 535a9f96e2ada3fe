"""What cards add to a node."""

from p2pcodistill.assembly.features import Feature, Services


def _services() -> Services:
    from p2pcodistill.cards.service import CardService

    return [CardService.of]


FEATURE = Feature(services=_services)
