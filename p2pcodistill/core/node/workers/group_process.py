"""Starts, monitors and ends the processes of a site's training ranks (*workers*). They run under torchrun, which runs
under a guard process, which runs under the node.

torchrun never restarts anything by itself: a crash ends the whole group, and only the node decides whether and when to
start it again from the last training checkpoint. A single rank needs no rendezvous, and runs without torchrun, which
saves 225 MB and some seconds of processor time per site. It may also start ranks of its own, whose rendezvous torchrun
would break.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import random
import re
import shlex
import shutil
import socket
import sys
from collections.abc import Callable, Iterator, Mapping
from datetime import datetime
from pathlib import Path
from typing import BinaryIO

from p2pcodistill.core.config.site import (
    GROUP_SPEC_VARIABLE,
    LAUNCHER_VARIABLE,
    RUN_FOLDER_VARIABLE,
    GroupConfig,
    LaunchSpec,
)
from p2pcodistill.core.files.atomic import write_whole
from p2pcodistill.core.files.private import FILE_MODE, private
from p2pcodistill.core.node.workers.exits import signal_name
from p2pcodistill.core.node.workers.program import require_program
from p2pcodistill.errors import GroupError, MachineError

MAX_RESTART_DELAY_S = 60.0
BRIEF_SPINNING = {"GOMP_SPINCOUNT": "1000"}
"""Environment for processes that train. Threads that spin for long while waiting take cores that others need (on two busy
cores, 0.7 instead of 14 steps/s were seen). Spinning briefly is as fast when the cores are idle."""
_LEAK_REPORT = re.compile(r"(?m)^ - (leaked |\.\.\. skipped).*|nanobind: .*|See https://nanobind\S*?\.html")
"""The Triton of torch 2.16 may print dozens of such lines as a process ends, after the error that has ended it."""
_ALONE = {
    "RANK": "0",
    "LOCAL_RANK": "0",
    "WORLD_SIZE": "1",
    "LOCAL_WORLD_SIZE": "1",
    "MASTER_ADDR": "127.0.0.1",
    "GROUP_RANK": "0",
    "GROUP_WORLD_SIZE": "1",
    "ROLE_RANK": "0",
    "ROLE_WORLD_SIZE": "1",
    "ROLE_NAME": "default",
    "TORCHELASTIC_RESTART_COUNT": "0",
    "TORCHELASTIC_MAX_RESTARTS": "0",
    "TORCHELASTIC_USE_AGENT_STORE": "False",
    # accelerate takes any LOCAL_RANK for one of several ranks, and would refuse a model that is spread over GPUs.
    "ACCELERATE_BYPASS_DEVICE_MAP": "true",
}
"""The variables that torchrun would set for a single rank, without its port, and without its run's id: libraries that find
one do not let a script start ranks of its own. This overrides whatever the node itself has inherited, for example from
Slurm."""
_OF_A_SLURM_TASK = ("SLURM_NTASKS", "SLURM_NPROCS", "SLURM_PROCID", "SLURM_LOCALID")
"""These describe the node. A script that finds them takes itself for the only rank, and starts no others."""
_GROUP_PORTS = range(24_000, 32_768)
"""Below those that the kernel picks from: it might give one of these to another connection while a script still imports."""
MAX_LOG_BYTES = 32 << 20
_LOG_TAIL_BYTES = 16_384
_TRACEBACK = "Traceback (most recent call last)"
_TORCHRUN = "torch/distributed/elastic/"
"""What torchrun logs about itself names one of its files."""
_TORCHRUN_EPITAPH = "failed (exitcode"
"""The beginning of torchrun's own report on a failed rank, which is longer than the rank's last messages and less useful."""
_RANK_WAS_KILLED = re.compile(re.escape(_TORCHRUN_EPITAPH) + r": -(\d+)\)")


class Group:
    """One launch of the workers."""

    def __init__(self, process: asyncio.subprocess.Process, log_path: Path, log_offset_bytes: int) -> None:
        self._process = process
        self._log_path = log_path
        self._log_offset_bytes = log_offset_bytes

    @classmethod
    async def start(cls, spec: LaunchSpec, spec_path: Path, log_path: Path) -> Group:
        """Write `spec` to `spec_path` and launch the workers. Their output is appended to `log_path`.

        Raises what `require_program` raises.
        """
        require_program(spec.group, spec_path)
        environment = environment_of(spec.group, _free_port) | write_launch(spec, spec_path)
        with open_log(log_path) as log:
            log_offset_bytes = log.tell()
            process = await asyncio.create_subprocess_exec(
                *command_of(spec),
                stdin=asyncio.subprocess.PIPE,
                stdout=log,
                stderr=log,
                env=environment,
                # Not a session of their own: Linux would share the processor by sessions. Nodes that one shell has started
                # would then get one share together, against one for each site's workers, and their frames would be late.
                process_group=0,
            )
        return cls(process, log_path, log_offset_bytes)

    @property
    def pid(self) -> int:
        """The process id of the guard."""
        return self._process.pid

    @property
    def guard_was_killed(self) -> bool:
        """Whether a signal ended the guard itself, so that it could not kill its process tree."""
        return (self._process.returncode or 0) < 0

    async def wait(self) -> int:
        """Wait for the workers to end. Returns their exit status."""
        status = await self._process.wait()
        return status if status >= 0 else 128 - status

    async def kill(self) -> int:
        """Kill the whole process tree immediately, which the guard does when its pipe closes. Returns the exit status."""
        if self._process.stdin is not None:
            self._process.stdin.close()
        return await self.wait()

    def last_words(self) -> str:
        """The last lines that this launch's ranks wrote, for the message about a failed group."""
        return log_tail(self._log_path, from_bytes=self._log_offset_bytes)

    def long_tail(self) -> str:
        """Enough of this launch's log to hold the traceback with which it ends, if any."""
        return log_tail(self._log_path, max_lines=_LOG_TAIL_BYTES, from_bytes=self._log_offset_bytes)

    def fatal_signal(self, status: int) -> str | None:
        """The name of the signal that ended a worker, given the exit status of the group; None if none did."""
        told = _RANK_WAS_KILLED.findall(_end_of(self._log_path, self._log_offset_bytes))
        number = status - 128 if status > 128 else int(told[-1]) if status and told else 0
        return signal_name(number)


def write_launch(spec: LaunchSpec, spec_path: Path) -> dict[str, str]:
    """Write `spec`, and remove the marks of the last launch. Returns the variables by which the ranks find it."""
    spec = spec.model_copy(update={"group": spec.group.with_exported_threads()})
    write_whole(spec_path, spec.model_dump_json(indent=2).encode())
    for path in (
        spec.error_path,
        spec.machine_error_path,
        spec.begin_again_path,
        spec.terminated_path,
        spec.unfinished_path,
        spec.warnings_path,
    ):
        path.unlink(missing_ok=True)
    return {GROUP_SPEC_VARIABLE: str(spec_path), RUN_FOLDER_VARIABLE: str(spec.model_path.parent.absolute())}


def environment_of(group: GroupConfig, take_port: Callable[[], int]) -> dict[str, str]:
    """This process's variables, as the ranks of `group` get them. A single rank may need a port for its process group."""
    environment = {
        **BRIEF_SPINNING,
        # How long torchrun lets the ranks save after SIGTERM.
        "TORCH_ELASTIC_SHUTDOWN_TIMEOUT": str(math.ceil(group.stop_grace_s)),
        **os.environ,
        **same_hashes(os.environ),
        "OMP_NUM_THREADS": group.exported_threads() or str(group.num_threads),
        "PYTHONUNBUFFERED": "1",
    }
    # Scripts with accelerate, or the trainer of transformers, do not find this out.
    if group.device == "cpu":
        environment.setdefault("ACCELERATE_USE_CPU", "true")
    if group.launch == "plain":
        for name in (*_ALONE, *_OF_A_SLURM_TASK, "MASTER_PORT", "TORCHELASTIC_RUN_ID"):
            environment.pop(name, None)
    elif group.num_ranks == 1:
        environment |= _ALONE | {"MASTER_PORT": str(take_port())}
    # Keep the ranks' sockets off the network, as they share a machine.
    loopback = "lo" if sys.platform == "linux" else "lo0"
    return environment | {"GLOO_SOCKET_IFNAME": loopback, "NCCL_SOCKET_IFNAME": loopback}


def same_hashes(environment: Mapping[str, str]) -> dict[str, str]:
    """Gives a set of strings one order at all ranks of all sites, real or simulated, unless the user has chosen a seed.
    With `list(set(labels))`, each site would otherwise number its classes in its own way."""
    return {"PYTHONHASHSEED": environment.get("PYTHONHASHSEED") or "0"}


@contextlib.contextmanager
def open_log(path: Path) -> Iterator[BinaryIO]:
    """The ranks' log, with the line that begins a launch."""
    with open(path, "ab", opener=private) as log:
        log.write(f"--- {datetime.now().astimezone():%Y-%m-%d %H:%M:%S%z}: the workers start\n".encode())
        log.flush()
        yield log


def python_arguments_of(spec: LaunchSpec) -> list[str]:
    """What follows `python` in the command line of one rank."""
    if spec.group.script is not None:
        return [str(spec.group.script), *spec.group.script_arguments]
    if spec.group.module is not None:
        return ["-m", spec.group.module, *spec.group.script_arguments]
    if spec.default_module is not None:
        return ["-m", spec.default_module]
    raise GroupError("this node has nothing to launch: set group.script, or job.listen")


def command_of(spec: LaunchSpec) -> list[str]:
    """The command line of the guard, followed by that of torchrun (if needed) and of the training script."""
    guard = [sys.executable, "-m", "p2pcodistill.core.group.reaper", sys.executable]
    launcher = ["-m", *words] if (words := shlex.split(os.environ.get(LAUNCHER_VARIABLE, ""))) else []
    training = [*launcher, *python_arguments_of(spec)]
    if spec.group.num_ranks == 1:
        return [*guard, *training]
    torchrun = ["-m", "p2pcodistill.core.group.torchrun", "--max-restarts", "0"]
    torchrun += ["--nproc-per-node", str(spec.group.num_ranks), "--rdzv-id", spec.link_token]
    # Its folder for logs would stay empty, and in the temporary directory for ever.
    torchrun += ["--log-dir", os.devnull]
    # Without the dashes, torchrun takes a script's --r or --log for an ambiguous abbreviation of its own flags.
    training.insert(1 if training[0] == "-m" else 0, "--")
    return [*guard, *launcher, *torchrun, *training]


def _free_port() -> int:
    """A port at which a script may create a process group, even for a single rank. Raises MachineError if none is free."""
    for port in random.SystemRandom().sample(_GROUP_PORTS, 100):
        with contextlib.suppress(OSError), socket.socket() as probe:
            probe.bind(("", port))
            return port
    raise MachineError(
        f"no port from {_GROUP_PORTS[0]} to {_GROUP_PORTS[-1]} is free for the workers: free some"
    )


def restart_delay_s(initial_s: float, num_restarts: int) -> float:
    """The delay before restart number `num_restarts` (from 0): doubles each time, up to a minute."""
    return float(min(initial_s * 2 ** min(num_restarts, 16), MAX_RESTART_DELAY_S))


def shorten_log(path: Path) -> None:
    """If the log has grown to MAX_LOG_BYTES, move what it holds to `group.earlier.log`, in place of what that held.

    Processes go on appending to the file that they have opened, so it is copied and emptied, not renamed.
    """
    with contextlib.suppress(OSError):  # a full disk, or a log that somebody has removed
        if path.stat().st_size >= MAX_LOG_BYTES:
            (earlier := path.with_suffix(f".earlier{path.suffix}")).touch(FILE_MODE)
            shutil.copyfile(path, earlier)
            os.truncate(path, 0)


def log_tail(path: Path, *, max_lines: int = 12, from_bytes: int = 0) -> str:
    """The last lines of a log after offset `from_bytes`, without blank ones and torchrun's; empty if there is no log."""
    lines = _LEAK_REPORT.sub("", _end_of(path, from_bytes)).splitlines()
    epitaphs = [index for index, line in enumerate(lines) if _TORCHRUN_EPITAPH in line]
    told = [
        line for line in lines[: epitaphs[-1] if epitaphs else None] if line.strip() and _TORCHRUN not in line
    ]
    return "\n".join(told[-max_lines:])


def from_traceback(lines: list[str]) -> list[str]:
    """The `lines` of a log from its first traceback on, or else the last ones."""
    return lines[next((index for index, line in enumerate(lines) if _TRACEBACK in line), -12) :]


def _end_of(path: Path, from_bytes: int) -> str:
    if not path.exists():
        return ""
    with path.open("rb") as log:
        end_bytes = log.seek(0, os.SEEK_END)
        if from_bytes > end_bytes:  # somebody has truncated it
            from_bytes = 0
        log.seek(max(from_bytes, end_bytes - _LOG_TAIL_BYTES))
        return log.read().decode(errors="replace")
