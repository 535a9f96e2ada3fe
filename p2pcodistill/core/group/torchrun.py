"""Runs torchrun for the ranks of one machine, with a rendezvous that only listens on loopback.

    python -m p2pcodistill.core.group.torchrun [TORCHRUN'S ARGUMENTS]

A TCP store listens on every interface unless it is handed a socket, and torchrun has no flag for that. But the stores of one
process share a server if they have the same port. So this makes the first one, and torchrun's static rendezvous joins it.
Unlike the dynamic one, that rendezvous unpickles nothing.
"""

from __future__ import annotations

import socket
import sys

from torch.distributed import TCPStore, run  # type: ignore[attr-defined]

LOOPBACK = "127.0.0.1"


def main(arguments: list[str]) -> None:
    """Run torchrun with these further `arguments`."""
    listener = socket.create_server((LOOPBACK, 0))
    port = listener.getsockname()[1]
    store = TCPStore(LOOPBACK, port, is_master=True, multi_tenant=True, master_listen_fd=listener.detach())
    endpoint = f"--rdzv-endpoint={LOOPBACK}:{store.port}"
    run.main(["--rdzv-backend=static", endpoint, f"--local-addr={LOOPBACK}", *arguments])


if __name__ == "__main__":
    main(sys.argv[1:])
