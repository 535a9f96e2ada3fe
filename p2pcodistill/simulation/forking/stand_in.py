"""Lets a fork do the work of a process that somebody else has started, such as a node or torchrun.

That process stays as a *stand-in*: it keeps its place in the process tree, passes signals on to its fork, and ends as the
fork has ended. The fork has the stand-in's environment, folder and standard streams, and is killed when the stand-in dies.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

from p2pcodistill.simulation.forking.fork import Fork

_PASSED_ON = (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)


def hand_over(template: str, arguments: Sequence[str]) -> NoReturn:
    """Let the template with this folder run `python ARGUMENTS` in place of this process. Raises MachineError."""
    fork = Fork(template, arguments, environment=os.environ, folder=".")
    for number in _PASSED_ON:
        signal.signal(number, lambda number, _frame: fork.send_signal(number))
    note = Path(template, str(os.getpid()))
    note.with_suffix(".partial").write_text(str(fork.pid))
    note.with_suffix(".partial").replace(note)
    status = fork.wait()
    note.unlink(missing_ok=True)
    if status < 0:
        if -status != signal.SIGKILL:
            signal.signal(-status, signal.SIG_DFL)
        os.kill(os.getpid(), -status)
    os._exit(status % 256)


def working_pid(template: str, pid: int) -> int:
    """The fork of the stand-in with this `pid`; for any other process, `pid` itself."""
    try:
        return int(Path(template, str(pid)).read_text())
    except FileNotFoundError:
        return pid
