"""All that `[sums]` adds to the product."""

from __future__ import annotations

from typing import TYPE_CHECKING

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.features import Feature, Services
from p2pcodistill.core.telemetry.records import EventTypes
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.config import MAX_MEMBERS
from p2pcodistill.federated.sums import events
from p2pcodistill.federated.sums.config import SumsConfig
from p2pcodistill.federated.sums.status import SumsStatus

if TYPE_CHECKING:
    from p2pcodistill.assembly.joining import Joining
    from p2pcodistill.cli.hooks import CommandHooks
    from p2pcodistill.report.part import ReportPart


def _services() -> Services:
    from p2pcodistill.federated.sums.service import SumService

    return [SumService.of]


def _join(joining: Joining) -> None:
    from p2pcodistill.federated.sums.asking import connect_sums
    from p2pcodistill.federated.sums.summing import SumSetup

    table, exchange, is_private = joining.spec.sums, joining.exchange, joining.privacy is not None
    assert table is not None and exchange is not None, "a node has switched the feature on"
    joining.options["sums"] = SumSetup(table, connect_sums(exchange), is_private, joining.script.weight)


def _check(config: NodeConfig) -> None:
    if len(config.peers) >= MAX_MEMBERS:
        raise ConfigError(f"a sum can have at most {MAX_MEMBERS} members: remove [sums]")


def _command_hooks() -> CommandHooks:
    from p2pcodistill.federated.sums.hooks import SumsHooks

    return SumsHooks()


def _report() -> ReportPart:
    from p2pcodistill.federated.sums.report import SumsReport

    return SumsReport()


FEATURE = Feature(
    tables={"sums": SumsConfig},
    check=_check,
    events=EventTypes([], [events]),
    state=SumsStatus,
    services=_services,
    join=_join,
    command_hooks=_command_hooks,
    report=_report,
)
