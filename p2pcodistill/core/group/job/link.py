"""Rank 0's end of the link between a user-launched job and its node. It carries messages and files, and survives restarts
of the node.

While the node is down, training continues, and events are queued here. The node treats each new connection as a new
launch, which has to begin with a complete checkpoint (*keyframe*). So after a reconnection, rank 0's compressed
checkpoints (*frames*) are dropped until it has encoded a keyframe.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
import os
import queue
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Generator, Iterator
from pathlib import Path

import zmq

from p2pcodistill.core.diagnostics import note, warn
from p2pcodistill.core.group.job.connection import JobConnection, attach_message
from p2pcodistill.core.group.job.key import JobCredentials
from p2pcodistill.core.group.job.messages import (
    ALIVE_INTERVAL_S,
    PART_BYTES,
    UNDELIVERED,
    Alive,
    Farewell,
    Leaving,
    NoRoom,
    PartSent,
    PartWanted,
    encode_job_message,
)
from p2pcodistill.core.group.job.sent_frames import SentFrames
from p2pcodistill.core.group.link_messages import (
    EventHappened,
    FrameReady,
    FrameTaken,
    NodeOrder,
    RankMessage,
    ReferenceReady,
    Welcome,
)
from p2pcodistill.core.group.receiving import NotDeliveredError
from p2pcodistill.errors import GroupError, MachineError, UserError

RETRY_S = 5.0
"""Between two attempts to attach again to a node that has refused."""
MAX_WAITING_EVENTS = 100_000
_NUM_PARTS_AHEAD = 8


class JobLink:
    """Attaches a job of `num_ranks` to its node, waiting at most `timeout_s`; raises what `JobConnection` does.

    `send` may be called from any thread and never blocks. `size_of` and `fetch` are for one other thread.
    """

    def __init__(self, job: JobCredentials, num_ranks: int, timeout_s: float) -> None:
        self._job, self._attach = job, attach_message(num_ranks)
        deadline_s = time.monotonic() + timeout_s
        self._connection = JobConnection(job, self._attach, lambda: time.monotonic() < deadline_s)
        self.spec = self._connection.spec
        """What the node has sent this job at first: a `CoreSpec` in JSON."""
        self.first_welcome = self._connection.welcome
        self._lock = threading.Lock()
        self._is_attached = True
        # Welcomes that have not led to a new chain yet: until then, frames are dropped.
        self._num_chains_due = 0
        self._newest_step: int | None = None  # of the sender's last frame
        self._taken_step: int | None = None
        # What is urgent overtakes a file that is under way, and is only meant for the present connection.
        self._urgent: deque[RankMessage | PartWanted | Alive] = deque()
        self._ordered: deque[bytes | FrameReady | ReferenceReady] = deque()  # the bytes are events
        self._sent = SentFrames()
        self._leaving: Leaving | None = None
        # A number stands for a lost connection: no request below it will be answered.
        self._parts: queue.SimpleQueue[PartSent | int] = queue.SimpleQueue()
        self._requests = itertools.count()
        self._gives_up_s = math.inf
        self._closing = threading.Event()
        self._wake_read, self._wake_write = socket.socketpair()
        self._wake_write.setblocking(False)
        self._thread: threading.Thread | None = None

    def start(self, on_message: Callable[[NodeOrder], None], on_return: Callable[[Welcome], None]) -> None:
        """Begin to listen. On the link's thread, `on_message` is called for each order, and `on_return` for each welcome
        after the first, which has to lead to `take_frames`."""
        run = functools.partial(self._run, on_message, on_return)
        self._thread = threading.Thread(target=run, name="p2pcodistill-link", daemon=True)
        self._thread.start()

    def lacks_room(self) -> bool:
        """Whether a frame waits for room on the node's disk."""
        return self._sent.lacks_room

    def take_frames(self) -> None:
        """The next frame begins a new chain."""
        with self._lock:
            self._num_chains_due -= 1

    def send(self, message: RankMessage) -> None:
        """Queue one message for the node. A file that it names is sent before it, and removed.

        Raises TypeError or ValueError for an event that is not plain data: on the link's thread, that would end the link.
        """
        with self._lock:
            if isinstance(message, FrameReady):
                self._newest_step = message.step
            if isinstance(message, FrameReady) and self._num_chains_due > 0:
                Path(message.path).unlink(missing_ok=True)
            elif isinstance(message, FrameReady | ReferenceReady):
                self._ordered.append(message)
            elif isinstance(message, EventHappened):
                if len(self._ordered) < MAX_WAITING_EVENTS:
                    self._ordered.append(encode_job_message(message))
            elif self._is_attached:
                self._urgent.append(message)
        self._wake()

    def size_of(self, teacher: str, file_name: str) -> int:
        """The bytes of a frame that was offered. Raises the OSError that the node has met, or NotDeliveredError."""
        return self._part(self._ask(teacher, file_name, 0, 0)).num_frame_bytes

    def fetch(self, teacher: str, file_name: str, num_bytes: int) -> Iterator[bytes]:
        """The parts of a frame of `num_bytes`, in order. Raises like `size_of`."""
        asked: deque[int] = deque()
        for offset_bytes in range(0, num_bytes, PART_BYTES):
            asked.append(self._ask(teacher, file_name, offset_bytes, PART_BYTES))
            if len(asked) >= _NUM_PARTS_AHEAD:
                yield self._part(asked.popleft()).data
        for request in asked:
            yield self._part(request).data

    def _ask(self, teacher: str, file_name: str, offset_bytes: int, max_bytes: int) -> int:
        with self._lock:
            if not self._is_attached:
                raise NotDeliveredError("the node is away")
            request = next(self._requests)
            self._urgent.append(PartWanted(request, teacher, file_name, offset_bytes, max_bytes))
        self._wake()
        return request

    def _part(self, request: int) -> PartSent:
        while not isinstance(part := self._parts.get(), int) or part < request:
            # Others are left over from a frame that was given up.
            if isinstance(part, PartSent) and part.request == request:
                if part.errno:
                    raise OSError(part.errno, f"at the node: {os.strerror(part.errno)}")
                return part
        raise NotDeliveredError("the node is away")

    def close(self, timeout_s: float, why_unfinished: str) -> None:
        """Send all that is queued, say whether training has finished, and end the thread. Waits at most `timeout_s` for a
        node that is away. Safe to call twice."""
        if self._closing.is_set():
            return
        self._leaving, self._gives_up_s = Leaving(why_unfinished), time.monotonic() + timeout_s
        self._closing.set()
        if self._thread is None:
            self.start(lambda _: None, lambda _: None)
        self._wake()
        assert self._thread is not None
        self._thread.join()
        self._wake_read.close()
        self._wake_write.close()

    def _wake(self) -> None:
        with contextlib.suppress(OSError):  # if the buffer is full, the thread is already being woken
            self._wake_write.send(b"\0")

    # --- on the link's thread --------------------------------------------------------------------------------------

    def _run(self, on_message: Callable[[NodeOrder], None], on_return: Callable[[Welcome], None]) -> None:
        while True:
            try:
                self._converse(on_message)
                return
            except (OSError, GroupError) as error:
                note(
                    f"the node at {self._job.address} is away ({error}): training goes on with the teachers it has"
                )
            finally:
                self._connection.close()
                self._sent.clear()
                with self._lock:
                    self._is_attached = False
                    self._urgent.clear()
                    self._parts.put(next(self._requests))
            if not self._attach_again():
                if self._leaving == Leaving(""):
                    note(
                        "the node has not heard that training has finished, and may lack the last checkpoint: start "
                        "it, then launch this job again"
                    )
                return
            with self._lock:
                self._is_attached = True
                self._num_chains_due += 1
                for message in self._ordered:
                    if not isinstance(message, bytes):
                        Path(message.path).unlink(missing_ok=True)
                self._ordered = deque(event for event in self._ordered if isinstance(event, bytes))
            note(f"the node at {self._job.address} is back")
            if self._connection.spec != self.spec:
                warn("the node is back with other settings: they take effect when the job is launched again")
            on_return(self._connection.welcome)

    def _attach_again(self) -> bool:
        """Try until it has worked (True), or the link is closed and out of patience."""
        told = ""
        while True:
            try:
                self._connection = JobConnection(
                    self._job, self._attach, lambda: time.monotonic() < self._gives_up_s
                )
                return True
            except MachineError:
                return False
            except UserError as error:
                if str(error) != told:
                    note(f"{(told := str(error))}; training goes on without it")
            if self._closing.wait(RETRY_S):
                return False

    def _converse(self, on_message: Callable[[NodeOrder], None]) -> None:
        """Use the connection until the node has said farewell. Raises ConnectionError if it is lost."""
        connection = self._connection
        poller = zmq.Poller()
        poller.register(connection.monitor, zmq.POLLIN)
        poller.register(self._wake_read, zmq.POLLIN)
        unsent: bytes | None = None
        alive_s = -math.inf
        with contextlib.closing(self._outgoing()) as outgoing:
            while True:
                for message in connection.arrivals():
                    if isinstance(message, Farewell):
                        return
                    if isinstance(message, FrameTaken):
                        self._sent.note_answer(message.step, message.base_step)
                        if message.accepted:
                            self._taken_step = message.step
                    if isinstance(message, PartSent):
                        self._parts.put(message)
                    elif isinstance(message, NoRoom):
                        self._sent.note_no_room(message.file_name)
                    elif isinstance(message, NodeOrder):
                        on_message(message)
                if unsent is None and time.monotonic() - alive_s >= ALIVE_INTERVAL_S:
                    unsent, alive_s = encode_job_message(Alive()), time.monotonic()
                elif unsent is None:
                    unsent = encode_job_message(self._urgent.popleft()) if self._urgent else next(outgoing)
                if unsent is not None and connection.offer(unsent):
                    unsent = None
                    continue
                poller.register(connection.socket, zmq.POLLIN | (0 if unsent is None else zmq.POLLOUT))
                if self._wake_read.fileno() in dict(poller.poll(round(1000 * ALIVE_INTERVAL_S))):
                    self._wake_read.recv(4096)

    def _outgoing(self) -> Generator[bytes | None]:
        """What has to arrive in order, and in the end `Leaving`; None whenever there is nothing to send."""
        while (leaving := self._leaving) is None or self._ordered:
            if (ready := self._sent.due()) is not None:
                yield from map(encode_job_message, self._sent.parts_again(ready))
                yield encode_job_message(ready)
            elif not self._ordered:
                yield None
            elif isinstance(message := self._ordered.popleft(), bytes):
                yield message
            else:
                yield from map(encode_job_message, self._sent.parts(message))
                yield encode_job_message(message)
        if leaving == Leaving("") and (why := self._why_undelivered()):
            # The node must not end as if its students had everything.
            note(why)
            leaving = Leaving(UNDELIVERED)
        yield encode_job_message(leaving)
        yield from itertools.repeat(None)

    def _why_undelivered(self) -> str:
        """Once the sender has ended: why the node lacks its last frame; empty if it has it, or has refused it."""
        if self._sent.lacks_room:
            return "the node's disk has no room for the last checkpoint: free some space there, and launch this job again"
        if self._num_chains_due > 0 and self._newest_step != self._taken_step:
            return "the node has come back too late for the last checkpoint: launch this job again"
        return ""
