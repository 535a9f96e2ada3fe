"""Whom a running node trusts. That changes when its file is reloaded, when the lead signs a list, and after the last day.

What can take effect at once does. For anything else the node is asked to stop, and its successor starts with `config`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from p2pcodistill.checkpoint.store.store import FrameStore
from p2pcodistill.config.roster import Roster, Status
from p2pcodistill.config.site import NodeConfig
from p2pcodistill.consortium import last_day
from p2pcodistill.errors import UserError
from p2pcodistill.gossip import events as gossip
from p2pcodistill.group.link_messages import TrustChanged
from p2pcodistill.node.membership.lists import MemberWatch, declare_revoked
from p2pcodistill.node.membership.reload import Reload, compare
from p2pcodistill.node.plan import SitePlan
from p2pcodistill.node.site import TICK_S, Site
from p2pcodistill.node.world import RankZero
from p2pcodistill.telemetry.event import Event
from p2pcodistill.telemetry.node_events import ConfigReloaded, MembersChanged, Refused
from p2pcodistill.transport.zeromq import ZeroMQTransport


@dataclass(kw_only=True)
class Trust:
    """Keeps the parts of one node in line with `config`, the configuration in force.

    `members` watches the lead's list, if there is a lead. `reload` reads the site's file in `base_folder` again, whenever
    `reload_requested` is set. Setting `stop` makes the node end in order.
    """

    config: NodeConfig
    base_folder: Path
    plan: SitePlan
    site: Site
    transport: ZeroMQTransport
    store: FrameStore
    ranks: RankZero
    report: Callable[[Event], None]
    members: MemberWatch | None
    reload: Callable[[], NodeConfig] | None
    stop: asyncio.Event
    reload_requested: asyncio.Event = field(default_factory=asyncio.Event)
    has_stopped: bool = False
    """Whether `stop` was set from here."""

    @property
    def roster(self) -> Roster:
        """The roster in force."""
        return self.config.roster

    async def begin(self) -> None:
        """Tell the site whom it refuses. This has to come before any message of a peer."""
        await declare_revoked(self.site, self.config, self.plan)
        for name, status in self.roster.refused.items():
            await self.site.change_status(name, status)

    def next_config(self) -> NodeConfig:
        """That of the node's successor. Raises ConfigError if the run is over, or the lead has revoked this site."""
        last_day.require_not_over(self.config)
        return self.config if self.members is None else self.members.standing.among_members(self.config)

    async def follow_reloads(self) -> None:
        """Read the configuration again when asked to. If it is not valid, report this and keep the one in force."""
        while True:
            await self.reload_requested.wait()
            self.reload_requested.clear()
            assert self.reload is not None, "or nobody could have asked for it"
            try:
                config = self.reload()
                self.plan.check_identities(config)
                found = compare(self.config, config)
            except UserError as error:
                self.report(Refused(None, "configuration", f"not reloaded: {error}"))
                continue
            await self._adopt(found)
            if found.needs_restart:
                why = f"changes to these keys need a restart: {', '.join(found.needs_restart)}"
                try:
                    SitePlan(config, base_folder=self.base_folder).check_run_folder()
                except (UserError, OSError) as error:
                    why = f"the node would not start again with this file: {error}"
                self.report(Refused(None, "configuration", why))
            if found.restarts:
                self._stop_node()

    async def follow_lists(self) -> None:
        """Follow the lead's list: addresses and revocations count at once, and other members after a restart."""
        while self.members is not None:
            former = await self.members.next_list(self.site)
            standing = self.members.standing
            listed, found = standing.listed, None
            if (listed.digest, listed.revoked) == (former.digest, former.revoked) and not standing.is_revoked:
                found = compare(self.config, standing.among_members(self.config))
            restarts = found is None or bool(found.needs_restart) or found.restarts
            revoked = listed.revocations_since(former)
            self.report(MembersChanged(standing.newest.number, listed.without(former), [*revoked], restarts))
            for name, is_kept in revoked.items():
                if name in self.plan.endpoints and is_kept:
                    await self._distrust(name, Status.RETIRED)
                elif name in self.plan.endpoints:
                    await self._distrust(name, Status.REVOKED, f"{listed.lead_name} has revoked it")
            if found is None or restarts:
                self._stop_node()  # until the workers have stopped, further revocations count too
            else:
                await self._adopt(found)

    async def await_last_day(self) -> None:
        """When it has ended, close all connections, however long the workers then take to stop."""
        while not last_day.is_over(self.config):  # noqa: ASYNC110 - the clock may be set meanwhile
            await asyncio.sleep(TICK_S)
        for name in self.plan.endpoints:
            self.transport.deny(name)
        self._stop_node()

    def _stop_node(self) -> None:
        self.has_stopped = True
        self.stop.set()

    async def _distrust(self, name: str, status: Status, why: str | None = None) -> None:
        is_retired = status is Status.RETIRED
        await self.site.change_status(name, status, why)
        self.transport.deny(name)  # after the last messages of gossip to it
        if not is_retired or self.site.offers.has(name):
            await self.ranks.send(TrustChanged(name, is_trusted=is_retired))

    async def _adopt(self, found: Reload) -> None:
        self.config = found.config
        await declare_revoked(self.site, self.config, self.plan)
        for name in found.replaced:
            await self._distrust(name, Status.REVOKED, "its public identity was replaced")
        for name, status in found.refused.items():
            await self._distrust(name, status)
        for name, public in found.identities.items():
            await self.site.feed(gossip.MemberRekeyed(name, public))
            self.transport.rekey(name, public)
        if found.identities:
            self.plan.keys.update(found.identities)
            await asyncio.to_thread(self.store.save_keys, self.plan.keys)
        for name in found.restored:
            await self.site.change_status(name, Status.ACTIVE)
            self.transport.admit(name)
            # Otherwise it has a new key, and what the old one signed no longer teaches.
            if self.site.offers.has(name):
                await self.ranks.send(TrustChanged(name, is_trusted=True))
        for name, address in found.addresses.items():
            if name in self.plan.dialled:
                self.transport.move(name, address)
        self.report(ConfigReloaded(list(found.changed), list(found.needs_restart)))
