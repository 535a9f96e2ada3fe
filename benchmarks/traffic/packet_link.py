"""A link that delays and drops IP packets between two network namespaces, so that TCP itself sees it. It needs root.

A thread carries the packets between two TUN devices, because many kernels lack netem.
"""

from __future__ import annotations

import fcntl
import os
import random
import struct
import subprocess
import threading
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass

from benchmarks.sites.site_pair import SITES
from p2pcodistill.core.transport.base import split_address
from p2pcodistill.simulation.processes.namespaces import SiteNetwork

_TUNSETIFF = 0x400454CA
_TUN_WITHOUT_HEADERS = 0x1001
_TICK_S = 0.001
_BUFFERS = ("net.ipv4.tcp_wmem=4096 16384 4194304", "net.ipv4.tcp_rmem=4096 131072 6291456")
"""The defaults of most Linux systems."""


@dataclass(frozen=True)
class PacketLink:
    """Each direction has this rate, and queues packets for up to half a round trip. Sockets begin with CUBIC."""

    mbit: float
    round_trip_ms: float
    loss_ratio: float = 0.0
    allows_bbr: bool = False
    packet_bytes: int = 9000
    """With the usual 1500, the thread could not carry 1 Gbit/s."""


class _Direction:
    def __init__(self, link: PacketLink, source: int, sink: int) -> None:
        self._link = link
        self._source = source
        self._sink = sink
        self._rng = random.Random()
        self._packets: deque[tuple[float, bytes]] = deque()
        self._busy_until_s = 0.0

    def move(self, now_s: float) -> None:
        delay_s = self._link.round_trip_ms / 2000
        with suppress(BlockingIOError):
            while packet := os.read(self._source, self._link.packet_bytes):
                if self._busy_until_s - now_s < delay_s and self._rng.random() >= self._link.loss_ratio:
                    self._busy_until_s = max(self._busy_until_s, now_s) + 8e-6 * len(packet) / self._link.mbit
                    self._packets.append((self._busy_until_s + delay_s, packet))
        while self._packets and self._packets[0][0] <= now_s:
            os.write(self._sink, self._packets.popleft()[1])


@contextmanager
def linked_namespaces(link: PacketLink) -> Iterator[SiteNetwork]:
    """The namespaces of the two SITES, with this link between them."""
    network = SiteNetwork(SITES)
    with ExitStack() as opened:
        opened.callback(network.close)
        network.open({})
        ends = []
        for site, peer in (SITES, SITES[::-1]):
            ends.append(os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK))
            opened.callback(os.close, ends[-1])
            _attach(ends[-1], link, network, site, peer)
        is_over = threading.Event()
        directions = [_Direction(link, *ends), _Direction(link, *ends[::-1])]
        carrier = threading.Thread(target=_carry, args=(directions, is_over))
        carrier.start()
        opened.callback(carrier.join)
        opened.callback(is_over.set)
        yield network


def reset_connections(network: SiteNetwork) -> None:
    """Reset all TCP connections between the two sites."""
    host, _ = split_address(network.addresses[SITES[0]])
    _run(*network.command_prefix(SITES[1]), "ss", "--tcp", "--kill", "dst", host)


def _attach(end: int, link: PacketLink, network: SiteNetwork, site: str, peer: str) -> None:
    device = f"far{os.getpid()}"
    fcntl.ioctl(end, _TUNSETIFF, struct.pack("16sH22x", device.encode(), _TUN_WITHOUT_HEADERS))
    inside = network.command_prefix(site)
    _run("ip", "link", "set", device, "netns", inside[-1])
    _run(*inside, "ip", "link", "set", device, "mtu", str(link.packet_bytes), "txqueuelen", "20000", "up")
    host, _ = split_address(network.addresses[peer])
    algorithm = ["cubic"] if link.allows_bbr else ["lock", "cubic"]
    _run(*inside, "ip", "route", "add", host, "dev", device, "congctl", *algorithm)
    _run(*inside, "sysctl", *_BUFFERS)


def _carry(directions: Sequence[_Direction], is_over: threading.Event) -> None:
    while not is_over.wait(_TICK_S):
        for direction in directions:
            direction.move(time.monotonic())


def _run(*command: str) -> None:
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
