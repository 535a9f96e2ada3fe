"""What a fork and the simulator say to each other whenever they meet.

The simulator resumes a fork at the virtual time t, with what its node has sent until then, and tells it how long it is
busy: for an update, or for a pause. The fork sets its clock to the end of that, and computes until its next `Turn` is over.
The simulator only needs that turn when its own clock gets there, and goes on with other sites meanwhile.

So the forks compute side by side, but what each one sees, and when, never depends on the machine. In return, ranks hear of
their node an update late, or a few while nothing travels, much as they do beside a real one.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum
from multiprocessing.connection import Connection
from typing import NamedTuple

import msgpack


class Resumption(NamedTuple):
    """simulator -> fork."""

    orders: Sequence[bytes]
    """The node's link messages since the last one."""
    now_s: float
    """When the fork is no longer busy."""
    meets_from_s: float
    """Until then, it goes on after an update that has published nothing (see `run_ahead`)."""
    step_time_s: float
    """What an update takes, without teachers."""
    teacher_time_ratio: float
    """What a teacher's forward pass on the same batch adds to that."""
    ruin_seed: int | None
    """After the fault `corrupt`: that of the numbers which the site publishes in place of its weights."""


class Turn(NamedTuple):
    """fork -> simulator."""

    sent: Sequence[tuple[float, bytes, bytes | None]]
    """The rank's link messages, each with its time and, if it hands over a frame, with that."""
    now_s: float
    """When the fork wants to be resumed. Teachers and validation have taken their time by then."""
    pause_s: float | None
    """How long it will be busy then; None: for an update; 0: it only waits for the node to take a frame."""
    num_steps: int
    gpu_bytes: int
    """What PyTorch has reserved on the fork's GPU."""


class Sign(Enum):
    """fork -> simulator, within a turn. No result depends on it."""

    UPDATE = "update"
    """The fork has made one, so it does not hang."""
    SLEEP = "sleep"
    """It sleeps in real time, so another fork may have its core."""


def send(connection: Connection, message: Resumption | Turn) -> None:
    """Raises OSError if the other side has gone."""
    connection.send_bytes(msgpack.packb(message))


def send_sign(connection: Connection, sign: Sign) -> None:
    """Raises OSError if the simulator has gone."""
    connection.send_bytes(msgpack.packb(sign.value))


def receive_resumption(connection: Connection) -> Resumption:
    """Wait for it. Raises EOFError or OSError if the simulator has gone."""
    return Resumption(*msgpack.unpackb(connection.recv_bytes()))


def receive_turn(connection: Connection) -> Turn | Sign:
    """Raises EOFError or OSError if the fork has gone."""
    message = msgpack.unpackb(connection.recv_bytes())
    return Sign(message) if isinstance(message, str) else Turn(*message)
