"""All that `[privacy]` adds to the product."""

from __future__ import annotations

from typing import TYPE_CHECKING

from p2pcodistill.assembly.features import Feature
from p2pcodistill.core.telemetry.records import EventTypes
from p2pcodistill.federated.privacy import events, rules
from p2pcodistill.federated.privacy.config import PrivacyConfig, PrivacySpec
from p2pcodistill.federated.privacy.status import PrivacyStatus

if TYPE_CHECKING:
    from p2pcodistill.assembly.joining import Joining
    from p2pcodistill.cli.hooks import CommandHooks
    from p2pcodistill.report.part import ReportPart


def _join(joining: Joining) -> None:
    from p2pcodistill.federated.privacy.joining import join

    join(joining)


def _command_hooks() -> CommandHooks:
    from p2pcodistill.federated.privacy.commands import PrivacyHooks

    return PrivacyHooks()


def _report() -> ReportPart:
    from p2pcodistill.federated.privacy.report import PrivacyReport

    return PrivacyReport()


FEATURE = Feature(
    tables={"privacy": PrivacyConfig, "spec": PrivacySpec},
    check=rules.check,
    plan=rules.plan,
    require_ready=rules.require_current_ledger,
    events=EventTypes([events]),
    state=PrivacyStatus,
    join=_join,
    command_hooks=_command_hooks,
    report=_report,
)
