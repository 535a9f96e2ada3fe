"""The links between the sites of a job: their shapes, and the relays that apply these to real processes."""

from __future__ import annotations

import asyncio
import socket
import zlib
from collections.abc import Callable, Iterator, Mapping
from functools import partial

from p2pcodistill.assembly.simulation_events import LinkCarried
from p2pcodistill.core.topology.graph import Topology
from p2pcodistill.core.transport.shaper import BYTES_PER_MBIT, UploadCaps
from p2pcodistill.simulation.faults import Partitions
from p2pcodistill.simulation.link_shape import LinkShape
from p2pcodistill.simulation.processes.namespaces import Rates, SiteNetwork
from p2pcodistill.simulation.processes.shaping import ShapedLink
from p2pcodistill.simulation.scenario.faults import CUTS, FaultConfig
from p2pcodistill.simulation.scenario.model import ScenarioConfig

PERFECT = LinkShape()


def neighbour_pairs(topology: Topology) -> Iterator[tuple[str, str]]:
    """All pairs of members that share an edge, each once, in member order."""
    rank = {member: index for index, member in enumerate(topology.members)}
    for first in topology.members:
        for second in topology.neighbours_of(first):
            if rank[first] < rank[second]:
                yield first, second


def connected_pairs(scenario: ScenarioConfig, topology: Topology) -> tuple[tuple[str, str], ...]:
    """All pairs of members that connect, each once: neighbours, unless both are behind NAT, and sites with their relays.

    The first of each pair can dial the second.
    """
    hidden = {site.name for site in scenario.sites if site.behind_nat}
    with_relays = [
        (site.name, relay)
        for site in scenario.sites
        for relay in site.relays
        if site.name in topology.members
    ]
    pairs: dict[frozenset[str], tuple[str, str]] = {}
    for a, b in (*neighbour_pairs(topology), *with_relays):
        if not hidden.issuperset((a, b)):
            pairs.setdefault(frozenset((a, b)), (b, a) if b in hidden else (a, b))
    return tuple(pairs.values())


def link_shapes(
    scenario: ScenarioConfig, topology: Topology
) -> dict[tuple[str, str], tuple[LinkShape, LinkShape]]:
    """The shape of the link of each of the `connected_pairs`: from the first to the second, and back."""
    shape = shapes_by_ends(scenario, topology)
    return {(a, b): (shape(a, b), shape(b, a)) for a, b in connected_pairs(scenario, topology)}


def shapes_in_file(topology: Topology) -> dict[tuple[str, str], tuple[LinkShape, LinkShape]]:
    """The shape of each link, there and back, as far as the topology's file gives it."""
    pairs = ((a, b) for a, b in neighbour_pairs(topology) if {(a, b), (b, a)} & topology.links.keys())
    return {
        (a, b): (_in_file(topology, a, b) or PERFECT, _in_file(topology, b, a) or PERFECT) for a, b in pairs
    }


def _in_file(topology: Topology, sender: str, receiver: str) -> LinkShape | None:
    """The shape from `sender` to `receiver`. If only one of them teaches, the edge's attributes hold in both directions."""
    is_edge = sender in topology.teachers_of(receiver)
    found = topology.links.get((sender, receiver) if is_edge else (receiver, sender))
    if found is None:
        return None
    return LinkShape(found.bandwidth_mbit, latency_ms=found.latency_ms, loss_ratio=found.loss_ratio)


def shapes_by_ends(scenario: ScenarioConfig, topology: Topology) -> Callable[[str, str], LinkShape]:
    """A function that returns the shape of the link from a sender to a receiver.

    An entry in `[[links]]` for the two sites comes first, then the attributes of the edge in the topology file, then the
    entry for all links. Without any of these, a link is perfect.
    """
    listed = {
        frozenset(link.between): LinkShape.from_config(link)
        for link in scenario.links
        if link.between != "all"
    }
    of_all = next((LinkShape.from_config(link) for link in scenario.links if link.between == "all"), PERFECT)

    def shape(sender: str, receiver: str) -> LinkShape:
        if (own := listed.get(frozenset((sender, receiver)))) is not None:
            return own
        return _in_file(topology, sender, receiver) or of_all

    return shape


def upload_caps(scenario: ScenarioConfig, topology: Topology) -> dict[str, UploadCaps]:
    """The upload caps of all sites that have any, as in their nodes' files."""
    peers: dict[str, list[str]] = {member: [] for member in topology.members}
    for a, b in connected_pairs(scenario, topology):
        peers[a].append(b)
        peers[b].append(a)
    caps, cap_mbit = {}, scenario.upload_caps_mbit()
    for site in scenario.sites:
        if site.name not in peers:
            continue
        of_links = {
            peer: BYTES_PER_MBIT * mbit
            for peer in peers[site.name]
            if (mbit := cap_mbit(site.name, peer)) is not None
        }
        mbit = site.max_upload_mbit
        if of_links or mbit is not None:
            caps[site.name] = UploadCaps(None if mbit is None else BYTES_PER_MBIT * mbit, of_links)
    return caps


def _has_only_bandwidth(shape: LinkShape) -> bool:
    return shape == LinkShape(shape.bandwidth_mbit)


class JobLinks:
    """The relays of one job: one for each pair of sites whose link is not perfect, or that a fault separates.

    One site of each pair dials the relay, and the other is not given an address for its peer, so that all their traffic goes
    through the relay. Open and close it once.
    """

    def __init__(
        self,
        scenario: ScenarioConfig,
        topology: Topology,
        listen_addresses: Mapping[str, str],
        *,
        seed: int,
        network: SiteNetwork | None = None,
    ) -> None:
        """`network`: the sites are in network namespaces, where the kernel shapes links that only have a bandwidth."""
        self._network = network
        self._rates: dict[tuple[str, str], Rates] = {}
        self._cuts = Partitions()
        endangered = Partitions()
        for fault in scenario.faults:
            if fault.kind in CUTS:
                endangered.apply(fault)
        self._links: dict[tuple[str, str], ShapedLink] = {}
        for (a, b), (there, back) in link_shapes(scenario, topology).items():
            is_calm = not endangered.separate(a, b)
            if network is not None and is_calm and _has_only_bandwidth(there) and _has_only_bandwidth(back):
                self._rates[a, b] = there.bandwidth_mbit, back.bandwidth_mbit
            elif (there, back) != (PERFECT, PERFECT) or not is_calm:
                self._links[a, b] = ShapedLink(
                    listen_addresses[b],
                    there,
                    back=back,
                    seed=zlib.crc32(f"{seed}/{a}/{b}".encode()),
                    make_near=socket.socket if network is None else partial(network.make_socket, a),
                    make_far=socket.socket if network is None else partial(network.make_socket, b),
                )
        self._dialled: dict[tuple[str, str], str | None] = {}

    async def open(self) -> None:
        """Start relaying. Raises NamespaceError if the sites' network cannot be created."""
        if self._network is not None:
            await asyncio.to_thread(self._network.open, self._rates)
        for (a, b), link in self._links.items():
            self._dialled[a, b] = await link.open()
            self._dialled[b, a] = None

    def address(self, dialler: str, peer: str, address: str) -> str | None:
        """The address that `dialler` is given for `peer`, which listens at `address`; None: it has to wait for the peer."""
        return self._dialled.get((dialler, peer), address)

    def apply(self, fault: FaultConfig) -> None:
        """Start a `partition` or `black-hole`, or `heal` one."""
        self._cuts.apply(fault)
        for ends, link in self._links.items():
            kinds = self._cuts.separate(*ends)
            link.block("partition" in kinds)
            link.black_hole("black-hole" in kinds)

    def measure(self) -> list[LinkCarried]:
        """What each link has carried so far. Links shaped by the kernel are only included after `close`."""
        carried = [
            LinkCarried(
                [a, b], link.num_bytes_forwarded, link.num_cuts, link.num_swallowed, link.num_packets_lost
            )
            for (a, b), link in self._links.items()
        ]
        if self._network is not None:
            carried += [
                LinkCarried(list(ends), num_bytes, 0) for ends, num_bytes in self._network.carried.items()
            ]
        return carried

    async def close(self) -> None:
        """Close all connections."""
        try:
            for link in self._links.values():
                await link.close()
        finally:
            if self._network is not None:
                self._network.close()
