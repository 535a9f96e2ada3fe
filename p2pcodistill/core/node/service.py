"""The interface by which a feature extends a node: a `Service` has topics of signed statements, and hooks that the node
calls.

The node imports no service. The code that starts a node passes it a list of `ServiceFactory`, and `assembly/node.py`
makes the list that the commands use.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from p2pcodistill.core.config.site import CoreConfig
from p2pcodistill.core.telemetry.state.site import CoreState

if TYPE_CHECKING:
    from p2pcodistill.core.config.roster import MemberStatus
    from p2pcodistill.core.gossip import events as gossip
    from p2pcodistill.core.gossip.messages import ServiceMessage, ServicePiece
    from p2pcodistill.core.gossip.statements import Topic
    from p2pcodistill.core.group.link_messages import RankMessage
    from p2pcodistill.core.node.process import Node
    from p2pcodistill.core.node.site import SiteRuntime
    from p2pcodistill.core.telemetry.event import Event
    from p2pcodistill.core.transport.base import Rejected


class Service[ConfigT: CoreConfig, StateT: CoreState]:
    """One feature's part of a node. Every hook does nothing unless a service overrides it."""

    site: SiteRuntime

    @property
    def topics(self) -> Mapping[str, Topic]:
        """The kinds of statements that the node exchanges and stores for this service, by name."""
        return {}

    # --- called by the site, in real and in virtual time -------------------------------------------------------------
    # The site holds its lock during these coroutines. So they run one at a time, and call `SiteRuntime.feed_locked`, not
    # `feed`.

    def attach(self, site: SiteRuntime) -> None:
        """The site has been made. This comes before the other hooks of this group."""
        self.site = site

    async def begin_launch(self) -> None:
        """New ranks are about to join."""

    async def tick(self) -> None:
        """About a second has passed."""

    async def observe(self, event: Event) -> None:
        """Gossip has reported `event`, for example that a peer has connected."""

    async def change_status(self, member: str, status: MemberStatus) -> None:
        """`member` has this `status` from now on."""

    async def on_rank_message(self, message: RankMessage) -> None:
        """Rank 0 has sent a message that the node itself has no use for."""

    async def on_peer_message(
        self, peer: str, message: ServiceMessage | ServicePiece
    ) -> list[gossip.ProtocolEvent] | None:
        """Take a message of `peer`, and return the events for gossip; None if this service takes none.

        These messages name no service, so they go to the first service of a node that takes them."""
        return None

    def explain(self, rejected: Rejected) -> Rejected | None:
        """The refusal as the user should read it; None to keep it out of the log."""
        return rejected

    # --- called by a real node only ----------------------------------------------------------------------------------

    def configure(self, config: ConfigT) -> ConfigT:
        """The configuration with which a node may start now, or its successor. Raises UserError if none may."""
        return config

    @property
    def awaited(self) -> str | None:
        """What has to happen before the site may train, as the end of a sentence; None if the site may train."""
        return None

    async def run(self, node: Node[ConfigT, StateT]) -> None:
        """Work beside the node's own tasks, until done or cancelled."""

    async def finish(self, node: Node[ConfigT, StateT]) -> None:
        """The workers have ended, and the peers have not been notified yet."""

    def is_delivered(self) -> bool:
        """Whether the peers have all that they need of this service. A finished node waits a while for this."""
        return True

    async def leave(self, node: Node[ConfigT, StateT], *, has_failed: bool) -> None:
        """The node has nothing left to do, however it has come to that. This is the time for a last statement."""

    async def stay(self, node: Node[ConfigT, StateT]) -> None:
        """After `leave`: keep the node on the network for a bounded time. A stop cancels this."""

    def page(self, node: Node[ConfigT, StateT]) -> str | None:
        """The HTML that the node serves at `/`, if this service provides it."""
        return None


type ServiceFactory[ConfigT: CoreConfig, StateT: CoreState] = Callable[
    [ConfigT, Path], Service[ConfigT, StateT] | None
]
"""Makes a service from a site's configuration and the folder of its file; None if the site does without the service."""
