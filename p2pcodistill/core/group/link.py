"""The link between training rank 0 and its site's node: a ZeroMQ `ipc://` socket for small messages (see
`link_messages`).

Each launch of the ranks has its own token, so that messages from an earlier launch are not accepted.
"""

from __future__ import annotations

import abc
import contextlib
import os
import queue
import socket
import stat
import tempfile
import threading
from collections.abc import Callable
from pathlib import Path

import zmq
import zmq.asyncio

from p2pcodistill.core.diagnostics import note
from p2pcodistill.core.group.link_messages import (
    MAX_LINK_MESSAGE_BYTES,
    Joined,
    Left,
    NodeMessage,
    NodeOrder,
    RankMessage,
    Welcome,
    decode_link_message,
    encode_link_message,
)
from p2pcodistill.core.telemetry.records import CORE_EVENTS, EventTypes
from p2pcodistill.errors import GroupError, MachineError, MalformedError

SOCKETS_VARIABLE = "P2PCODISTILL_SOCKETS"
"""The user's temporary folder, for a node whose `TMPDIR` we have replaced by a longer one."""
_MAX_IPC_PATH_BYTES = 107
_CONNECT_RETRY_MS = 100
_FOLDER_PREFIX = "p2pcodistill-"


class NodeLink:
    """The node's end. Binds in a private folder with a short path, to which the symbolic link `pointer` leads."""

    def __init__(self, pointer: Path, event_types: EventTypes = CORE_EVENTS) -> None:
        self._pointer, self._event_types = pointer, event_types
        self._socket: zmq.asyncio.Socket | None = None
        self._folder: Path | None = None
        self._token: str | None = None
        self._rank: bytes | None = None
        self._has_left = False

    def open(self) -> str:
        """Bind the socket. Returns its `ipc://` address. A folder left behind by a killed node is removed."""
        if self._pointer.is_symlink():
            _remove_own_folder(self._pointer.readlink())
            self._pointer.unlink()
        # Not in XDG_RUNTIME_DIR, which is removed when the user logs out.
        self._folder = Path(tempfile.mkdtemp(prefix=_FOLDER_PREFIX, dir=os.environ.get(SOCKETS_VARIABLE)))
        self._pointer.symlink_to(self._folder)
        path = self._folder / "link"
        if len(os.fsencode(path)) > _MAX_IPC_PATH_BYTES:
            raise GroupError(
                f"the socket path {path} is too long: set TMPDIR to a folder with a shorter path"
            )
        self._socket = zmq.asyncio.Context().socket(zmq.ROUTER)
        self._socket.setsockopt(zmq.LINGER, 0)
        self._socket.setsockopt(zmq.MAXMSGSIZE, MAX_LINK_MESSAGE_BYTES)
        self._socket.bind(f"ipc://{path}")
        return f"ipc://{path}"

    def expect(self, token: str) -> None:
        """From now on, listen only to the rank that joins with `token`."""
        self._token, self._rank = token, None

    @property
    def is_heard(self) -> bool:
        """Whether rank 0 of the current launch has joined and not left."""
        return self.joined and not self._has_left

    @property
    def joined(self) -> bool:
        """Whether rank 0 of the expected launch is connected."""
        return self._rank is not None

    async def receive(self) -> RankMessage:
        """Wait for the next message from rank 0 of the current launch. Raises MalformedError."""
        assert self._socket is not None, "it is open"
        while True:
            sender, *parts = await self._socket.recv_multipart()
            message = decode_link_message(parts[0] if len(parts) == 1 else b"", self._event_types)
            if isinstance(message, Joined):
                if message.token != self._token:
                    continue
                self._rank, self._has_left = sender, False
                return message
            if sender != self._rank:
                continue
            self._has_left |= isinstance(message, Left)
            if isinstance(message, RankMessage):
                return message
            raise MalformedError(f"rank 0 sent a {type(message).__name__}")

    async def send(self, message: NodeMessage) -> None:
        """Send a message to rank 0, or drop it if rank 0 is not connected: the welcome will bring it up to date when it
        joins.

        Never waits: a ROUTER drops what it cannot deliver.
        """
        if self._socket is not None and self._rank is not None:
            await self._socket.send_multipart([self._rank, encode_link_message(message)])

    def close(self) -> None:
        """Close the socket and remove the folder."""
        if self._socket is not None:
            self._socket.close()
            self._socket.context.term()
        self._socket = self._rank = None
        if self._folder is not None:
            _remove_own_folder(self._folder)
            self._pointer.unlink(missing_ok=True)


def _remove_own_folder(folder: Path) -> None:
    """Remove a folder created by a `NodeLink`, and no other folder, whatever a pointer in a run folder says."""
    with contextlib.suppress(OSError):
        found = folder.lstat()
        if (
            folder.name.startswith(_FOLDER_PREFIX)
            and found.st_uid == os.getuid()
            and stat.S_ISDIR(found.st_mode)
        ):
            for pattern in ("link", "joined-*"):
                for file in folder.glob(pattern):
                    file.unlink()
            folder.rmdir()


class LaunchLink(abc.ABC):
    """Rank 0's end of the link to the node that has launched it, which is a real one or one in virtual time."""

    @abc.abstractmethod
    def connect(self, timeout_s: float) -> Welcome:
        """Join the node, and return its answer."""

    @abc.abstractmethod
    def send(self, message: RankMessage) -> None:
        """Queue one message for the node."""

    @abc.abstractmethod
    def close(self, timeout_s: float) -> None:
        """Send all queued messages, and leave. Safe to call twice."""


class RankLink(LaunchLink):
    """Rank 0's end: a DEALER socket on its own thread. `send` may be called from any thread and never blocks.

    After the welcome, `on_message` is called on that thread for each message.
    """

    def __init__(self, address: str, token: str, on_message: Callable[[NodeOrder], None]) -> None:
        self._address, self._token, self._on_message = address, token, on_message
        self._outgoing: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        self._wake_read, self._wake_write = socket.socketpair()
        self._wake_write.setblocking(False)
        self._welcome: queue.SimpleQueue[Welcome] = queue.SimpleQueue()
        self._linger_ms = 0
        self._thread = threading.Thread(target=self._run, name="p2pcodistill-link", daemon=True)

    def connect(self, timeout_s: float) -> Welcome:
        """Join the node. Returns what it currently holds and knows of the teachers. Raises MachineError if no node
        answers."""
        self._thread.start()
        self.send(Joined(self._token))
        try:
            return self._welcome.get(timeout=timeout_s)
        except queue.Empty:
            self.close(0)
            raise MachineError(
                f"the node did not answer at {self._address} within {timeout_s:g} s: it has ended or is overloaded"
            ) from None

    def send(self, message: RankMessage) -> None:
        """Queue one message for the node."""
        self._enqueue(encode_link_message(message))

    def close(self, timeout_s: float) -> None:
        """Send all queued messages (taking at most `timeout_s`) and end the thread. Safe to call twice."""
        if not self._thread.is_alive():
            return
        self._linger_ms = int(timeout_s * 1000)
        self.send(Left())
        self._enqueue(None)
        self._thread.join()
        self._wake_read.close()
        self._wake_write.close()

    def _enqueue(self, data: bytes | None) -> None:
        self._outgoing.put(data)
        with contextlib.suppress(OSError):  # if the buffer is full, the thread is already being woken
            self._wake_write.send(b"\0")

    def _run(self) -> None:
        context = zmq.Context()
        dealer = context.socket(zmq.DEALER)
        dealer.setsockopt(zmq.RECONNECT_IVL, _CONNECT_RETRY_MS)
        dealer.connect(self._address)
        poller = zmq.Poller()
        poller.register(dealer, zmq.POLLIN)
        poller.register(self._wake_read, zmq.POLLIN)
        try:
            while True:
                ready = dict(poller.poll())
                if self._wake_read.fileno() in ready:
                    self._wake_read.recv(4096)
                    while not self._outgoing.empty():
                        data = self._outgoing.get()
                        if data is None:
                            return
                        dealer.send(data)
                if dealer in ready:
                    self._dispatch(dealer.recv())
        finally:
            dealer.close(linger=self._linger_ms)
            context.term()

    def _dispatch(self, data: bytes) -> None:
        try:
            if isinstance(message := decode_link_message(data), Welcome):
                self._welcome.put(message)
            elif isinstance(message, NodeOrder):
                self._on_message(message)
        except MalformedError as error:  # this thread must survive, as it receives requests to stop
            note(f"a message from the node was ignored: {error}")
