"""A site's workers as its node sees them: something that trains until it has finished, and messages to and from rank 0."""

from __future__ import annotations

from p2pcodistill.config import NodeConfig
from p2pcodistill.runfolder import RunPaths
from p2pcodistill.site_plan import SitePlan
from p2pcodistill.telemetry.log import EventLog
from p2pcodistill.workers.base import NodeHooks, RankNews, Workers
from p2pcodistill.workers.launched import LaunchedWorkers
from p2pcodistill.workers.supervise import StopSwitch

__all__ = ["NodeHooks", "RankNews", "Workers", "workers_of"]


def workers_of(
    config: NodeConfig, plan: SitePlan, folder: RunPaths, events: EventLog, stop: StopSwitch, node: NodeHooks
) -> Workers:
    """The workers that `config` asks for. They hold nothing that needs closing, except while they `run`."""
    if config.job.listen is None:
        return LaunchedWorkers(config, plan, folder, events, stop, node)
    from p2pcodistill.workers.attached import AttachedWorkers  # other nodes start sooner without it

    return AttachedWorkers(config, plan, folder, events, stop, node)
