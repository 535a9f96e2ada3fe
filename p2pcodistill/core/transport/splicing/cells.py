"""*Cells*: the messages that multiplex a member's circuits with other members over its one connection with a relay.

A *circuit* is a stream of bytes for each lane between two members, in which they run their own CURVE connection. A cell
follows the header `wire.CELL` as one part, and its data as another:

    order (1 byte), lane (1), circuit id (8), number of bytes (4), name of the member at the other end

    OPEN    the caller asks for a circuit. The relay notifies the other member, with the window for bulk
    ACCEPT  that member agrees. The relay notifies the caller, with the same window
    DATA    a piece of the lane's stream, on that lane. All other cells are sent on the control lane
    CREDIT  the receiver has taken this much from the lane's stream, so as much more may be sent
    CLOSE   the circuit is over, or cannot be made

Each stream may have a *window* of bytes for which no credit has come. So a member that does not read blocks only the
members that write to it, and a relay never holds more than the windows.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from enum import IntEnum
from typing import Protocol

from p2pcodistill.core.checkpoint.manifest import MAX_NAME_CHARS
from p2pcodistill.core.transport.bandwidth import Lane
from p2pcodistill.core.transport.wire import ID_BYTES
from p2pcodistill.errors import MalformedError

MAX_PIECE_BYTES = 256 << 10
"""The largest piece of a stream. With a quarter of this size, a transfer takes half as much processor time again."""
MIN_COST_BYTES = 1 << 10
"""What a smaller piece counts for, so that a window also limits the number of messages."""
CONTROL_WINDOW_BYTES = 64 << 10
MIN_WINDOW_BYTES, MAX_WINDOW_BYTES = 128 << 10, 4 << 20
"""The range of windows for bulk, from which the relay chooses."""
CREDITS_PER_WINDOW = 4
"""Credit is given for at least this part of a window."""
MAX_CALLS_PER_S = 2.0
MAX_BURST_CALLS = 100.0
"""Limits on the calls of one member to another."""
RETRY_S = 0.02
"""When to try again after a connection had no room for bulk."""
_HEAD = struct.Struct(f">BB{ID_BYTES}sI")
MAX_CELL_BYTES = _HEAD.size + MAX_NAME_CHARS


class CellCommand(IntEnum):
    """The command of a cell."""

    OPEN = 1
    ACCEPT = 2
    DATA = 3
    CREDIT = 4
    CLOSE = 5


@dataclass(frozen=True, slots=True)
class Cell:
    """An `order` for the circuit `circuit_id` with the member `other`. Only DATA has `data`."""

    order: CellCommand
    other: str
    circuit_id: bytes
    lane: Lane = Lane.CONTROL
    num_bytes: int = 0
    data: bytes = b""

    @property
    def carrier(self) -> Lane:
        """The lane that this cell travels on."""
        return self.lane if self.order is CellCommand.DATA else Lane.CONTROL


class CellHandler(Protocol):
    """One side of circuits: a site's (`circuits`), or a relay's (`splicer`)."""

    def begin(self, peer: str) -> None:
        """A session with `peer` has begun."""

    def end(self, peer: str) -> None:
        """The session with `peer` is over."""

    def on_cell_offer(self, peer: str) -> None:
        """`peer` says that it takes cells from this side."""

    def hear(self, peer: str, cell: Cell) -> bool:
        """`peer` has sent `cell`. Returns whether it was of use. Raises RefusedError."""

    def relay_of(self, peer: str, channel_id: bytes) -> str | None:
        """The relay that this channel with `peer` runs through; None if it is direct."""

    async def run(self) -> None:
        """Do the work until cancelled."""


def cost_bytes(piece: bytes) -> int:
    """How much of a window `piece` takes."""
    return max(len(piece), MIN_COST_BYTES)


def encode_cell(cell: Cell) -> list[bytes]:
    """The parts of `cell`."""
    head = _HEAD.pack(cell.order, cell.lane, cell.circuit_id, cell.num_bytes) + cell.other.encode()
    return [head, cell.data] if cell.order is CellCommand.DATA else [head]


def decode_cell(lane: Lane, parts: list[bytes]) -> Cell:
    """The cell in `parts`, which came on `lane` and which anyone may have written. Raises MalformedError."""
    if not 1 <= len(parts) <= 2 or not _HEAD.size < len(parts[0]) <= MAX_CELL_BYTES:
        raise MalformedError("a cell that does not parse")
    head, data = bytes(parts[0]), parts[1] if len(parts) == 2 else b""
    order, its_lane, circuit_id, num_bytes = _HEAD.unpack_from(head)
    try:
        cell = Cell(
            CellCommand(order), head[_HEAD.size :].decode(), circuit_id, Lane(its_lane), num_bytes, data
        )
    except ValueError:
        raise MalformedError("a cell that does not parse") from None
    is_whole = 0 < len(data) <= MAX_PIECE_BYTES if cell.order is CellCommand.DATA else len(parts) == 1
    if not is_whole or cell.carrier is not lane:
        raise MalformedError("a cell of the wrong size, or on the wrong lane")
    return cell
