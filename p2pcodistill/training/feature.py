"""All that the built-in tasks add to the product."""

from __future__ import annotations

from typing import TYPE_CHECKING

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.config.tasks import one_of
from p2pcodistill.assembly.features import Feature
from p2pcodistill.assembly.model_digest import digest_model
from p2pcodistill.training.config import TASKS
from p2pcodistill.training.config.length import choose_passes
from p2pcodistill.training.config.privacy import fit_to_privacy
from p2pcodistill.training.config.sums import check_sums, has_head

if TYPE_CHECKING:
    from p2pcodistill.assembly.plan import SitePlan
    from p2pcodistill.cli.hooks import CommandHooks
    from p2pcodistill.report.part import ReportPart


def _check(config: NodeConfig) -> None:
    choose_passes(config)
    check_sums(config)
    fit_to_privacy(config)


def _plan(plan: SitePlan, config: NodeConfig) -> None:
    plan.has_head_from_sums = has_head(config)
    if config.uses_task:
        plan.model_digest = digest_model(plan.task)


def _command_hooks() -> CommandHooks:
    from p2pcodistill.training.commands.hooks import TaskHooks

    return TaskHooks()


def _report() -> ReportPart:
    from p2pcodistill.training.report import TaskReport

    return TaskReport()


FEATURE = Feature(
    tables={"task": one_of(TASKS)}, check=_check, plan=_plan, command_hooks=_command_hooks, report=_report
)
