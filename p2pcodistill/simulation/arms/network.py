"""Accounts for the bytes and the simulated time of the arms that average without nodes, for built-in tasks and scripts."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import cached_property, lru_cache

import networkx as nx

from p2pcodistill.core.telemetry.node_events import TrafficMeasured
from p2pcodistill.core.topology.graph import Topology
from p2pcodistill.core.transport.shaper import BYTES_PER_MBIT
from p2pcodistill.simulation.processes.links import connected_pairs, shapes_by_ends
from p2pcodistill.simulation.scenario.model import ScenarioConfig


class Participant:
    """A site or a worker, with its simulated clock and its traffic by peer."""

    def __init__(self, name: str, now_s: float = 0.0) -> None:
        self.name, self.now_s = name, now_s
        self.sent, self.received = Counter[str](), Counter[str]()

    def send(self, num_bytes: int, to: Participant) -> None:
        """Count `num_bytes` as sent to another participant. The caller adds the time that it takes."""
        self.sent[to.name] += num_bytes
        to.received[self.name] += num_bytes


def total_traffic(participants: Iterable[Participant]) -> TrafficMeasured | None:
    """Their traffic so far; None if there was none."""
    sent, received = Counter[str](), Counter[str]()
    for each in participants:
        sent.update(each.sent)
        received.update(each.received)
    if not sent and not received:
        return None
    return TrafficMeasured(sent.total(), received.total(), dict(sent), dict(received))


def wait_for_each_other(participants: Sequence[Participant]) -> None:
    """Advance all participants to the time of the latest one."""
    latest_s = max(each.now_s for each in participants)
    for each in participants:
        each.now_s = latest_s


def count_all_reduce(participants: Sequence[Participant], total_bytes: int) -> None:
    """Count a ring all-reduce of `total_bytes`, in which each of n participants sends 2 (n - 1) / n of them."""
    for sender, receiver in zip(participants, [*participants[1:], participants[0]], strict=True):
        if sender is not receiver:
            sender.send(2 * (len(participants) - 1) * total_bytes // len(participants), receiver)


class Network:
    """The links along the edges of `topology`, with the shapes and caps of the `scenario` as one arm runs it."""

    def __init__(self, scenario: ScenarioConfig, topology: Topology) -> None:
        self._scenario, self._topology = scenario, topology
        self._shape, self._cap_mbit = shapes_by_ends(scenario, topology), scenario.upload_caps_mbit()
        self._uplinks_mbit = {
            site.name: site.max_upload_mbit
            for site in scenario.sites
            if site.max_upload_mbit and scenario.has_script
        }
        self._last_all_reduce_s = lru_cache(maxsize=1)(self.all_reduce_s)  # it searches a path for each site

    def transfer_s(self, sender: str, receiver: str, num_bytes: int, num_receivers: int = 1) -> float:
        """Seconds until `num_bytes` from one site are at another: the link's delay, then its bandwidth or upload cap. With
        a script, the sender's own cap also applies, and is shared by its `num_receivers`."""
        shape = self._shape(sender, receiver)
        uplink_mbit = self._uplinks_mbit.get(sender, math.inf) / num_receivers
        rates_mbit = (shape.bandwidth_mbit, self._cap_mbit(sender, receiver), uplink_mbit)
        slowest_mbit = min(rate for rate in rates_mbit if rate is not None)
        return shape.delay_s + num_bytes / (BYTES_PER_MBIT * slowest_mbit)

    @cached_property
    def _graph(self) -> nx.Graph[str]:
        return nx.Graph(connected_pairs(self._scenario, self._topology))

    def all_reduce_s(self, sites: Sequence[str], total_bytes: int) -> float:
        """Seconds that a ring all-reduce takes between n `sites`: 2 (n - 1) phases, each as long as its slowest transfer.
        Sites that are no neighbours use the quickest path between them."""
        if len(sites) == 1:
            return 0.0

        def hop_s(sender: str, receiver: str, _attributes: object = None) -> float:
            return self.transfer_s(sender, receiver, total_bytes // len(sites))

        phase_s = max(
            hop_s(a, b) if self._graph.has_edge(a, b) else nx.dijkstra_path_length(self._graph, a, b, hop_s)
            for a, b in zip(sites, [*sites[1:], sites[0]], strict=True)
        )
        return 2 * (len(sites) - 1) * phase_s

    def all_reduce(self, participants: Sequence[Participant], total_bytes: int) -> None:
        """Charge a ring all-reduce, which starts when the slowest participant is ready."""
        wait_for_each_other(participants)
        count_all_reduce(participants, total_bytes)
        duration_s = self._last_all_reduce_s(tuple(each.name for each in participants), total_bytes)
        for each in participants:
            each.now_s += duration_s

    def gossip(
        self,
        participants: Mapping[str, Participant],
        sizes_bytes: Mapping[str, int],
        sources: Mapping[str, Collection[str]],
        is_chain: Callable[[str], bool] = lambda _sender: False,
    ) -> None:
        """Charge one round in which each site receives the models of its `sources`. Both ends wait for a transfer.

        If a sender's messages build on each other (`is_chain`), they also go to its students in the other graphs of a
        schedule, which do not wait for them.
        """
        ready_s = {name: each.now_s for name, each in participants.items()}
        for name, size in sizes_bytes.items():
            students = filter(participants.__contains__, self._topology.students_of(name))
            receivers = [student for student in students if is_chain(name) or name in sources[student]]
            for student in receivers:
                participants[name].send(size, participants[student])
                if name in sources[student]:
                    arrival_s = ready_s[name] + self.transfer_s(name, student, size, len(receivers))
                    for end in (participants[name], participants[student]):
                        end.now_s = max(end.now_s, arrival_s)
