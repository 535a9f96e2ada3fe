"""The messages with which a fork and the simulator synchronise at a barrier, as in conservative parallel simulation.

A fork runs in time slices, each of which ends at a barrier. To start one at the virtual time t, the simulator sends a
`TimeGrant`. It contains the messages that the site's node has sent up to t, and advances the fork's clock by the duration of
an update or of a pause. The fork then computes until its next barrier, and replies with a `TimeSlice`.

That duration is the lookahead: the fork cannot send anything with an earlier time than its new clock. So the simulator only
needs the reply when its own clock reaches that time, and continues with other sites meanwhile.

The forks thus compute in parallel, but which messages each one receives, and when, never depends on the machine. The price
is that a rank receives its node's messages one update late, or a few updates late while no checkpoint is in transit. A rank
at a real node has a similar delay.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

import msgpack


class TimeGrant(NamedTuple):
    """The simulator's message that advances a fork's clock, and starts its next time slice."""

    orders: Sequence[bytes]
    """The link messages that the node has sent since the previous grant."""
    now_s: float
    """The fork's new virtual time, which is the end of its update or pause."""
    next_barrier_s: float
    """Before this virtual time, the fork skips the barrier after an update that has published nothing (see `run_ahead`)."""
    step_time_s: float
    """The virtual duration of an update, without teachers."""
    teacher_time_ratio: float
    """The duration of a teacher's forward pass on the same batch, as a fraction of `step_time_s`."""
    ruin_seed: int | None
    """After the fault `corrupt`, the seed of the random values that the site publishes instead of its weights."""
    reply: Any = None
    """In a lockstep arm, the result of the last `request` (see `lockstep.messages`)."""


class TimeSlice(NamedTuple):
    """A fork's message when it reaches a barrier: the result of the time slice that ends there."""

    sent: Sequence[tuple[float, bytes, bytes | None]]
    """The link messages that the rank has sent, each with its virtual time and the bytes of its frame, if it has one."""
    now_s: float
    """The virtual time of the barrier. It includes the time of teachers and validation."""
    pause_s: float | None
    """The pause that the fork requests. None requests the time of an update, and 0 only lets the node accept a frame."""
    num_steps: int
    gpu_bytes: int
    """The memory that PyTorch has reserved on the fork's GPU."""
    request: Sequence[Any] | None = None
    """In a lockstep arm, the collective at which the fork waits."""


class SliceNotice(Enum):
    """A fork's message during a time slice. It is only used for scheduling and to detect hangs, and changes no result."""

    UPDATE = "update"
    """A heartbeat: the fork has completed an update, so it does not hang."""
    SLEEP = "sleep"
    """The fork sleeps in real time, so another fork may use its core."""


def send(connection: Connection, message: TimeGrant | TimeSlice) -> None:
    """Send `message`. Raises OSError if the other process has closed the connection."""
    connection.send_bytes(msgpack.packb(message))


def send_notice(connection: Connection, notice: SliceNotice) -> None:
    """Send `notice` to the simulator. Raises OSError if the simulator has exited."""
    connection.send_bytes(msgpack.packb(notice.value))


def receive_grant(connection: Connection) -> TimeGrant:
    """Block until the next grant arrives. Raises EOFError or OSError if the simulator has exited."""
    return TimeGrant(*msgpack.unpackb(connection.recv_bytes()))


def receive_slice(connection: Connection) -> TimeSlice | SliceNotice:
    """Block until the fork's next message arrives. Raises EOFError or OSError if the fork has exited."""
    message = msgpack.unpackb(connection.recv_bytes())
    return SliceNotice(message) if isinstance(message, str) else TimeSlice(*message)
