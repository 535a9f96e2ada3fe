"""The node process of one site: started, killed, stopped, slowed down and restarted, and never left behind."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from p2pcodistill.errors import GroupError

NODE_COMMAND = (sys.executable, "-m", "p2pcodistill", "node")
OUTLIVED_TIMEOUT_S = 20.0
"""How long a site's workers may take to end after its node was killed."""
LINGER_S = 5.0
"""How long sites get to exit by themselves once all have finished."""
_SLICE_S = 0.02
"""How long a slowed-down site runs at a time."""
_LOOK_INTERVAL_S = 0.5
_GLANCE_S = 0.02


def tied(node_command: Sequence[str]) -> list[str]:
    """`node_command` for a node that dies with this process, also if that is killed."""
    return [*node_command, "--die-with-parent", str(os.getpid())]


@dataclass(eq=False)
class SiteProcess:
    """One site's node, one process at a time."""

    name: str
    log: Path
    """The node's output is appended to it."""
    stop_timeout_s: float
    environment: Mapping[str, str] | None = None
    """In place of this process's own."""
    command_prefix: Sequence[str] = ()
    """It precedes every command, and must `exec` it."""
    working_folder: Path | None = None
    has_own_session: bool = True
    """Ctrl-C then only reaches this process, which stops the nodes."""
    is_expected_to_end: bool = False
    """Whether this object ended the current or last process."""
    process: asyncio.subprocess.Process | None = None
    """The current or last one."""

    @property
    def is_running(self) -> bool:
        """Whether the node is running."""
        return self.process is not None and self.process.returncode is None

    async def start(self, command: Sequence[str]) -> None:
        """Start the node with this `command`."""
        self.is_expected_to_end = False
        with self.log.open("ab") as log:
            # Fork in this thread, which lives as long as the process: on Linux, a child's parent-death signal is tied to the
            # thread that created it.
            self.process = await asyncio.create_subprocess_exec(
                *self.command_prefix,
                *command,
                cwd=self.working_folder,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=self.environment,
                start_new_session=self.has_own_session,
            )

    async def wait(self) -> int:
        """Wait for the process to end; returns its exit status, negative after a signal."""
        assert self.process is not None
        return await self.process.wait()

    async def kill(self) -> None:
        """kill -9 the node, and wait until its workers have ended, too. Raises GroupError if they do not."""
        self.is_expected_to_end = True
        workers = self.descendants()
        self.kill_now()
        await self.wait()
        if outlived := await survivors(workers, OUTLIVED_TIMEOUT_S):
            raise GroupError(f"processes of the site {self.name} outlived its node: {outlived}")

    def kill_now(self) -> None:
        """kill -9 the node alone. A guard process ends its workers once the node is gone."""
        self.send(signal.SIGKILL)

    def send(self, number: int) -> None:
        """Send a signal to the node, if it is running."""
        if self.process is not None and self.is_running:
            with suppress(ProcessLookupError):
                os.kill(
                    self.process.pid, number
                )  # `send_signal` may collect the process, and lose its status

    async def end(self) -> None:
        """End the process if it is running: SIGTERM, a bounded wait, SIGKILL."""
        if not self.is_running:
            return
        assert self.process is not None
        self.is_expected_to_end = True
        self.send(signal.SIGTERM)
        try:
            await asyncio.wait_for(self.process.wait(), self.stop_timeout_s)
        except TimeoutError:
            self.kill_now()
            await self.process.wait()

    async def crawl(self, factor: float) -> None:
        """Run the site's workers at 1 / `factor` of their speed until cancelled, by stopping them most of the time.

        Only processes without children are stopped, so that the supervisors of the workers keep their speed.
        """
        ran_s = stopped_s = 0.0
        looked_s = float("-inf")
        while True:
            begun_s = time.monotonic()
            await asyncio.sleep(_SLICE_S)
            if begun_s - looked_s >= _LOOK_INTERVAL_S:  # listing all processes of the machine takes time
                workers, looked_s = self._workers(), begun_s
            stopped = [worker for worker in workers if _send(worker, signal.SIGSTOP)]
            now_s = time.monotonic()
            ran_s += now_s - begun_s
            try:
                # Compensate for earlier sleeps that were too long or too short, so that the ratio is right on average.
                await asyncio.sleep(max(0.0, ran_s * (factor - 1) - stopped_s))
            finally:
                for worker in stopped:
                    _send(worker, signal.SIGCONT)
            stopped_s += time.monotonic() - now_s

    def _workers(self) -> list[psutil.Process]:
        below = self.descendants()
        with_children = set()
        for process in below:
            with suppress(psutil.NoSuchProcess):
                with_children.add(process.ppid())
        return [process for process in below if process.pid not in with_children]

    def descendants(self) -> list[psutil.Process]:
        """All processes below the running node."""
        if self.process is None or not self.is_running:
            return []
        try:
            return psutil.Process(self.process.pid).children(recursive=True)
        except psutil.NoSuchProcess:
            return []


async def survivors(processes: Sequence[psutil.Process], timeout_s: float) -> list[psutil.Process]:
    """Wait for `processes`, for which asyncio does not wait itself. Returns those that have not ended in that time."""
    deadline_s = time.monotonic() + timeout_s
    while True:
        processes = [*filter(_is_alive, psutil.wait_procs(processes, timeout=0)[1])]
        if not processes or time.monotonic() >= deadline_s:
            return processes
        await asyncio.sleep(_GLANCE_S)


def _is_alive(process: psutil.Process) -> bool:
    """In a container, nobody may collect the dead. A zombie holds its files until its last thread has ended."""
    try:
        return process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1
    except psutil.NoSuchProcess:
        return False


def _send(process: psutil.Process, number: signal.Signals) -> bool:
    try:
        process.send_signal(number)  # psutil checks that the PID was not reused
    except psutil.NoSuchProcess:
        return False
    return True


def describe_exit(status: int) -> str:
    """How a process ended, in words."""
    if status < 0:
        return f"was killed by {signal.Signals(-status).name}"
    return f"exited with status {status}"
