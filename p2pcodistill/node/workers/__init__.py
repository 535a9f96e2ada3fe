"""A site's workers as its node sees them: something that trains until it has finished, and messages to and from rank 0."""

from __future__ import annotations

from p2pcodistill.config.site import NodeConfig
from p2pcodistill.node.plan import SitePlan
from p2pcodistill.node.workers.base import NodeHooks, RankNews, Workers
from p2pcodistill.node.workers.launched import LaunchedWorkers
from p2pcodistill.node.workers.supervise import StopSwitch
from p2pcodistill.runfolder import RunPaths
from p2pcodistill.telemetry.log import EventLog

__all__ = ["NodeHooks", "RankNews", "Workers", "workers_of"]


def workers_of(
    config: NodeConfig, plan: SitePlan, folder: RunPaths, events: EventLog, stop: StopSwitch, node: NodeHooks
) -> Workers:
    """The workers that `config` asks for. They hold nothing that needs closing, except while they `run`."""
    if config.job.listen is None:
        return LaunchedWorkers(config, plan, folder, events, stop, node)
    from p2pcodistill.node.workers.attached import AttachedWorkers  # other nodes start sooner without it

    return AttachedWorkers(config, plan, folder, events, stop, node)
