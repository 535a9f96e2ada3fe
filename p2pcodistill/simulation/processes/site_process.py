"""The node process of one site: started, killed, stopped, slowed down and restarted, and never left behind."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import psutil

from p2pcodistill.assembly.config import MAY_DIVERGE_VARIABLE
from p2pcodistill.errors import GroupError
from p2pcodistill.simulation.files import NodeFiles

OUTLIVED_TIMEOUT_S = 20.0
"""How long a site's workers may take to end after its node was killed."""
_SLICE_S = 0.02
"""How long a slowed-down site runs at a time."""
_LOOK_INTERVAL_S = 0.5


@dataclass(eq=False)
class SiteProcess:
    """One site's node, one process at a time."""

    place: NodeFiles
    node_command: Sequence[str]
    stop_timeout_s: float
    environment: Mapping[str, str] = field(default_factory=dict)
    """What is added to this process's own."""
    command_prefix: Sequence[str] = ()
    """It precedes every command, and must `exec` it."""
    working_folder: Path | None = None
    is_expected_to_end: bool = False
    """Whether this object ended the current or last process."""
    _process: asyncio.subprocess.Process | None = None

    @property
    def is_running(self) -> bool:
        """Whether the node is running."""
        return self._process is not None and self._process.returncode is None

    async def start(self, command: Sequence[str] | None = None) -> None:
        """Start the node, or `command` in its place."""
        self.is_expected_to_end = False
        with self.place.log.open("ab") as log:
            # Fork in this thread, which lives as long as the process: on Linux, a child's parent-death signal is tied to the
            # thread that created it.
            self._process = await asyncio.create_subprocess_exec(
                *self.command_prefix,
                *(command or self.node_command),
                "--die-with-parent",
                str(os.getpid()),
                str(self.place.node_file.absolute()),
                cwd=self.working_folder,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=os.environ | self.environment | {"PYTHONUNBUFFERED": "1", MAY_DIVERGE_VARIABLE: "yes"},
                start_new_session=True,  # Ctrl-C should only reach this process, which then stops the nodes
            )

    async def wait(self) -> int:
        """Wait for the process to end; returns its exit status, negative after a signal."""
        assert self._process is not None
        return await self._process.wait()

    async def kill(self) -> None:
        """kill -9 the node, and wait until its workers have ended, too. Raises GroupError if they do not."""
        self.is_expected_to_end = True
        workers = self._descendants()
        self.kill_now()
        await self.wait()
        _, outlived = await asyncio.to_thread(psutil.wait_procs, workers, timeout=OUTLIVED_TIMEOUT_S)
        if outlived:
            raise GroupError(f"processes of the site {self.place.site} outlived its node: {outlived}")

    def kill_now(self) -> None:
        """kill -9 the node alone. A guard process ends its workers once the node is gone."""
        if self._process is not None:
            with suppress(ProcessLookupError):
                self._process.kill()

    async def end(self) -> None:
        """End the process if it is running: SIGTERM, a bounded wait, SIGKILL."""
        if not self.is_running:
            return
        assert self._process is not None
        self.is_expected_to_end = True
        with suppress(ProcessLookupError):
            self._process.terminate()
        try:
            await asyncio.wait_for(self._process.wait(), self.stop_timeout_s)
        except TimeoutError:
            self.kill_now()
            await self._process.wait()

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
        below = self._descendants()
        with_children = set()
        for process in below:
            with suppress(psutil.NoSuchProcess):
                with_children.add(process.ppid())
        return [process for process in below if process.pid not in with_children]

    def _descendants(self) -> list[psutil.Process]:
        if self._process is None:
            return []
        try:
            return psutil.Process(self._process.pid).children(recursive=True)
        except psutil.NoSuchProcess:
            return []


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
