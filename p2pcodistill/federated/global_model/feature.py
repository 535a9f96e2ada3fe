"""Registers the global model as a feature: everything that the table `[global_model]` switches on."""

from __future__ import annotations

from typing import TYPE_CHECKING

from p2pcodistill.assembly.features import Feature, Services
from p2pcodistill.core.telemetry.records import EventTypes
from p2pcodistill.federated.global_model import events, rules
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.status import GlobalModelStatus

if TYPE_CHECKING:
    from p2pcodistill.assembly.config import ExchangeSpec
    from p2pcodistill.assembly.joining import Joining
    from p2pcodistill.cli.hooks import CommandHooks
    from p2pcodistill.core.checkpoint.snapshot import Snapshot
    from p2pcodistill.core.group.capacity import Capacity
    from p2pcodistill.report.part import ReportPart


def _services() -> Services:
    from p2pcodistill.federated.global_model.checkpoints.service import StartService
    from p2pcodistill.federated.global_model.sparse.service import SparseSumService

    return StartService.of, SparseSumService.of


def _join(joining: Joining) -> None:
    from p2pcodistill.federated.global_model.joining import join

    join(joining)


def _capacity(state: Snapshot, spec: ExchangeSpec) -> Capacity:
    from p2pcodistill.federated.global_model.training.capacity import MemberCapacity

    assert spec.global_model is not None, "it switches the feature on"
    return MemberCapacity(state, spec, spec.global_model)


def _command_hooks() -> CommandHooks:
    from p2pcodistill.federated.global_model.commands import GlobalModelHooks

    return GlobalModelHooks()


def _report() -> ReportPart:
    from p2pcodistill.federated.global_model.report import GlobalModelReport

    return GlobalModelReport()


FEATURE = Feature(
    tables={"global_model": GlobalModelConfig},
    check=rules.check,
    plan=rules.plan,
    require_ready=rules.require_start,
    events=EventTypes([events]),
    state=GlobalModelStatus,
    services=_services,
    join=_join,
    capacity=_capacity,
    command_hooks=_command_hooks,
    report=_report,
)
