"""The interface to a node's environment: its clock, store, transport and ranks. Real and simulated nodes run the same
logic, and only differ in their `World` and their `Role`."""

from __future__ import annotations

from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import Any, Protocol

from p2pcodistill.core.checkpoint.manifest import (
    DEFAULT_CHUNK_BYTES,
    Manifest,
    SignedManifest,
    sign_manifest,
    verify_manifest,
)
from p2pcodistill.core.checkpoint.store.store import AnyStore
from p2pcodistill.core.gossip.protocol import DEFAULT_WINDOW_BYTES
from p2pcodistill.core.group.link_messages import NodeOrder
from p2pcodistill.core.identity import Identity, PublicIdentity
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.transport.base import Sender

MEASURE_INTERVAL_S = 5.0
MAX_CLOCK_STEP_S = 3.0
"""A node that runs reads its clock at least once a second."""


class RunningClock:
    """The clock of a real node, which leaves out the time in which the process was stopped, swapped out or blocked.

    The node could neither ask nor listen then, so that time must not count towards any timeout for a peer. The clock follows
    `monotonic`, but advances by at most MAX_CLOCK_STEP_S between two readings.
    """

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic, self._read_s, self._skipped_s = monotonic, monotonic(), 0.0

    def __call__(self) -> float:
        """The time in seconds. Only differences matter."""
        before_s, self._read_s = self._read_s, self._monotonic()
        self._skipped_s += max(0.0, self._read_s - before_s - MAX_CLOCK_STEP_S)
        return self._read_s - self._skipped_s


class PendingResult[T](Protocol):
    """A slow operation that has been started. Await it for its result."""

    def __await__(self) -> Generator[Any, None, T]: ...

    def done(self) -> bool:
        """Whether it is over."""


class Executor(Protocol):
    """Runs disk operations and the hashing of whole checkpoints in the background, so that they block nothing else."""

    def __call__[**P, T](
        self, work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> PendingResult[T]: ...


class RankZero(Protocol):
    """The node's handle on rank 0 of the site's training."""

    @property
    def is_heard(self) -> bool:
        """Whether rank 0 of the current launch has joined and not left."""

    async def send(self, message: NodeOrder) -> None:
        """Send a message to rank 0, or drop it if that has not joined: the welcome will bring it up to date. Never waits."""


@dataclass(frozen=True, slots=True)
class World:
    """The environment through which a `SiteRuntime` does its I/O. `clock` is monotonic, in seconds, and `report` adds an
    event to the site's log."""

    clock: Callable[[], float]
    aside: Executor
    store: AnyStore
    transport: Sender
    ranks: RankZero
    report: Callable[[Event], None]

    # Only simulations change the rest, to fit many sites into one process.
    bytes_scale: int = 1
    """How many bytes on the links each byte of a frame stands for."""
    chunk_bytes: int = DEFAULT_CHUNK_BYTES
    """The size in the store of a chunk that stands for DEFAULT_CHUNK_BYTES."""
    window_bytes: int = DEFAULT_WINDOW_BYTES
    measure_interval_s: float = MEASURE_INTERVAL_S
    sign: Callable[[Manifest, Identity], SignedManifest] = sign_manifest
    verify: Callable[[bytes, bytes, PublicIdentity], SignedManifest] = verify_manifest
