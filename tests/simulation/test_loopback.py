"""Ports and keys for sites on one machine."""

import socket
import sys
from pathlib import Path

import pytest

from p2pcodistill.core.identity import Identity
from p2pcodistill.simulation.loopback import Ports, loopback, member_at


def test_ports_are_distinct_and_a_server_can_listen_there_again_and_again() -> None:
    with Ports() as ports:
        taken = ports.take(20) + ports.take(20)
        assert len({*taken}) == 40
        for _ in range(2):
            with socket.create_server(("127.0.0.1", taken[0])) as server:
                socket.create_connection(server.getsockname()).close()


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lets a server listen at a held port")
def test_a_port_is_held_until_it_is_given_back() -> None:
    with socket.socket() as other:
        with Ports() as ports:
            (port,) = ports.take(1)
            with pytest.raises(OSError, match="in use"):
                other.bind(("127.0.0.1", port))
        other.bind(("127.0.0.1", port))


def test_a_member_keeps_its_key(tmp_path: Path) -> None:
    file = tmp_path / "keys" / "berlin.key"
    first, second = (member_at("berlin", file, loopback(5600)) for _ in range(2))
    assert first.identity == second.identity == Identity.load(file).public
