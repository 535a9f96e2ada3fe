"""Reads Linux's statistics of the TCP connections beneath libzmq, and sets their congestion control."""

from __future__ import annotations

import socket
import struct
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple

_TCP_INFO = struct.Struct("=16xI48xI8xI16xI40xII24xQ")
"""The first fields of `TcpState` within `struct tcp_info` of linux/tcp.h, which has had them all since Linux 4.10."""
_SO_MEMINFO = 55
_MEMINFO = struct.Struct("=12xI4xI")
"""The size of the send buffer, and what it holds (linux/sock_diag.h)."""
_MAX_NAME_BYTES = 16
_LOSS_BASED = (b"cubic", b"reno")


class TcpState(NamedTuple):
    """The sending side of a connection. Counts and waits are totals since it was made."""

    packet_bytes: int
    round_trip_us: int
    congestion_window_packets: int
    num_retransmits: int
    num_unsent_bytes: int
    min_round_trip_us: int
    receive_buffer_wait_us: int
    send_buffer_bytes: int
    num_buffered_bytes: int
    is_loss_based: bool


@contextmanager
def borrowed(descriptor: int) -> Iterator[socket.socket]:
    """The socket with this descriptor, which libzmq still has to close. Raises OSError if it has done so."""
    connection = socket.socket(fileno=descriptor)
    try:
        yield connection
    finally:
        connection.detach()


def read_state(descriptor: int) -> TcpState | None:
    """None if the connection is gone, or the system does not report it."""
    if sys.platform == "linux":
        with suppress(OSError, struct.error), borrowed(descriptor) as connection:
            info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            memory = connection.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, _MEMINFO.size)
            name = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, _MAX_NAME_BYTES)
            return TcpState._make(
                [*_TCP_INFO.unpack(info), *_MEMINFO.unpack(memory), name.startswith(_LOSS_BASED)]
            )
    return None


def prefer_bbr(descriptor: int, min_round_trip_s: float) -> None:
    """Take BBR on a long link, if Linux allows that. It mistakes no random loss for congestion, and has no slow start after
    a pause. Any algorithm but the usual, loss-based ones is an administrator's choice, and stays."""
    state = read_state(descriptor)
    if state is not None and state.is_loss_based and state.min_round_trip_us >= 1e6 * min_round_trip_s:
        with suppress(OSError), borrowed(descriptor) as connection:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")
