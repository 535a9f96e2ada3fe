"""All that a run with a lead, a study and `last_day` add to the product."""

from __future__ import annotations

from typing import TYPE_CHECKING

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.features import Feature, Services
from p2pcodistill.consortium.config import ConsortiumConfig
from p2pcodistill.consortium.study.config import StudyConfig
from p2pcodistill.errors import ConfigError

if TYPE_CHECKING:
    from p2pcodistill.cli.hooks import CommandHooks
    from p2pcodistill.report.part import ReportPart


def _services() -> Services:
    from p2pcodistill.consortium.last_day_service import LastDayService
    from p2pcodistill.consortium.service import MemberListService, cards_with_lead

    return LastDayService.of, MemberListService.of, cards_with_lead


def _check(config: NodeConfig) -> None:
    if config.study is not None and config.job.listen is not None:
        raise ConfigError("in a study, the node launches each run itself: replace [job] with group.script")
    if config.study is not None and config.sums is not None:
        raise ConfigError(
            "a study cannot have [sums], since the totals of two runs could give a site's part away: remove that table"
        )


def _command_hooks() -> CommandHooks:
    from p2pcodistill.consortium.commands.hooks import ConsortiumHooks

    return ConsortiumHooks()


def _report() -> ReportPart:
    from p2pcodistill.consortium.study.report.part import StudyReport

    return StudyReport()


FEATURE = Feature(
    tables={"consortium": ConsortiumConfig, "study": StudyConfig},
    check=_check,
    services=_services,
    command_hooks=_command_hooks,
    report=_report,
)
