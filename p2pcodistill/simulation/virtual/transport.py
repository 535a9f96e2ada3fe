"""The transport of a site in virtual time: its ends of the links."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from p2pcodistill.core.transport.bandwidth import Lane
from p2pcodistill.core.transport.base import Traffic
from p2pcodistill.simulation.virtual.wires import VirtualLink


class VirtualTransport(Mapping[str, Traffic]):
    """The `world.Sender` of `site` until its node restarts. `links` are by peer; on them, a byte of a chunk takes as long
    as `bytes_scale`.

    It is its own `traffic`, which is worked out peer by peer when it is read: most of it never is.
    """

    def __init__(self, site: str, links: Mapping[str, VirtualLink], bytes_scale: int) -> None:
        self._site, self._links, self._scale = site, links, bytes_scale
        self._wires = {peer: (link.wire_from(site), link.wire_from(peer)) for peer, link in links.items()}
        self._before = {
            peer: (there.num_bytes_sent, back.num_bytes_arrived)
            for peer, (there, back) in self._wires.items()
        }
        for there, _ in self._wires.values():
            there.receipts.forget()

    def send(self, peer: str, lane: Lane, payload: Sequence[bytes]) -> bool:
        """See `Transport`. There is always room."""
        num_bytes = len(payload[0])
        if len(payload) > 1:
            num_bytes += len(payload[1]) * (self._scale if lane is Lane.BULK else 1)
        link = self._links[peer]
        link.send(self._site, lane, tuple(payload), num_bytes)
        return link.is_open

    def num_bytes_under_way(self, peer: str) -> int:
        """See `Transport`."""
        return self._wires[peer][0].receipts.num_under_way_bytes

    def traffic(self) -> Mapping[str, Traffic]:
        """See `Transport`."""
        return self

    def __getitem__(self, peer: str) -> Traffic:
        (there, back), (num_sent, num_received) = self._wires[peer], self._before[peer]
        receipts = there.receipts
        return Traffic(
            there.num_bytes_sent - num_sent,
            back.num_bytes_arrived - num_received,
            receipts.num_under_way_bytes,
            receipts.link.rate_bytes_per_s,
            receipts.link.round_trip_s,
            receipts.link.goodput.bytes_per_s,
        )

    def __contains__(self, peer: object) -> bool:
        return peer in self._wires

    def __iter__(self) -> Iterator[str]:
        return iter(self._wires)

    def __len__(self) -> int:
        return len(self._wires)
