"""Ports for what a test starts later. They are reserved until the tests of its file are over."""

import socket

from p2pcodistill.simulation.loopback import Ports

_PORTS = Ports()
free_ports, release_ports = _PORTS.take, _PORTS.close


def can_use_ipv6() -> bool:
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        return False
    return True
