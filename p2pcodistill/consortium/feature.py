"""All that a run with a lead, a study and `last_day` add to the product."""

from p2pcodistill.assembly.features import Feature, Services


def _services() -> Services:
    from p2pcodistill.consortium.last_day_service import LastDayService
    from p2pcodistill.consortium.service import MemberListService, cards_with_lead

    return LastDayService.of, MemberListService.of, cards_with_lead


FEATURE = Feature(services=_services)
