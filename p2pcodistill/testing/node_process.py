"""The process of a test's node. It belongs to no event loop, since a fixture and its tests may each have their own."""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from typing import cast

import psutil

from p2pcodistill.simulation.forking import stand_in
from p2pcodistill.simulation.forking.template import Template
from p2pcodistill.simulation.processes.site_process import SiteProcess

POLL_S = 0.025


class _PolledProcess:
    """What `SiteProcess` needs of asyncio's `Process`. Its `returncode` may be set at any time."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self._process, self.pid = process, process.pid
        threading.Thread(target=process.wait, name="node", daemon=True).start()

    @property
    def returncode(self) -> int | None:
        return self._process.returncode

    async def wait(self) -> int:
        while (status := self.returncode) is None:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
        return status


@dataclass(eq=False)
class NodeProcess(SiteProcess):
    """A node whose ranks are forks of `template`, if it has one."""

    template: Template | None = None

    async def start(self, command: Sequence[str]) -> None:
        """Start the node with this `command`."""
        self.is_expected_to_end = False
        with self.log.open("ab") as log:
            process = subprocess.Popen(  # noqa: ASYNC220
                command,
                cwd=self.working_folder,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=self.environment,
                start_new_session=self.has_own_session,
            )
        self.process = cast("asyncio.subprocess.Process", _PolledProcess(process))

    def descendants(self) -> list[psutil.Process]:
        """All processes below the running node, and the forks that work for them."""
        found = super().descendants()
        for process in found:  # which grows meanwhile, as torchrun is a fork whose children are stand-ins
            with contextlib.suppress(psutil.NoSuchProcess):
                if (fork := self._fork_of(process)) is not None:
                    found += [fork, *fork.children(recursive=True)]
        return found

    def stacks(self) -> dict[str, list[str]]:
        """The frames of each forked rank's main thread, by the rank's number."""
        stacks = {}
        for process in self.descendants():
            with contextlib.suppress(psutil.NoSuchProcess):
                if self.template and self._fork_of(process) and "--nproc-per-node" not in process.cmdline():
                    rank = process.environ().get("RANK", "0")
                    stacks[rank] = stand_in.main_stack(self.template.folder, process.pid)
        return {rank: stacks[rank] for rank in sorted(stacks, key=int) if stacks[rank]}

    def _fork_of(self, process: psutil.Process) -> psutil.Process | None:
        if self.template is None or stand_in.MODULE not in process.cmdline()[:4]:
            return None
        pid = stand_in.working_pid(self.template.folder, process.pid)
        return None if pid == process.pid else psutil.Process(pid)
