"""Real nodes on loopback that are started as the README does it: by flags, without a file."""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil

from benchmarks.origin import environment_of_children
from p2pcodistill.simulation.loopback import Ports, loopback, member_at

_POLL_S = 0.1
_TAIL_CHARACTERS = 2500


@dataclass(frozen=True, slots=True)
class Nodes:
    """The `processes` of some sites. Each has its run folder in `folder`, under its name."""

    folder: Path
    processes: dict[str, subprocess.Popen[bytes]]

    def await_end(self, limit_s: float) -> None:
        """Raises RuntimeError with the ends of the logs if a process fails, or still runs after `limit_s`."""
        self.await_that(lambda: all(each.poll() == 0 for each in self.processes.values()), limit_s)

    def await_that(self, has_happened: Callable[[], bool], limit_s: float) -> None:
        """The same for any other event."""
        deadline_s = time.monotonic() + limit_s
        while not has_happened():
            for name, process in self.processes.items():
                if status := process.poll():
                    raise RuntimeError(f"{name} has ended with status {status}\n{self._tails(name)}")
            if time.monotonic() > deadline_s:
                raise RuntimeError(f"the limit of {limit_s:.0f} s has passed\n{self._tails(*self.processes)}")
            time.sleep(_POLL_S)

    def printed_by(self, name: str) -> str:
        """What the script of this site has printed."""
        files = (self.folder / name / "group.log", self.folder / f"{name}.log")
        return next(file for file in files if file.exists()).read_text(errors="replace")

    def _tails(self, *names: str) -> str:
        files = [self.folder / file for name in names for file in (f"{name}/group.log", f"{name}.log")]
        return "\n".join(
            f"--- {file.relative_to(self.folder)}\n{file.read_text(errors='replace')[-_TAIL_CHARACTERS:]}"
            for file in files
            if file.exists()
        )


def write_note(file: Path, value: object) -> None:
    """For another process, which sees the file whole or not at all."""
    file.with_suffix(".new").write_text(json.dumps(value))
    file.with_suffix(".new").replace(file)


def await_note(file: Path) -> Any:
    """What `write_note` writes there, however long that takes."""
    while not file.exists():
        time.sleep(0.05)
    return json.loads(file.read_text())


def kill_with_offspring(process: subprocess.Popen[bytes]) -> None:
    """Workers have sessions of their own, so they are looked for in the tree of processes."""
    if process.poll() is None:
        parent = psutil.Process(process.pid)
        family = (parent, *parent.children(recursive=True))
        for member in family:
            with contextlib.suppress(psutil.NoSuchProcess):
                member.kill()
    process.wait()


@contextlib.contextmanager
def started(
    arguments: Sequence[str], folder: Path, log: Path, variables: Mapping[str, str] | None = None
) -> Iterator[subprocess.Popen[bytes]]:
    """Run Python with these arguments in `folder`, and kill what is left of it at the end of the block."""
    with log.open("wb") as output:
        process = subprocess.Popen(
            [sys.executable, *arguments],
            cwd=folder,
            env=environment_of_children() | dict(variables or {}),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
        )
    try:
        yield process
    finally:
        kill_with_offspring(process)


@contextlib.contextmanager
def typed_nodes(
    folder: Path, flags: Mapping[str, Sequence[str]], variables: Mapping[str, str] | None = None
) -> Iterator[Nodes]:
    """Start a node for each name in `flags`, with all others as its peers. Scripts are not restarted."""
    with contextlib.ExitStack() as stack:
        ports = stack.enter_context(Ports()).take(len(flags))
        members = {
            name: member_at(name, folder / f"{name}.key", loopback(port))
            for name, port in zip(flags, ports, strict=True)
        }
        processes = {}
        for name, own in flags.items():
            peers = [
                f"{peer}={of.address}#{of.public_identity}" for peer, of in members.items() if peer != name
            ]
            place = [
                "--name",
                name,
                "--listen",
                str(members[name].address),
                "--peers",
                *peers,
                "--run-folder",
                name,
            ]
            arguments = ["-m", "p2pcodistill", "node", *place, "--set", "group.max_restarts=0", *own]
            processes[name] = stack.enter_context(
                started(arguments, folder, folder / f"{name}.log", variables)
            )
        yield Nodes(folder, processes)
