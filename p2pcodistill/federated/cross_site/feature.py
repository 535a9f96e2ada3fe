"""All that `cross_site` and `only_tests` add to the product."""

from __future__ import annotations

from typing import TYPE_CHECKING

from p2pcodistill.assembly.features import Feature, Services
from p2pcodistill.core.telemetry.records import EventTypes
from p2pcodistill.federated.cross_site import events, rules
from p2pcodistill.federated.cross_site.folder import CrossSiteSpec
from p2pcodistill.federated.cross_site.status import CrossSiteStatus

if TYPE_CHECKING:
    from p2pcodistill.assembly.joining import Joining
    from p2pcodistill.report.part import ReportPart


def _services() -> Services:
    from p2pcodistill.federated.cross_site.service import CrossSiteService

    return [CrossSiteService.of]


def _join(joining: Joining) -> None:
    from p2pcodistill.federated.cross_site.joining import join

    join(joining)


def _report() -> ReportPart:
    from p2pcodistill.federated.cross_site.report import CrossSiteReport

    return CrossSiteReport()


FEATURE = Feature(
    tables={"spec": CrossSiteSpec},
    check=rules.check,
    plan=rules.plan,
    events=EventTypes([events]),
    state=CrossSiteStatus,
    services=_services,
    join=_join,
    report=_report,
)
