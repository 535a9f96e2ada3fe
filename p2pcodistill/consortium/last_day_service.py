"""The service that ends a node when the run's last day has ended, and lets none start after that."""

from __future__ import annotations

import asyncio
from pathlib import Path

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.consortium import last_day
from p2pcodistill.core.node.process import Node
from p2pcodistill.core.node.service import Service
from p2pcodistill.core.node.site import TICK_S


class LastDayService(Service[NodeConfig, SiteState]):
    """Enforces the key `last_day`."""

    @classmethod
    def of(cls, config: NodeConfig, base_folder: Path) -> LastDayService | None:
        """See `ServiceFactory`."""
        return None if config.last_day is None else cls()

    def configure(self, config: NodeConfig) -> NodeConfig:
        """Raises ConfigError if the run is over."""
        last_day.require_not_over(config)
        return config

    async def run(self, node: Node[NodeConfig, SiteState]) -> None:
        """When the last day has ended, close all connections, however long the workers then take to stop."""
        while not last_day.is_over(node.trust.config):  # noqa: ASYNC110 - the clock may be set meanwhile
            await asyncio.sleep(TICK_S)
        node.trust.deny_all()
        node.trust.restart_node()  # which fails in `configure`, with the reason
