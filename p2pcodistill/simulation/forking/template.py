"""Starting and ending templates."""

from __future__ import annotations

import contextlib
import os
import select
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Self

from p2pcodistill.assembly.mirror.guard.sitecustomize import GUARD_VARIABLE
from p2pcodistill.errors import MachineError
from p2pcodistill.simulation.forking.fork import Fork, address_in, connect

CAN_FORK = sys.platform == "linux"
"""Only Linux lets PyTorch outlive a fork."""
_SERVE = f"import sys; del sys.path[:not sys.flags.safe_path]; from {__package__}.server import main; main()"
"""Nothing is imported from the working folder, and `__main__` stays free for a script."""
_BACKLOG = 1024
_END_TIMEOUT_S = 20.0


class Template:
    """An interpreter that imports libraries once, for all its forks. It ends with them when it is closed or its owner dies.

    Args:
        imports: Import statements. One that fails or initialises CUDA is left to the forks, with all that follow it.
            A JSON object in place of a statement has variables, which are set at that point.
        environment: All variables, as libraries read them while they are imported.
        is_lazy: Whether it imports only when it is asked for its first fork, instead of at once.
        is_detached: Whether it leaves the tree of this process, where a test may look for leaked processes.

    Raises:
        MachineError: Python does not start in this environment.
    """

    def __init__(
        self,
        imports: Sequence[str],
        environment: Mapping[str, str],
        *,
        is_lazy: bool = False,
        is_detached: bool = False,
    ) -> None:
        self.folder = tempfile.mkdtemp(prefix="p2p-forks-")
        """Only its owner's account can reach the socket in it."""
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            with address_in(self.folder) as address:
                listener.bind(address)
            listener.listen(_BACKLOG)
            place = "detached" if is_detached else "child"
            self._process = subprocess.Popen(
                [sys.executable, "-u", "-c", _SERVE, self.folder, str(listener.fileno()), place, *imports],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                pass_fds=[listener.fileno()],
                env={name: value for name, value in environment.items() if name != GUARD_VARIABLE},
                # Ctrl-C is the owner's concern. A session of its own would get its own share of the processor.
                process_group=0,
            )
        assert self._process.stdout is not None
        with self._process.stdout as output:  # which the server closes before its imports
            said = output.read().decode(errors="replace").strip()
        if is_detached:
            self._process.wait()
        try:
            self.pid = int(Path(self.folder, "pid").read_text())
        except FileNotFoundError:
            self.close()
            why = said.rpartition("\n")[2]
            raise MachineError(f"the fork server does not start ({why}): check its environment") from None
        if not is_lazy:
            connect(self.folder).close()

    @property
    def is_running(self) -> bool:
        """Whether it has neither been closed nor died."""
        assert self._process.stdin is not None
        if self._process.stdin.closed:
            return False
        poller = select.poll()
        poller.register(self._process.stdin, select.POLLERR)
        return not poller.poll(0)

    def fork(
        self,
        arguments: Sequence[str],
        *,
        environment: Mapping[str, str],
        folder: str | os.PathLike[str],
        streams: tuple[int, int, int] = (0, 1, 2),
        descriptors: Mapping[str, int] | None = None,
        prepare: str | None = None,
    ) -> Fork:
        """Run `python ARGUMENTS`, as `Fork` describes it."""
        return Fork(
            self.folder,
            arguments,
            environment=environment,
            folder=folder,
            streams=streams,
            descriptors=descriptors,
            prepare=prepare,
        )

    def close(self) -> None:
        """End the template and all its forks."""
        assert self._process.stdin is not None
        if not self._process.stdin.closed:
            # A byte as well, since a child that this process has forked may hold the pipe open.
            with contextlib.suppress(BrokenPipeError), self._process.stdin as lifeline:
                lifeline.write(b"\n")
        try:
            self._process.wait(_END_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        shutil.rmtree(self.folder, ignore_errors=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()
