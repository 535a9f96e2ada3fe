"""Emulates a wide-area link between two sites: a TCP relay on loopback with bandwidth, delay, losses, cuts and black holes.

All connections of a link share its bandwidth in each direction, as the transport's two lanes share a real link. Its timing
is that of a `LinkShape`. Queued and travelling data together are limited to one bandwidth-delay product, as in a well-sized
router: beyond that the relay stops reading, and TCP slows the sender down.
"""

from __future__ import annotations

import asyncio
import random
import socket
import struct
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

from p2pcodistill.core.transport.base import split_address
from p2pcodistill.simulation.link_shape import PACKET_BYTES, LinkShape

_PIECE_S = 0.005
_MAX_PIECE_BYTES = 64 << 10


def _piece_bytes(shape: LinkShape) -> int:
    """How much is read from a connection at a time."""
    if shape.bytes_per_s is None:
        return _MAX_PIECE_BYTES
    return min(max(int(shape.bytes_per_s * _PIECE_S), PACKET_BYTES), _MAX_PIECE_BYTES)


class Direction:
    """One direction of a link: decides when data may enter, and when it arrives."""

    def __init__(self, shape: LinkShape, rng: random.Random) -> None:
        self.shape = shape
        self._rng = rng
        self._idle_from_s = 0.0
        self._num_bytes_held = 0
        self._turn = asyncio.Lock()
        self._released = asyncio.Event()
        self.num_bytes_forwarded = 0
        self.num_packets_lost = 0

    async def room(self) -> None:
        """Wait until there is room for another piece. Waiting connections take turns."""
        async with self._turn:
            while self._num_bytes_held >= self.shape.buffer_bytes:
                self._released.clear()
                await self._released.wait()

    def put(self, num_bytes: int, now_s: float) -> float:
        """Put a piece on the link; returns the time at which it arrives at the other end."""
        busy_s, delay_s, num_lost = self.shape.transmit(num_bytes, self._rng)
        self.num_packets_lost += num_lost
        self._num_bytes_held += num_bytes
        self._idle_from_s = max(now_s, self._idle_from_s) + busy_s
        return self._idle_from_s + delay_s + self.shape.latency_s + self.shape.jitter_s(self._rng)

    def release(self, num_bytes: int) -> None:
        """A piece has left the link."""
        self._num_bytes_held -= num_bytes
        self._released.set()


class ShapedLink:
    """A link to `target` (`tcp://HOST:PORT`, with an IP address) through a relay on loopback, with faults on demand.

    Open and close it once, within one event loop. `shape` applies to traffic towards the target, and `back`, by default the
    same, to traffic from it. `seed` determines jitter and losses. `num_cuts` counts connections that were reset, on demand
    or every `reset_interval_s` of `shape`. `num_swallowed` counts what a black hole held up: pieces of data, and attempts to
    connect.
    """

    def __init__(
        self,
        target: str,
        shape: LinkShape,
        *,
        back: LinkShape | None = None,
        seed: int = 0,
        make_near: Callable[[], socket.socket] = socket.socket,
        make_far: Callable[[], socket.socket] = socket.socket,
    ) -> None:
        """`make_near` creates the listening socket, and `make_far` those that connect to the target."""
        self._make_near, self._make_far = make_near, make_far
        self._target = split_address(target)
        self._reset_interval_s = shape.reset_interval_s
        rng = random.Random(seed)
        self._there = Direction(shape, random.Random(rng.getrandbits(64)))
        self._back = Direction(back or shape, random.Random(rng.getrandbits(64)))
        self._listener: socket.socket | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._connections: dict[asyncio.Task[None], socket.socket] = {}
        self._is_blocked = False
        self._is_lit = asyncio.Event()
        self._is_lit.set()
        self.num_cuts = 0
        self.num_swallowed = 0

    @property
    def num_bytes_forwarded(self) -> int:
        """Payload that has arrived, in both directions."""
        return self._there.num_bytes_forwarded + self._back.num_bytes_forwarded

    @property
    def num_packets_lost(self) -> int:
        """Packets that were lost and sent again, in both directions."""
        return self._there.num_packets_lost + self._back.num_packets_lost

    async def open(self) -> str:
        """Start relaying; returns the address to dial instead of the target's."""
        listener = self._listener = self._make_near()
        _prepare(listener, reads=self._there.shape, writes=self._back.shape)
        listener.bind(("127.0.0.1", 0))
        listener.listen(128)
        self._spawn(self._accept(listener))
        if self._reset_interval_s is not None:
            self._spawn(self._cut_every(self._reset_interval_s))
        return f"tcp://127.0.0.1:{listener.getsockname()[1]}"

    def cut(self) -> None:
        """Reset all connections (TCP RST at both ends). New ones are accepted."""
        for connection in self._connections:
            if not connection.cancelling():
                connection.cancel()
                self.num_cuts += 1

    def block(self, is_blocked: bool) -> None:
        """Start or end a partition, which resets all connections, and new ones as soon as they are made."""
        self._is_blocked = is_blocked
        if is_blocked:
            self.cut()

    def black_hole(self, is_dark: bool) -> None:
        """Start or end a black hole: connections stay open but nothing arrives, as if every packet were lost.

        Afterwards connections continue where they were, as with TCP's retransmissions.
        """
        if is_dark:
            self._is_lit.clear()
        else:
            self._is_lit.set()

    async def close(self) -> None:
        """Reset all connections and stop listening. Further calls do nothing."""
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if self._listener is not None:
            self._listener.close()

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _end(self, connection: asyncio.Task[None]) -> None:
        near = self._connections.pop(connection)
        if near.fileno() != -1:  # it was cut before its task had started
            _reset(near)

    async def _cut_every(self, interval_s: float) -> None:
        while True:
            await asyncio.sleep(interval_s)
            self.cut()

    async def _accept(self, listener: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        while True:
            end, _ = await loop.sock_accept(listener)
            if self._is_blocked:
                _reset(end)
            else:
                connection = self._spawn(self._relay(end))
                self._connections[connection] = end
                connection.add_done_callback(self._end)

    async def _relay(self, near: socket.socket) -> None:
        """Relay one connection until both ends have closed it or one is gone. Always closes both sockets."""
        far = self._make_far()
        is_clean = False
        try:
            near.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            _prepare(far, reads=self._back.shape, writes=self._there.shape)
            far.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await asyncio.sleep(self._there.shape.delay_s + self._back.shape.delay_s)  # TCP's handshake
            await self._light()
            await asyncio.get_running_loop().sock_connect(far, self._target)
            async with asyncio.TaskGroup() as both:
                there = both.create_task(self._forward(near, far, self._there))
                back = both.create_task(self._forward(far, near, self._back))
            is_clean = there.result() and back.result()
        except* OSError:  # the target is not listening, or an end is gone
            await self._is_lit.wait()
        finally:
            for end in (near, far):
                if is_clean:
                    end.close()
                else:
                    _reset(end)

    async def _light(self) -> None:
        """Wait until there is no black hole."""
        self.num_swallowed += not self._is_lit.is_set()
        await self._is_lit.wait()

    async def _forward(self, source: socket.socket, sink: socket.socket, direction: Direction) -> bool:
        """Relay one direction of a connection until the source closes it; False if the sink was gone first.

        If the source is reset, delivers what it had sent and then raises ConnectionResetError.
        """
        on_the_way: asyncio.Queue[tuple[float, bytes | None]] = asyncio.Queue()
        taking = asyncio.create_task(self._take(source, direction, on_the_way))
        try:
            return await self._deliver(on_the_way, sink, direction)
        finally:
            taking.cancel()
            await asyncio.wait([taking])
            while not on_the_way.empty():
                direction.release(len(on_the_way.get_nowait()[1] or b""))

    async def _take(
        self,
        source: socket.socket,
        direction: Direction,
        on_the_way: asyncio.Queue[tuple[float, bytes | None]],
    ) -> None:
        """Queue what the source sends with its time of arrival; at the end b"" if it was closed, None if it was reset."""
        loop = asyncio.get_running_loop()
        arrival_s = 0.0
        data: bytes | None = b"more"
        while data:
            await direction.room()
            try:
                data = await loop.sock_recv(source, _piece_bytes(direction.shape))
            except OSError:
                data = None
            arrival_s = max(arrival_s, direction.put(len(data or b""), loop.time()))
            on_the_way.put_nowait((arrival_s, data))

    async def _deliver(
        self,
        on_the_way: asyncio.Queue[tuple[float, bytes | None]],
        sink: socket.socket,
        direction: Direction,
    ) -> bool:
        loop = asyncio.get_running_loop()
        while True:
            arrival_s, data = await on_the_way.get()
            try:
                await asyncio.sleep(max(0.0, arrival_s - loop.time()))
                await self._light()
                if data is None:
                    raise ConnectionResetError("the source was reset")
                if not data:
                    with suppress(OSError):  # it may already be gone
                        sink.shutdown(socket.SHUT_WR)
                    return True
                try:
                    await loop.sock_sendall(sink, data)
                except OSError:
                    # Data that the sink had sent before still has to arrive in the other direction.
                    return False
                direction.num_bytes_forwarded += len(data)
            finally:
                direction.release(len(data or b""))


def _prepare(end: socket.socket, *, reads: LinkShape, writes: LinkShape) -> None:
    """Keep the kernel from buffering more than the link would (accepted connections inherit the sizes)."""
    end.setblocking(False)
    for shape, option in ((reads, socket.SO_RCVBUF), (writes, socket.SO_SNDBUF)):
        if shape.bandwidth_mbit is not None:
            end.setsockopt(socket.SOL_SOCKET, option, max(4 * _piece_bytes(shape), 16 << 10))
            # Loopback's segments of 64 KiB would not fit into such a window, and TCP would stall.
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, PACKET_BYTES)


def _reset(end: socket.socket) -> None:
    """Close with a TCP RST, so that the other end sees a broken connection."""
    with suppress(OSError):
        end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    end.close()
