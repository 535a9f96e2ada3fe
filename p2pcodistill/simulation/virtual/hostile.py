"""A hostile site in virtual time: an `Endpoint` that replaces the original site on its links."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from p2pcodistill.core.gossip.messages import Payload
from p2pcodistill.simulation.hostile import TICK_S, HostileSite, Spoken
from p2pcodistill.simulation.virtual.clock import VirtualClock
from p2pcodistill.simulation.virtual.wires import VirtualLink


class HostileEndpoint:
    """Connects `hostile` to the `links` of its site, by peer, between `start` and `end`."""

    def __init__(
        self, name: str, hostile: HostileSite, links: Mapping[str, VirtualLink], clock: VirtualClock
    ) -> None:
        self._name, self.site, self._links, self._clock = name, hostile, links, clock
        self._is_up = False

    def start(self) -> None:
        """Replace the site, which must be down."""
        self._is_up = True
        for link in self._links.values():
            link.attach(self._name, self)
        self._clock.call_later(TICK_S, self._tick)

    def end(self) -> None:
        """Disconnect for good."""
        if self._is_up:
            self._is_up = False
            for link in self._links.values():
                link.detach(self._name, "the connection was reset")

    def opened(self, peer: str) -> None:
        """See `wires.Endpoint`."""
        self._send(self.site.opened(peer))

    def closed(self, peer: str, why: str) -> None:
        """See `wires.Endpoint`."""
        self.site.closed(peer)

    def received(self, peer: str, payload: Payload) -> None:
        """See `wires.Endpoint`."""
        self._send(self.site.received(peer, payload))

    def rejected(self, peer: str, reason: str, why: str) -> None:
        """See `wires.Endpoint`. Ignored."""

    def _tick(self) -> None:
        if self._is_up:
            self._send(self.site.tick())
            self._clock.call_later(TICK_S, self._tick)

    def _send(self, spoken: Iterable[Spoken]) -> None:
        for peer, lane, payload in spoken:
            self._links[peer].send(self._name, lane, payload, sum(map(len, payload)))
