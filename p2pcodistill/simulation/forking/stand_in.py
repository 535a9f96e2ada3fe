"""Lets a fork do the work of a process that somebody else starts, such as a node or torchrun.

    python -m p2pcodistill.simulation.forking.stand_in TEMPLATE'S-FOLDER SCRIPT [ARGUMENT ...]

That process stays as a *stand-in*: it keeps its place in the process tree, passes signals on to its fork, and ends as the
fork has ended. The fork has the stand-in's environment, folder and standard streams, and is killed when the stand-in dies.
"""

from __future__ import annotations

import contextlib
import faulthandler
import os
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

from p2pcodistill.simulation.forking.fork import Fork

MODULE = f"{__package__}.stand_in"
_PASSED_ON = (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)
_DUMP_STACKS = signal.SIGURG
"""A process that has no handler for it yet ignores it."""
_STACKS_VARIABLE = "P2PCODISTILL_STACKS"
_DUMP_TIMEOUT_S = 1.0
_GLANCE_S = 0.02


def hand_over(template: str, arguments: Sequence[str]) -> NoReturn:
    """Let the template with this folder run `python ARGUMENTS` in place of this process. Raises MachineError."""
    note = Path(template, str(os.getpid()))
    with note.with_suffix(".stacks").open("ab") as stacks:
        fork = Fork(
            template,
            arguments,
            environment=os.environ,
            folder=".",
            descriptors={_STACKS_VARIABLE: stacks.fileno()},
            prepare=f"{MODULE}:{_offer_stacks.__name__}",
        )
    for number in _PASSED_ON:
        signal.signal(number, lambda number, _frame: fork.send_signal(number))
    note.with_suffix(".partial").write_text(str(fork.pid))
    note.with_suffix(".partial").replace(note)
    status = fork.wait()
    for path in (note, note.with_suffix(".stacks")):
        path.unlink(missing_ok=True)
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


def main_stack(template: str, pid: int) -> list[str]:
    """The frames of the main thread in the fork of the stand-in `pid`, with the most recent call last. That also works while
    the fork is in native code. The list is empty if it does not answer."""
    file, text = Path(template, f"{pid}.stacks"), ""
    with contextlib.suppress(OSError):
        os.truncate(file, 0)
        os.kill(working_pid(template, pid), _DUMP_STACKS)
        deadline_s = time.monotonic() + _DUMP_TIMEOUT_S
        while '"<string>"' not in text and time.monotonic() < deadline_s:  # the template's first frame
            time.sleep(_GLANCE_S)
            text = file.read_text(errors="replace")
    frames = text.strip().rpartition("\n\n")[2].splitlines()[1:]
    own = next((index for index, frame in enumerate(frames) if "/forking/startup.py" in frame), None)
    return frames[:own][::-1]


def _offer_stacks() -> None:
    faulthandler.register(_DUMP_STACKS, int(os.environ.pop(_STACKS_VARIABLE)))


if __name__ == "__main__":
    hand_over(sys.argv[1], sys.argv[2:])
