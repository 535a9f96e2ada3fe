"""How fast frames move between two real nodes that are far apart, against plain TCP on the same link. It needs root.

    python -m benchmarks wan_goodput [CASE ...] [--mbit N] [--round-trip-ms N] [--loss-ratio P] [--packet-bytes N]

`clean` and `lossy` are a fat link on which sockets must keep CUBIC, as a node without root has to on most systems. `bbr` is
the lossy link where sockets may choose. The flags change these three. `thin` has 20 Mbit/s, and its connections are reset
every 30 s. Only the student dials. A frame is timed from the moment the student begins to fetch it until it is verified and
stored. Each follows a pause, after which TCP starts slowly, whereas the plain streams never pause.
"""

from __future__ import annotations

import argparse
import select
import socket
import statistics
import tempfile
import time
import tomllib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import tomli_w

from benchmarks.figure import print_figure
from benchmarks.sites.bulk import TIMEOUT_S, events_of, prepare_nodes, publish, set_peer_address, wait_for
from benchmarks.sites.site_pair import SITES, running_nodes
from benchmarks.traffic.packet_link import PacketLink, linked_namespaces, reset_connections
from p2pcodistill.cli.link_time import transfer_s
from p2pcodistill.core.topology.graph import LinkAttributes
from p2pcodistill.core.transport.base import split_address
from p2pcodistill.errors import NamespaceError
from p2pcodistill.simulation.processes.namespaces import SiteNetwork, require_namespaces

TEACHER, STUDENT = SITES
CASES = ("clean", "lossy", "bbr", "thin")
FRAME_BYTES = 88_000_000
NUM_FRAMES = 7
PAUSE_S = 1.5
SILENCE_S = 60.0
PLAIN_S = 30.0
THIN = PacketLink(20.0, 200.0, allows_bbr=True, packet_bytes=1500)
THIN_FRAME_BYTES = 160_000_000
RESET_INTERVAL_S = 30.0
_POLL_S = 0.1


def main() -> None:
    """Measure and print the figures."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("cases", nargs="*", default=CASES)
    parser.add_argument("--mbit", type=float, default=1000.0)
    parser.add_argument("--round-trip-ms", type=float, default=150.0)
    parser.add_argument("--loss-ratio", type=float, default=0.001)
    parser.add_argument("--packet-bytes", type=int, default=9000)
    options = parser.parse_args()
    if not set(options.cases) <= set(CASES):
        parser.error(f"the cases are {', '.join(CASES)}")
    try:
        require_namespaces()
    except NamespaceError:
        print_figure("wan_goodput", None, "", on="a long link", why="not run: it needs root and iproute2")
        return
    lossy = PacketLink(
        options.mbit, options.round_trip_ms, options.loss_ratio, packet_bytes=options.packet_bytes
    )
    if "clean" in options.cases:
        _measure_fat("clean", replace(lossy, loss_ratio=0.0), num_plain_streams=1)
    if "lossy" in options.cases:
        _measure_fat("lossy", lossy, num_plain_streams=8, has_silence=True)
    if "bbr" in options.cases:
        _measure_fat("bbr", replace(lossy, allows_bbr=True), num_plain_streams=8)
    if "thin" in options.cases:
        _measure_thin()


def _measure_fat(case: str, link: PacketLink, *, num_plain_streams: int, has_silence: bool = False) -> None:
    with linked_namespaces(link) as network:
        plain_mbit = _plain_mbit(network, num_plain_streams, link)
        with _nodes(network, FRAME_BYTES) as folder:
            frames_mbit = [_frame_mbit(folder, number, PAUSE_S) for number in range(1, NUM_FRAMES + 1)]
            details = _last_upload(folder)
            if has_silence:
                details["after_silence"] = round(
                    _frame_mbit(folder, NUM_FRAMES + 1, SILENCE_S) / plain_mbit, 2
                )
    median_mbit = statistics.median(frames_mbit)
    edge = LinkAttributes(link.mbit, link.round_trip_ms / 2, link.loss_ratio)
    print_figure(
        "wan_goodput",
        round(median_mbit / plain_mbit, 2),
        f"times plain TCP with {num_plain_streams} streams",
        case=case,
        on=f"the median of {NUM_FRAMES} frames of {FRAME_BYTES / 1e6:.0f} MB, on {link}",
        median_mbit=round(median_mbit),
        planned_mbit=round(8e-6 * FRAME_BYTES / transfer_s(edge, FRAME_BYTES, link.packet_bytes)),
        frames_mbit=frames_mbit,
        plain_mbit=round(plain_mbit, 1),
        **details,
    )


def _measure_thin() -> None:
    with linked_namespaces(THIN) as network, _nodes(network, THIN_FRAME_BYTES) as folder:
        publish(folder, 1)
        for _ in range(round(TIMEOUT_S / RESET_INTERVAL_S)):
            with suppress(TimeoutError):
                _fetched(folder, 1, RESET_INTERVAL_S)
                break
            reset_connections(network)
        fetched = _fetched(folder, 1, 0.0)
        details = _last_upload(folder)
    assert details["num_connection_losses"], "`ss --kill` needs a kernel with CONFIG_INET_DIAG_DESTROY"
    print_figure(
        "wan_goodput",
        round(8e-6 * THIN_FRAME_BYTES / fetched["duration_s"] / THIN.mbit, 3),
        "of the link's capacity",
        case="thin",
        on=f"{THIN_FRAME_BYTES / 1e6:.0f} MB on {THIN}, with a reset every {RESET_INTERVAL_S:g} s",
        num_resent_bytes=fetched["num_resent_bytes"],
        **details,
    )


@contextmanager
def _nodes(network: SiteNetwork, num_frame_bytes: int) -> Iterator[Path]:
    """Gives the folder of two running nodes."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        prepare_nodes(folder, num_frame_bytes)
        for site, address in network.addresses.items():
            file = folder / f"{site}.toml"
            file.write_text(tomli_w.dumps(tomllib.loads(file.read_text()) | {"listen": address}))
        set_peer_address(folder / f"{STUDENT}.toml", TEACHER, network.addresses[TEACHER])
        set_peer_address(folder / f"{TEACHER}.toml", STUDENT, None)
        with running_nodes(folder, prefix_of=network.command_prefix):
            for site in SITES:
                wait_for((folder / f"{site}-joined").exists, f"{site} has started", poll_s=_POLL_S)
            yield folder


def _frame_mbit(folder: Path, number: int, pause_s: float) -> float:
    time.sleep(pause_s)
    publish(folder, number)
    fetched = _fetched(folder, number, TIMEOUT_S)
    return round(8e-6 * float(fetched["num_bytes"] / fetched["duration_s"]), 1)


def _fetched(folder: Path, number: int, timeout_s: float) -> dict[str, Any]:
    events = wait_for(
        lambda: events_of(folder / STUDENT, "frame-fetched")[number - 1 :],
        f"frame {number} is fetched",
        timeout_s=timeout_s,
        poll_s=_POLL_S,
    )
    return dict(events[0])


def _last_upload(folder: Path) -> dict[str, Any]:
    """What `status` would say at the teacher."""
    measured = events_of(folder / TEACHER, "link-measured")[-1]
    return {key: measured.get(key) for key in ("num_streams", "bottleneck", "num_connection_losses")}


def _plain_mbit(network: SiteNetwork, num_streams: int, link: PacketLink) -> float:
    """The rate of streams that neither encrypt, hash nor store, with the best congestion control that `link` allows."""
    with ExitStack() as opened:
        server = opened.enter_context(network.make_socket(TEACHER))
        server.bind((split_address(network.addresses[TEACHER])[0], 0))
        server.listen()
        receivers = [opened.enter_context(network.make_socket(STUDENT)) for _ in range(num_streams)]
        for receiver in receivers:
            receiver.connect(server.getsockname())
        senders = [opened.enter_context(server.accept()[0]) for _ in receivers]
        if link.allows_bbr:
            for sender in senders:
                sender.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")
        buffer = bytearray(4 << 20)
        num_bytes = 0
        end_s = time.monotonic() + PLAIN_S
        while time.monotonic() < end_s:
            time.sleep(0.002)  # waking for each packet would take the interpreter from the link's thread
            readable, writable, _ = select.select(receivers, senders, [], _POLL_S)
            num_bytes += sum(receiver.recv_into(buffer) for receiver in readable)
            for sender in writable:
                sender.send(buffer, socket.MSG_DONTWAIT)
    return 8e-6 * num_bytes / PLAIN_S


if __name__ == "__main__":
    main()
