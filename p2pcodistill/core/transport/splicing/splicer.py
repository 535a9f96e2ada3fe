"""A relay's side of *circuits* (see `cells`): it forwards bytes between two members, and has no key to decrypt them.

TURN (RFC 8656) and Tailscale's DERP do the same. Only a member can have a session here, so only members are served. Two
members have one circuit at a time. Nothing is buffered for a member that is offline.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from p2pcodistill.core.transport.bandwidth import Lane
from p2pcodistill.core.transport.lanes import Lanes
from p2pcodistill.core.transport.rate_limit import TokenBucket
from p2pcodistill.core.transport.shaper import Shaper, UploadCaps
from p2pcodistill.core.transport.splicing import cells
from p2pcodistill.core.transport.splicing.cells import Cell, CellCommand
from p2pcodistill.errors import FloodedError, MalformedError, OversizedError

MAX_HELD_BYTES = 32 << 20
"""The cap on one member's bulk that the relay holds for all others. It sets the window in runs of ten members or more."""
URGENT_BYTES_PER_S = 16 << 10
"""So much of a control stream is passed on at once. More takes turns with bulk, or a member could evade the caps."""
_MAX_BURST_PIECES = 16


@dataclass(eq=False, slots=True)
class _Stream:
    """One lane of a circuit, in one direction."""

    receiver: str
    window_bytes: int
    waiting: deque[Cell] = field(default_factory=deque)
    num_taken_bytes: int = 0
    """What has arrived here and has no credit yet."""
    num_passed_bytes: int = 0
    """The part of it that was passed on."""


@dataclass(slots=True)
class _Circuit:
    id: bytes
    awaited: str | None
    """The member that has yet to accept."""
    streams: dict[tuple[str, Lane], _Stream]
    """By sender."""


class Splicer:
    """The `CellHandler` of a relay, which uploads no more than `caps` allow.

    While `is_serving` says that uploads of the node itself wait, circuits leave half of each cap to these.
    """

    def __init__(self, lanes: Lanes, caps: UploadCaps, is_serving: Callable[[], bool]) -> None:
        self._lanes, self._is_serving = lanes, is_serving
        share_bytes = MAX_HELD_BYTES // max(1, len(lanes.peers) - 1)
        self._window_bytes = min(max(share_bytes, cells.MIN_WINDOW_BYTES), cells.MAX_WINDOW_BYTES)
        self._circuits: dict[str, dict[str, _Circuit]] = {}  # by both ends, for members that take circuits
        self._shaper: Shaper[_Stream] = Shaper(caps, max_requests=len(Lane) * len(lanes.peers))
        self._has_work = asyncio.Event()
        self._calls: defaultdict[tuple[str, str], TokenBucket] = defaultdict(
            lambda: TokenBucket(cells.MAX_CALLS_PER_S, cells.MAX_BURST_CALLS)
        )
        self._urgent: defaultdict[tuple[str, str], TokenBucket] = defaultdict(
            lambda: TokenBucket(URGENT_BYTES_PER_S, cells.CONTROL_WINDOW_BYTES)
        )

    def begin(self, peer: str) -> None:
        """See `CellHandler`."""
        self._lanes.offer_cells(peer)

    def end(self, peer: str) -> None:
        """See `CellHandler`."""
        for other in list(self._circuits.get(peer, ())):
            self._close(peer, other, told=(other,))
        self._circuits.pop(peer, None)

    def on_cell_offer(self, peer: str) -> None:
        """See `CellHandler`."""
        self._circuits.setdefault(peer, {})

    def hear(self, peer: str, cell: Cell) -> bool:
        """See `CellHandler`. A member that breaks the rules of a circuit loses it."""
        if peer not in self._circuits or cell.other == peer:
            raise MalformedError("a cell out of place")
        if cell.order is CellCommand.OPEN:
            self._call(peer, cell)
            return True
        circuit = self._circuits[peer].get(cell.other)
        if circuit is None or circuit.id != cell.circuit_id:
            return False  # it was under way when the circuit ended
        try:
            self._obey(peer, circuit, cell)
        except MalformedError, OversizedError:
            self._close(peer, cell.other, told=(peer, cell.other))
            raise
        return True

    def relay_of(self, peer: str, channel_id: bytes) -> str | None:
        """See `CellHandler`. A relay's own channels are direct."""
        return None

    async def run(self) -> None:
        """Pass on what waits, in fair turns, as fast as the caps and the receivers allow."""
        shaper = self._shaper
        blocked: dict[str, float] = {}
        while True:
            self._has_work.clear()
            now_s = time.monotonic()
            blocked = {peer: until_s for peer, until_s in blocked.items() if until_s > now_s}
            for _ in range(_MAX_BURST_PIECES):
                if (found := shaper.next(now_s, blocked=blocked)) is None:
                    break
                receiver, stream = found
                if not self._pass_on(stream):
                    blocked[receiver] = now_s + cells.RETRY_S
            waits_s = [shaper.wait_s(now_s, blocked=blocked), cells.RETRY_S if blocked else None]
            wait_s = min((wait_s for wait_s in waits_s if wait_s is not None), default=None)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await self._has_work.wait()

    def _call(self, caller: str, cell: Cell) -> None:
        called = cell.other
        if called not in self._circuits:
            self._lanes.put_cell(caller, Cell(CellCommand.CLOSE, called, cell.circuit_id))
            return
        if not self._calls[caller, called].take(time.monotonic()):
            self._lanes.put_cell(caller, Cell(CellCommand.CLOSE, called, cell.circuit_id))
            raise FloodedError(f"more than {60 * cells.MAX_CALLS_PER_S:.0f} calls a minute for {called}")
        if called in self._circuits[caller]:
            self._close(caller, called, told=(caller, called))
        windows = {Lane.CONTROL: cells.CONTROL_WINDOW_BYTES, Lane.BULK: self._window_bytes}
        streams = {
            (sender, lane): _Stream(receiver, window_bytes)
            for sender, receiver in ((caller, called), (called, caller))
            for lane, window_bytes in windows.items()
        }
        circuit = _Circuit(cell.circuit_id, called, streams)
        self._circuits[caller][called] = self._circuits[called][caller] = circuit
        self._lanes.put_cell(called, Cell(CellCommand.OPEN, caller, circuit.id, num_bytes=self._window_bytes))

    def _obey(self, peer: str, circuit: _Circuit, cell: Cell) -> None:
        other = cell.other
        if cell.order is CellCommand.CLOSE:
            self._close(peer, other, told=(other,))
        elif cell.order is CellCommand.ACCEPT and circuit.awaited == peer:
            circuit.awaited = None
            self._lanes.put_cell(
                other, Cell(CellCommand.ACCEPT, peer, circuit.id, num_bytes=self._window_bytes)
            )
        elif cell.order is CellCommand.ACCEPT or circuit.awaited is not None:
            raise MalformedError("a cell out of place")
        elif cell.order is CellCommand.DATA:
            self._take(peer, circuit.streams[peer, cell.lane], replace(cell, other=peer))
        else:
            stream = circuit.streams[other, cell.lane]
            if (
                not stream.window_bytes // cells.CREDITS_PER_WINDOW
                <= cell.num_bytes
                <= stream.num_passed_bytes
            ):
                raise MalformedError(f"credit for {cell.num_bytes} bytes, of {stream.num_passed_bytes}")
            stream.num_passed_bytes -= cell.num_bytes
            stream.num_taken_bytes -= cell.num_bytes
            self._lanes.put_cell(other, replace(cell, other=peer))

    def _take(self, sender: str, stream: _Stream, cell: Cell) -> None:
        stream.num_taken_bytes += cells.cost_bytes(cell.data)
        if stream.num_taken_bytes > stream.window_bytes:
            raise OversizedError(f"more for {stream.receiver} than the window of {stream.window_bytes} bytes")
        stream.waiting.append(cell)
        urgent = self._urgent[sender, stream.receiver]
        if cell.lane is Lane.CONTROL and urgent.take(time.monotonic(), cost=len(stream.waiting[0].data)):
            self._pass_on(stream)
        if stream.waiting:
            self._shaper.add(stream.receiver, stream)
            self._has_work.set()

    def _pass_on(self, stream: _Stream) -> bool:
        """Send the first piece that waits. False if there is no room for it."""
        receiver, cell = stream.receiver, stream.waiting[0]
        num_before_bytes = self._lanes.traffic_of(receiver).num_bytes_sent
        if not self._lanes.put_cell(receiver, cell):
            return False
        num_bytes = max(len(cell.data), self._lanes.traffic_of(receiver).num_bytes_sent - num_before_bytes)
        stream.waiting.popleft()
        stream.num_passed_bytes += cells.cost_bytes(cell.data)
        self._shaper.finish(receiver, stream)
        self._shaper.spend(receiver, num_bytes * (2 if self._is_serving() else 1), time.monotonic())
        if stream.waiting:
            self._shaper.add(receiver, stream)
        return True

    def _close(self, one: str, other: str, *, told: tuple[str, ...]) -> None:
        """End the circuit of two members. Those who are `told` so get the other's last words first."""
        circuit = self._circuits[one].pop(other)
        del self._circuits[other][one]
        for (sender, lane), stream in circuit.streams.items():
            if lane is Lane.CONTROL and stream.receiver in told:
                while stream.waiting and self._pass_on(stream):
                    pass
                self._lanes.put_cell(stream.receiver, Cell(CellCommand.CLOSE, sender, circuit.id))
            self._shaper.finish(stream.receiver, stream)
