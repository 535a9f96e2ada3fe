"""Applies changes of the trusted members to a running node, when its configuration file is reloaded or a service supplies
a new member list.

Changes take effect at once where possible. For any other change the node is asked to stop, and a new node starts with the
new configuration.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from p2pcodistill.core.checkpoint.store.store import FrameStore
from p2pcodistill.core.config.roster import MemberStatus, Roster
from p2pcodistill.core.config.site import CoreConfig
from p2pcodistill.core.gossip import events as gossip
from p2pcodistill.core.gossip import withholding
from p2pcodistill.core.gossip.statements import sign_statement
from p2pcodistill.core.group.link_messages import TrustChanged
from p2pcodistill.core.node.membership.reload import Reload, compare
from p2pcodistill.core.node.plan import CorePlan
from p2pcodistill.core.node.site import SiteRuntime
from p2pcodistill.core.node.world import RankZero
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import ConfigReloaded, Refused
from p2pcodistill.core.transport.zeromq import ZeroMQTransport
from p2pcodistill.errors import UserError


@dataclass(kw_only=True)
class Trust[ConfigT: CoreConfig]:
    """Keeps the parts of one node in line with `config`, the configuration in force.

    `reload` reads the site's file in `base_folder` again, whenever `reload_requested` is set. Setting `stop` makes the
    node shut down gracefully.
    """

    config: ConfigT
    base_folder: Path
    plan: CorePlan[ConfigT]
    site: SiteRuntime
    transport: ZeroMQTransport
    store: FrameStore
    ranks: RankZero
    report: Callable[[Event], None]
    reload: Callable[[], ConfigT] | None
    stop: asyncio.Event
    reload_requested: asyncio.Event = field(default_factory=asyncio.Event)
    has_stopped: bool = False
    """Whether `stop` was set from here."""

    @property
    def roster(self) -> Roster:
        """The list of members that is in force."""
        return self.config.roster

    async def begin(self) -> None:
        """Pass the members that the site refuses to its runtime. This has to come before any message of a peer."""
        await declare_revoked(self.site, self.config, self.plan)
        for name, status in self.roster.refused.items():
            await self.site.change_status(name, status)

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
            await self.adopt(found)
            if found.needs_restart:
                why = f"changes to these keys need a restart: {', '.join(found.needs_restart)}"
                try:
                    type(self.plan)(config, base_folder=self.base_folder).check_run_folder()
                except (UserError, OSError) as error:
                    why = f"the node would not start again with this file: {error}"
                self.report(Refused(None, "configuration", why))
            if found.restarts:
                self.restart_node()

    def deny_all(self) -> None:
        """Close the connections with all peers, and accept no new ones."""
        for name in self.plan.endpoints:
            self.transport.deny(name)

    def restart_node(self) -> None:
        """Shut the node down gracefully, so that a new one can take over."""
        self.has_stopped = True
        self.stop.set()

    async def distrust(self, name: str, status: MemberStatus, why: str | None = None) -> None:
        """Refuse the peer `name`, which has this `status` now. See `SiteRuntime.change_status` for `why`."""
        is_retired = status is MemberStatus.RETIRED
        await self.site.change_status(name, status, why)
        self.transport.deny(name)  # after the last messages of gossip to it
        if not is_retired or self.site.offers.has(name):
            await self.ranks.send(TrustChanged(name, is_trusted=is_retired))

    async def adopt(self, found: Reload[ConfigT]) -> None:
        """Put into force all changes that need no restart."""
        self.config = found.config
        await declare_revoked(self.site, self.config, self.plan)
        for name in found.replaced:
            await self.distrust(name, MemberStatus.REVOKED, "its public identity was replaced")
        for name, status in found.refused.items():
            await self.distrust(name, status)
        for name, public in found.identities.items():
            await self.site.feed(gossip.MemberRekeyed(name, public))
            self.transport.rekey(name, public)
        if found.identities:
            self.plan.keys.update(found.identities)
            await asyncio.to_thread(self.store.record.save_keys, self.plan.keys)
        for name in found.restored:
            await self.site.change_status(name, MemberStatus.ACTIVE)
            self.transport.admit(name)
            # Otherwise it has a new key, and what the old one signed no longer teaches.
            if self.site.offers.has(name):
                await self.ranks.send(TrustChanged(name, is_trusted=True))
        for name, address in found.addresses.items():
            if name in self.plan.dialled:
                self.transport.move(name, address)
        self.report(ConfigReloaded(list(found.changed), list(found.needs_restart)))


async def declare_revoked[ConfigT: CoreConfig](
    site: SiteRuntime, config: ConfigT, plan: CorePlan[ConfigT]
) -> None:
    """Sign a statement that asks all members not to forward this site's frames to the peers that it has revoked."""
    names = set(config.roster.having(MemberStatus.REVOKED)).intersection(plan.revocable_students)
    body = withholding.encode_names(names)
    held = site.gossip.statements.newest(withholding.TOPIC_NAME).get(config.name)
    if body != (held.body if held else b""):
        # By the clock, the serial number is also higher than that of a statement that was lost with a disk.
        serial = max(int(time.time()), held.serial + 1 if held else 1)
        statement = sign_statement(
            plan.identity.sign, config.run, withholding.TOPIC_NAME, config.name, serial, body
        )
        await site.feed(gossip.StatementFound(statement))
