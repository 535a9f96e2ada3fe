"""Ports and keys for sites that run on this machine."""

from __future__ import annotations

import socket
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Self

from p2pcodistill.core.config.site import PeerConfig
from p2pcodistill.core.identity import Identity

_HOST = "127.0.0.1"


def loopback(port: int) -> str:
    """The address of a node on this machine."""
    return f"tcp://{_HOST}:{port}"


class Ports:
    """Free ports of loopback, which stay reserved until `close`, also while their nodes are down.

    While a socket is bound and does not listen, Linux picks its port for no other program or connection, but a node can
    listen there. Other systems do not allow that, so there the ports are only distinct, and free when they are taken.
    """

    def __init__(self) -> None:
        self._holders = ExitStack()
        self._taken: set[int] = set()

    def take(self, count: int) -> list[int]:
        """`count` further ports."""
        ports: list[int] = []
        with ExitStack() as passing:
            holders = self._holders if sys.platform == "linux" else passing
            while len(ports) < count:
                holder = holders.enter_context(socket.socket())
                holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                holder.bind((_HOST, 0))
                if (port := holder.getsockname()[1]) not in self._taken:
                    self._taken.add(port)
                    ports.append(port)
        return ports

    def close(self) -> None:
        """Give all ports back. Further ones may be taken afterwards."""
        self._holders.close()
        self._taken.clear()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def member_at(name: str, key_file: Path, address: str) -> PeerConfig:
    """How its peers know the site that listens at `address`. Its `key_file` is made unless it exists. Raises UserError."""
    if not key_file.exists():
        key_file.parent.mkdir(parents=True, exist_ok=True)
        Identity.generate().save(key_file)
    return PeerConfig(name=name, public_identity=str(Identity.load(key_file).public), address=address)
