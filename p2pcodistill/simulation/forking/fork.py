"""A fork as its owner sees it, and the request for one. Stand-ins import this module, so it imports little.

Each fork has one connection to its template. The owner sends the request. The template answers with the process id, and
later with the exit status. It kills the fork when the connection closes.
"""

from __future__ import annotations

import contextlib
import json
import os
import select
import signal
import socket
from collections.abc import Iterator, Mapping, Sequence
from typing import Self, TypedDict

from p2pcodistill.errors import MachineError

MAX_REQUEST_BYTES = 1 << 20
MAX_DESCRIPTORS = 64
_MAX_ANSWER_BYTES = 32
_KILL_TIMEOUT_S = 20.0


class Request(TypedDict):
    """It travels as JSON, with the descriptors of the three standard streams, and then those of `descriptors`."""

    arguments: list[str]
    environment: dict[str, str]
    folder: str
    descriptors: list[str]
    prepare: str | None


@contextlib.contextmanager
def address_in(folder: str) -> Iterator[str]:
    """The address of the socket in a template's `folder`, whose own path may be longer than an address can be."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        yield f"/proc/self/fd/{descriptor}/socket"
    finally:
        os.close(descriptor)


def connect(folder: str) -> socket.socket:
    """A connection to the template that has this `folder`."""
    with contextlib.ExitStack() as on_error, address_in(folder) as address:
        connection = on_error.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
        connection.connect(address)
        on_error.pop_all()
    return connection


class Fork:
    """Runs `python ARGUMENTS` in a fork of the template that has the folder `template`, once that has done its imports.

    The fork is killed when this object is closed, or this process dies. All that it has started is killed when it ends.

    Args:
        template: The template's folder.
        arguments: A script, or `-m` and a module, and then their arguments.
        environment: All its variables.
        folder: Its working folder.
        streams: The descriptors of its standard input, output and error.
        descriptors: Further descriptors, each by the variable in which the fork finds its number.
        prepare: A `module:function`, which the fork calls before it runs the script.

    Raises:
        MachineError: The template has died, or cannot fork.
    """

    def __init__(
        self,
        template: str,
        arguments: Sequence[str],
        *,
        environment: Mapping[str, str],
        folder: str | os.PathLike[str],
        streams: tuple[int, int, int] = (0, 1, 2),
        descriptors: Mapping[str, int] | None = None,
        prepare: str | None = None,
    ) -> None:
        descriptors = descriptors or {}
        request = Request(
            arguments=[*arguments],
            environment=dict(environment),
            folder=os.path.abspath(folder),  # noqa: PTH100 - not through links
            descriptors=[*descriptors],
            prepare=prepare,
        )
        self._status: int | None = None
        try:
            with contextlib.ExitStack() as on_error:
                self._connection = on_error.enter_context(connect(template))
                socket.send_fds(
                    self._connection, [json.dumps(request).encode()], [*streams, *descriptors.values()]
                )
                self.pid = int(self._connection.recv(_MAX_ANSWER_BYTES))
                on_error.pop_all()
        except OSError, ValueError:
            raise MachineError(
                f"the fork server could not start {' '.join(arguments[:2])}, "
                "probably for lack of memory or of open files: run fewer sites at once"
            ) from None

    def fileno(self) -> int:
        """For `select`: it becomes readable when the fork has ended."""
        return self._connection.fileno()

    def poll(self) -> int | None:
        """The exit status, which is negative after a signal; None while the fork runs."""
        with contextlib.suppress(TimeoutError):
            self.wait(0)
        return self._status

    def wait(self, timeout_s: float | None = None) -> int:
        """Wait for the exit status. Raises TimeoutError."""
        if self._status is None:
            poller = select.poll()
            poller.register(self._connection, select.POLLIN)
            if not poller.poll(None if timeout_s is None else 1000 * timeout_s):
                raise TimeoutError(f"the fork {self.pid} is still running")
            try:
                self._status = int(self._connection.recv(_MAX_ANSWER_BYTES))
            except OSError, ValueError:
                self._status = -signal.SIGKILL  # with its template
        return self._status

    def send_signal(self, number: int) -> None:
        """Send a signal to the fork, unless it has ended."""
        if self._status is None and not self._has_answer():
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def close(self) -> None:
        """Kill the fork with all that it has started, and wait for its end, unless it is stuck in a driver."""
        with self._connection:
            self.send_signal(signal.SIGKILL)
            try:
                self.wait(_KILL_TIMEOUT_S)
            except TimeoutError:
                self._status = -signal.SIGKILL

    def _has_answer(self) -> bool:
        """Leaves it to be read: a signal's handler may ask while `wait` is about to read it."""
        poller = select.poll()
        poller.register(self._connection, select.POLLIN)
        return bool(poller.poll(0))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()
