"""Ports for what a test starts later. One that the kernel has picked could be given to another connection meanwhile."""

import contextlib
import itertools
import os
import random
import socket

# Below what the kernel picks from. Tests that run at the same time have a share each, and begin anywhere in it: a port of
# a moment ago may still have connections that are being closed.
_NUM_PORTS = 20_000 // max(10, int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1")))
_FIRST_PORT = 12_000 + _NUM_PORTS * int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
_OFFSET = random.randrange(_NUM_PORTS)
_PORTS = itertools.cycle(_FIRST_PORT + (_OFFSET + index) % _NUM_PORTS for index in range(_NUM_PORTS))


def free_ports(count: int) -> list[int]:
    """Ports of loopback that nobody listens on now, and that the kernel gives to nobody who dials before a node is there."""
    found: list[int] = []
    while len(found) < count:
        port = next(_PORTS)
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
            found.append(port)
    return found


def can_use_ipv6() -> bool:
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        return False
    return True
