"""A site's side of *circuits*: encrypted connections with other members through a relay, which cannot read them (see
`cells`).

libzmq cannot be handed a connection. So the caller's sockets dial ports on loopback, as they do for a proxy, and at the
other member, the circuit is connected to the address that it listens on. CURVE runs between those two, and so does the
check of their keys: the caller's name that the relay reports is not trusted.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import ipaddress
import os
import socket
import time
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping

from p2pcodistill.core.transport import wire
from p2pcodistill.core.transport.bandwidth import Lane
from p2pcodistill.core.transport.base import split_address
from p2pcodistill.core.transport.lanes import LEAVE_WITHIN_S, Lanes
from p2pcodistill.core.transport.rate_limit import TokenBucket
from p2pcodistill.core.transport.sockets import Timing, accept_one
from p2pcodistill.core.transport.splicing import cells
from p2pcodistill.core.transport.splicing.cells import Cell, CellCommand
from p2pcodistill.errors import FloodedError, MalformedError, OversizedError, UnansweredError

_Connect = Callable[[], Awaitable[socket.socket]]


class _Stream:
    """One lane of a circuit, in both directions."""

    def __init__(self, window_bytes: int) -> None:
        self.window_bytes = window_bytes
        self.arrived: deque[bytes] = deque()
        self.num_arrived_bytes = 0
        """What has arrived, and has no credit yet."""
        self.num_sent_bytes = 0
        """What has been sent, and has no credit yet."""
        self.has_arrivals, self.has_credit = asyncio.Event(), asyncio.Event()


class Circuit:
    """This site's end of a circuit with `peer` through `relay`. The channel in it has the same `id`."""

    def __init__(self, relay: str, peer: str, circuit_id: bytes) -> None:
        self.relay, self.peer, self.id = relay, peer, circuit_id
        # Bulk may overtake the cell that names its window.
        self.streams = {
            Lane.CONTROL: _Stream(cells.CONTROL_WINDOW_BYTES),
            Lane.BULK: _Stream(cells.MAX_WINDOW_BYTES),
        }
        self.answered, self.over = asyncio.Event(), asyncio.Event()

    def accept(self, window_bytes: int) -> None:
        """Both ends have agreed, and the relay has chosen this window. Raises MalformedError."""
        if self.answered.is_set() or not cells.MIN_WINDOW_BYTES <= window_bytes <= cells.MAX_WINDOW_BYTES:
            raise MalformedError(f"a window of {window_bytes} bytes out of place")
        self.streams[Lane.BULK].window_bytes = window_bytes
        self.answered.set()


class Circuits:
    """The `CellHandler` of a site whose members that only relay are `relays`. It listens on `listen_address()`."""

    def __init__(
        self, lanes: Lanes, relays: Collection[str], listen_address: Callable[[], str], timing: Timing
    ) -> None:
        self._lanes, self._relays, self._listen_address, self._timing = lanes, relays, listen_address, timing
        self._circuits: dict[str, dict[str, Circuit]] = {}  # by relay that splices, and peer
        self._is_closing = False
        self._called: asyncio.Queue[Circuit] = asyncio.Queue()
        self._calls: defaultdict[tuple[str, str], TokenBucket] = defaultdict(
            lambda: TokenBucket(2 * cells.MAX_CALLS_PER_S, 2 * cells.MAX_BURST_CALLS)
        )

    @property
    def relays(self) -> tuple[str, ...]:
        """The relays that can be asked for a circuit now."""
        return () if self._is_closing else tuple(self._circuits)

    def relay_of(self, peer: str, channel_id: bytes) -> str | None:
        """The relay that this channel with `peer` runs through; None if it is direct."""
        found = (circuits.get(peer) for circuits in self._circuits.values())
        return next((one.relay for one in found if one is not None and one.id == channel_id), None)

    @contextlib.asynccontextmanager
    async def open(self, relay: str, peer: str) -> AsyncIterator[tuple[bytes, dict[Lane, str]]]:
        """A circuit with `peer`; gives its id, and for each lane the address on loopback that leads there.

        Raises UnansweredError if `peer` is not connected to `relay`, and OSError if no port can be opened.
        """
        circuit = self._add(Circuit(relay, peer, os.urandom(wire.ID_BYTES)))
        try:
            self._tell(circuit, CellCommand.OPEN)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._timing.silence_timeout_s):
                    await circuit.answered.wait()
            if circuit.over.is_set() or not circuit.answered.is_set():
                raise UnansweredError(f"{peer} is not connected to {relay}")
            with contextlib.ExitStack() as opened:
                entrances = {
                    lane: opened.enter_context(socket.create_server(("127.0.0.1", 0))) for lane in Lane
                }
                targets = {lane: f"tcp://127.0.0.1:{one.getsockname()[1]}" for lane, one in entrances.items()}
                connects = {lane: functools.partial(accept_one, one) for lane, one in entrances.items()}
                carrying = asyncio.create_task(self._carry(circuit, connects))
                try:
                    yield circuit.id, targets
                    await asyncio.wait([carrying], timeout=LEAVE_WITHIN_S)  # last words are on their way
                finally:
                    await _stop(carrying)
        finally:
            self._close(circuit)

    async def drain(self) -> None:
        """Make no more circuits, and wait a moment for all to end, which they do once their last words are passed on."""
        self._is_closing = True
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LEAVE_WITHIN_S):
                for circuit in [one for circuits in self._circuits.values() for one in circuits.values()]:
                    await circuit.over.wait()

    # --- the CellHandler -----------------------------------------------------------------------------------------------

    def begin(self, peer: str) -> None:
        """See `CellHandler`."""
        if peer in self._relays:
            self._lanes.offer_cells(peer)

    def end(self, peer: str) -> None:
        """See `CellHandler`."""
        for circuit in self._circuits.pop(peer, {}).values():
            self._forget(circuit)

    def on_cell_offer(self, peer: str) -> None:
        """See `CellHandler`."""
        if peer in self._relays:
            self._circuits.setdefault(peer, {})

    def hear(self, peer: str, cell: Cell) -> bool:
        """See `CellHandler`."""
        if peer not in self._circuits:
            raise MalformedError("a cell, but is no relay here")
        if cell.order is CellCommand.OPEN:
            self._answer(peer, cell)
            return True
        circuit = self._circuits[peer].get(cell.other)
        if circuit is None or circuit.id != cell.circuit_id:
            return False  # it was under way when the circuit ended
        try:
            self._obey(circuit, cell)
        except MalformedError, OversizedError:
            self._close(circuit)
            raise
        return True

    async def run(self) -> None:
        """Carry the circuits that other members have asked for."""
        connects = dict.fromkeys(Lane, self._connect_home)
        async with asyncio.TaskGroup() as tasks:
            while True:
                tasks.create_task(self._carry(await self._called.get(), connects))

    # --- cells ---------------------------------------------------------------------------------------------------------

    def _answer(self, relay: str, cell: Cell) -> None:
        circuit = Circuit(relay, cell.other, cell.circuit_id)
        circuit.accept(cell.num_bytes)
        if self._is_closing or cell.other not in self._lanes.peers:  # the relay may have a newer list
            self._tell(circuit, CellCommand.CLOSE)
        elif not self._calls[relay, cell.other].take(time.monotonic()):
            self._tell(circuit, CellCommand.CLOSE)
            raise FloodedError(f"too many calls in the name of {cell.other}")
        else:
            self._tell(self._add(circuit), CellCommand.ACCEPT)
            self._called.put_nowait(circuit)

    def _obey(self, circuit: Circuit, cell: Cell) -> None:
        stream = circuit.streams[cell.lane]
        match cell.order:
            case CellCommand.DATA:
                stream.num_arrived_bytes += cells.cost_bytes(cell.data)
                if stream.num_arrived_bytes > stream.window_bytes:
                    raise OversizedError(
                        f"more of {circuit.peer} than the window of {stream.window_bytes} bytes"
                    )
                stream.arrived.append(cell.data)
                stream.has_arrivals.set()
            case CellCommand.CREDIT:
                if not 0 < cell.num_bytes <= stream.num_sent_bytes:
                    raise MalformedError(f"credit for {cell.num_bytes} bytes, of {stream.num_sent_bytes}")
                stream.num_sent_bytes -= cell.num_bytes
                stream.has_credit.set()
            case CellCommand.ACCEPT:
                circuit.accept(cell.num_bytes)
            case _:
                self._forget(circuit)

    def _add(self, circuit: Circuit) -> Circuit:
        circuits = self._circuits[circuit.relay]
        if circuit.peer in circuits:
            self._close(circuits[circuit.peer])
        circuits[circuit.peer] = circuit
        return circuit

    def _tell(
        self,
        circuit: Circuit,
        order: CellCommand,
        lane: Lane = Lane.CONTROL,
        num_bytes: int = 0,
        data: bytes = b"",
    ) -> bool:
        """Send a cell. False if it has to be tried again; those of a circuit that is over go nowhere."""
        cell = Cell(order, circuit.peer, circuit.id, lane, num_bytes, data)
        return circuit.over.is_set() or self._lanes.put_cell(circuit.relay, cell)

    def _close(self, circuit: Circuit) -> None:
        self._tell(circuit, CellCommand.CLOSE)
        self._forget(circuit)

    def _forget(self, circuit: Circuit) -> None:
        if not circuit.over.is_set():
            self._circuits.get(circuit.relay, {}).pop(circuit.peer, None)
        for event in (circuit.over, circuit.answered):
            event.set()
        for stream in circuit.streams.values():
            stream.has_arrivals.set()
            stream.has_credit.set()

    # --- bytes ---------------------------------------------------------------------------------------------------------

    async def _carry(self, circuit: Circuit, connects: Mapping[Lane, _Connect]) -> None:
        """Copy between the circuit and libzmq. The control lane decides when that ends: it has the last words."""
        copying = {lane: asyncio.create_task(self._copy(circuit, lane, connects[lane])) for lane in Lane}
        over = asyncio.create_task(circuit.over.wait())
        try:
            await asyncio.wait([copying[Lane.CONTROL], over], return_when=asyncio.FIRST_COMPLETED)
            await asyncio.wait([copying[Lane.CONTROL]], timeout=LEAVE_WITHIN_S)
        finally:
            self._close(circuit)
            await _stop(over, *copying.values())

    async def _copy(self, circuit: Circuit, lane: Lane, connect: _Connect) -> None:
        with contextlib.suppress(OSError), await connect() as near:
            near.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            receiving = asyncio.create_task(self._copy_inwards(circuit, lane, near))
            try:
                await self._copy_outwards(circuit, lane, near)
            finally:
                await _stop(receiving)

    async def _copy_outwards(self, circuit: Circuit, lane: Lane, near: socket.socket) -> None:
        """Until libzmq closes the connection."""
        loop, stream = asyncio.get_running_loop(), circuit.streams[lane]
        max_piece_bytes = min(cells.MAX_PIECE_BYTES, stream.window_bytes // cells.CREDITS_PER_WINDOW)
        while True:
            room_bytes = stream.window_bytes - (0 if circuit.over.is_set() else stream.num_sent_bytes)
            if room_bytes < cells.MIN_COST_BYTES:
                stream.has_credit.clear()
                await stream.has_credit.wait()
                continue
            piece = await loop.sock_recv(near, min(room_bytes, max_piece_bytes))
            if not piece:
                return
            while not self._tell(circuit, CellCommand.DATA, lane, data=piece):  # noqa: ASYNC110 (libzmq has no event)
                await asyncio.sleep(cells.RETRY_S)
            stream.num_sent_bytes += cells.cost_bytes(piece)
            await asyncio.sleep(0)  # receiving what is already there never yields; others need a turn

    async def _copy_inwards(self, circuit: Circuit, lane: Lane, near: socket.socket) -> None:
        loop, stream = asyncio.get_running_loop(), circuit.streams[lane]
        num_taken_bytes = 0
        with contextlib.suppress(OSError):
            while stream.arrived or not circuit.over.is_set():
                if not stream.arrived:
                    stream.has_arrivals.clear()
                    await stream.has_arrivals.wait()
                    continue
                piece = stream.arrived.popleft()
                await loop.sock_sendall(near, piece)
                num_taken_bytes += cells.cost_bytes(piece)
                if num_taken_bytes >= stream.window_bytes // cells.CREDITS_PER_WINDOW:
                    self._tell(circuit, CellCommand.CREDIT, lane, num_taken_bytes)
                    stream.num_arrived_bytes -= num_taken_bytes
                    num_taken_bytes = 0
            if lane is Lane.CONTROL:
                near.shutdown(socket.SHUT_WR)

    async def _connect_home(self) -> socket.socket:
        host, port = split_address(self._listen_address())
        host = "127.0.0.1" if ipaddress.ip_address(host).is_unspecified else host
        near = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
        with contextlib.ExitStack() as on_failure:
            on_failure.enter_context(near)
            near.setblocking(False)
            await asyncio.get_running_loop().sock_connect(near, (host, port))
            on_failure.pop_all()
        return near


async def _stop(*tasks: asyncio.Task[object]) -> None:
    """End `tasks`, also if the caller is cancelled meanwhile, and raise what any of them has failed with."""
    for task in tasks:
        task.cancel()
    try:
        await asyncio.wait(tasks)
    finally:
        await asyncio.wait(tasks)
    for task in tasks:
        if not task.cancelled():
            task.result()
