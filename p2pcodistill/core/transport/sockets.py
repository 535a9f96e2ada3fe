"""Creates libzmq sockets with all available limits set, and handles their monitors and addresses."""

from __future__ import annotations

import asyncio
import ctypes
import errno
import os
import socket
import threading
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from typing import Any, NamedTuple, cast

import zmq
import zmq.asyncio
from zmq.utils import z85

from p2pcodistill.core.identity import Identity
from p2pcodistill.core.transport.base import MAX_PART_BYTES, is_ip_literal, join_address, split_address
from p2pcodistill.core.transport.tcp import borrowed
from p2pcodistill.errors import AddressError

MAX_QUEUED_SENDS = 256
"""Messages that libzmq holds for all streams of a lane that does not take them. Bulk without a receipt is limited to far
fewer bytes; but a member that sends receipts for what it has not taken can fill this with the largest chunks, 1 GiB."""
MAX_QUEUED_RECEIVES = 16
_CURVE_OVERHEAD_BYTES = 64


@dataclass(frozen=True, slots=True)
class Timing:
    """The transport's intervals and timeouts."""

    keep_alive_s: float = 2.0
    silence_timeout_s: float = 10.0
    undelivered_s: float = 120.0
    """How long TCP may fail to deliver. It cannot distinguish a broken link from a peer that does not read for a while,
    because its disk is busy; whoever is gone altogether is noticed by its silence."""
    min_redial_s: float = 0.1
    max_redial_s: float = 5.0
    unanswered_s: float = 60.0
    """A peer that cannot be reached for this long is reported; those who start sites by hand need a moment."""
    steady_s: float = 2.0
    """After a connection that lasted this long, the back-off starts again from its minimum."""
    refusal_interval_s: float = 1.0
    flush_s: float = 0.25
    proxy_timeout_s: float = 10.0
    """How long a proxy may take to answer, and as long again to reach the peer."""
    password_pause_s: float = 15.0
    """The first pause before a password that a proxy has refused is tried again."""
    splice_after_s: float = 1.0
    """How often to look whether a neighbour has to be called through a relay. Direct dials have this head start."""


class ConnectionHandle(NamedTuple):
    """How to reach one connection: a socket, and on a ROUTER the routing id that messages start with."""

    socket: zmq.asyncio.Socket
    prefix: tuple[bytes, ...] = ()


def scramble_routing_ids() -> None:
    """Make it impossible to guess which ids libzmq will give to the next connections. Call this before making a ROUTER.

    It counts ids up from C's `rand`, which nobody seeds. A member that claims one of the next ids for its own connection
    would make libzmq end this process when that id's turn comes.
    """
    ctypes.CDLL(None).srand(ctypes.c_uint(int.from_bytes(os.urandom(4))))


def make_socket(
    resources: ExitStack,
    context: zmq.asyncio.Context,
    kind: int,
    identity: Identity,
    timing: Timing,
    address: str,
) -> zmq.asyncio.Socket:
    """A socket for `address` with our key, limited in memory and in time; `resources` closes it."""
    made = resources.enter_context(context.socket(kind))
    made.curve_secretkey = z85.encode(identity.curve_secret)
    made.curve_publickey = z85.encode(identity.public.curve_key)
    made.maxmsgsize = MAX_PART_BYTES + _CURVE_OVERHEAD_BYTES
    made.sndhwm = MAX_QUEUED_SENDS
    made.rcvhwm = MAX_QUEUED_RECEIVES
    made.linger = round(1000 * timing.flush_s)
    made.ipv6 = "[" in address
    made.handshake_ivl = round(1000 * timing.silence_timeout_s)
    made.tcp_keepalive = 1
    made.tcp_keepalive_idle = 15  # short enough for a NAT on the way to remember an idle bulk lane
    made.tcp_keepalive_intvl = 5
    made.tcp_keepalive_cnt = 3
    # TCP's rather than ZMTP's heartbeats, which mistake one large payload on a thin link for silence.
    made.tcp_maxrt = round(1000 * timing.undelivered_s)
    return made


def monitor_socket(resources: ExitStack, watched: zmq.asyncio.Socket, events: int) -> zmq.asyncio.Socket:
    """A socket that receives `events` of `watched`; `resources` closes it, which must happen before `watched` is closed."""
    # Events that nobody receives would block libzmq: our end is the first to be made, and the last to be closed.
    monitor: zmq.asyncio.Socket = resources.enter_context(watched.context.socket(zmq.PAIR))
    address = f"inproc://monitor-{cast(int, watched.get(zmq.FD))}"
    watched.monitor(address, events)
    resources.callback(watched.disable_monitor)
    monitor.connect(address)
    return monitor


def open_zap(resources: ExitStack, context: zmq.asyncio.Context) -> zmq.asyncio.Socket:
    """The socket on which libzmq asks about each new connection of `context`; `resources` closes it."""
    zap = resources.enter_context(context.socket(zmq.REP))
    zap.linger = 0
    zap.bind("inproc://zeromq.zap.01")
    return zap


async def answer_zap(zap: zmq.asyncio.Socket, request_id: bytes, user_id: bytes | None) -> None:
    """Admit a connection as `user_id`, or refuse it (None)."""
    verdict = [b"200", b"OK", user_id] if user_id else [b"400", b"unknown key", b""]
    await zap.send_multipart([b"1.0", request_id, *verdict, b""])


def send_now(route: ConnectionHandle, frames: Sequence[bytes | zmq.Frame]) -> int | None:
    """Queue one message without waiting. Returns None, or EAGAIN (queue full) or EHOSTUNREACH (connection gone)."""
    try:
        # With DONTWAIT, pyzmq returns a future that is already done.
        # Small parts are copied all the same; a large one is held by libzmq until it has been sent.
        sent = route.socket.send_multipart([*route.prefix, *frames], flags=zmq.DONTWAIT, copy=False)
        cast("asyncio.Future[None]", sent).result()
    except zmq.ZMQError as error:
        if error.errno not in (errno.EAGAIN, errno.EHOSTUNREACH):
            raise
        return error.errno
    return None


def cut_connection(frame: zmq.Frame) -> None:
    """Break the TCP connection that `frame` came on: libzmq cannot be asked to, but reports which one it is."""
    with suppress(OSError), borrowed(descriptor_of(frame)) as connection:  # it may be broken already
        host = cast(str, frame.get("Peer-Address")).partition("%")[0]
        if connection.getpeername()[:1] == (host,):  # otherwise the descriptor is somebody else's by now
            connection.shutdown(socket.SHUT_RDWR)


def descriptor_of(frame: zmq.Frame) -> int:
    """The descriptor of the TCP connection that `frame` came on."""
    return frame.get(zmq.SRCFD)


def has_arrivals(source: zmq.asyncio.Socket) -> bool:
    """Whether there is a message to receive."""
    return bool(cast(int, source.get(zmq.EVENTS)) & zmq.POLLIN)


async def accept_one(entrance: socket.socket) -> socket.socket:
    """The first connection to `entrance`, which takes no other. Unlike `sock_accept`, this cannot lose one when it is
    cancelled."""
    loop, is_readable = asyncio.get_running_loop(), asyncio.Event()
    with entrance:
        entrance.setblocking(False)
        loop.add_reader(entrance, is_readable.set)
        try:
            await is_readable.wait()
        finally:
            loop.remove_reader(entrance)
        near, _ = entrance.accept()
    near.setblocking(False)
    return near


async def resolve_address(address: str, attempt: int) -> str | None:
    """An address for libzmq with the host as a number; None if the name does not resolve now.

    libzmq would look the name up on its I/O thread, and only ever try the first result; here, attempts take turns.
    """
    host, port = split_address(address)
    if not is_ip_literal(host):
        try:
            found = await _look_up(host, port)
        except OSError, UnicodeError:  # the latter for names that Python's IDNA codec refuses
            return None
        host = str(found[attempt % len(found)][4][0])
    return join_address(host, port)


async def _look_up(host: str, port: int) -> list[Any]:
    """`getaddrinfo` on a thread of its own: a name server that does not answer may hold it up for long, and must keep
    neither other work nor this process from ending."""
    loop = asyncio.get_running_loop()
    found: asyncio.Future[list[Any]] = loop.create_future()

    def tell(outcome: list[Any] | Exception) -> None:
        if found.done():  # nobody waits any more
            return
        if isinstance(outcome, Exception):
            found.set_exception(outcome)
        else:
            found.set_result(outcome)

    def run() -> None:
        outcome: list[Any] | Exception
        try:
            outcome = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        except Exception as error:
            outcome = error
        with suppress(RuntimeError):  # the loop has ended meanwhile
            loop.call_soon_threadsafe(tell, outcome)

    threading.Thread(target=run, name=f"lookup of {host}", daemon=True).start()
    return await found


def bind_socket(bound: zmq.asyncio.Socket, address: str) -> str:
    """Listen on `address`; returns it with the real port. Raises AddressError, which says what to do."""
    try:
        bound.bind(address)
    except zmq.ZMQError as error:
        raise AddressError(explain_bind_error(address, error)) from None
    return cast(bytes, bound.last_endpoint).decode()


def explain_bind_error(address: str, error: OSError | zmq.ZMQError) -> str:
    """Why nobody can listen on `address`, and what to do."""
    match error.errno:
        case errno.EADDRINUSE:
            remedy = "the port is in use: stop the program that listens there, or choose another port"
        case errno.EADDRNOTAVAIL | errno.ENODEV:
            host, port = split_address(address)
            remedy = (
                f"{host!r} is not currently an address of this machine: use one that is, or "
                f"tcp://0.0.0.0:{port} for all"
            )
        case errno.EACCES:
            remedy = "not permitted: choose a port above 1023, or give the node the capability CAP_NET_BIND_SERVICE"
        case _:
            remedy = str(error.strerror)
    return f"cannot listen on {address}: {remedy}"
