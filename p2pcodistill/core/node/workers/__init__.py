"""A site's workers as its node sees them: something that trains until it has finished, and messages to and from rank 0."""

from __future__ import annotations

from typing import Any

from p2pcodistill.core.config.site import CoreConfig
from p2pcodistill.core.node.plan import CorePlan
from p2pcodistill.core.node.workers.base import NodeHooks, RankNews, Workers
from p2pcodistill.core.node.workers.launched import LaunchedWorkers
from p2pcodistill.core.node.workers.supervise import StopSwitch
from p2pcodistill.core.runfolder import RunPaths
from p2pcodistill.core.telemetry.log import EventLog

__all__ = ["NodeHooks", "RankNews", "Workers", "workers_of"]


def workers_of(
    config: CoreConfig,
    plan: CorePlan[Any],
    folder: RunPaths,
    events: EventLog,
    stop: StopSwitch,
    node: NodeHooks,
) -> Workers:
    """The workers that `config` asks for. They hold nothing that needs closing, except while they `run`."""
    if config.job.listen is None:
        return LaunchedWorkers(config, plan, folder, events, stop, node)
    from p2pcodistill.core.node.workers.attached import AttachedWorkers  # other nodes start sooner without it

    return AttachedWorkers(config, plan, folder, events, stop, node)
