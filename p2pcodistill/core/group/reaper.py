"""The guard process: it runs one command, and ensures that none of the command's processes outlives the site's node.

    python -m p2pcodistill.core.group.reaper COMMAND [ARGUMENT ...]

The node holds the other end of the guard's standard input. When that pipe closes, because the node has closed it or has died
(even by kill -9), the guard kills the whole process tree below it and exits. When the command ends by itself, the guard
kills any processes that it has left behind, and exits with the command's status (128 + signal if a signal ended it).

The command's output passes through the guard, so that a log on a full disk loses lines instead of failing a `print`.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import select
import signal
import subprocess
import sys
import termios
import threading
from pathlib import Path

from p2pcodistill.core.group.orphans import adopt_orphans, die_with_parent, kill_descendants
from p2pcodistill.errors import MachineError

KILLED_STATUS = 128 + signal.SIGKILL
_LAST_OUTPUT_S = 5.0
"""The output ends with the last of the command's processes, unless one has handed it to a stranger."""
_CHUNK_BYTES = 1 << 16


def main(command: list[str]) -> int:
    """Run `command` until it ends or standard input closes. Returns the exit status."""
    adopt_orphans()
    # The node handles interrupts from a terminal: it asks the ranks to stop at a step boundary.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    # So that a lost terminal is the node's concern, too. A single rank inherits this; torchrun sets a handler of its own.
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    # With a terminal, a script that asks for a password would be stopped in silence, instead of failing.
    with contextlib.suppress(OSError), Path(os.ctermid()).open("rb") as terminal:
        fcntl.ioctl(terminal, termios.TIOCNOTTY)
    wake_read, wake_write = os.pipe()
    os.set_blocking(wake_write, False)
    signal.set_wakeup_fd(wake_write)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    guard_pid = os.getpid()

    def in_child() -> None:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        die_with_parent(guard_pid)

    output_read, output_write = os.pipe()
    child = subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=output_write, stderr=output_write, preexec_fn=in_child
    )
    os.close(output_write)
    # On a thread, since a disk that hangs must not keep the guard from killing.
    (copying := threading.Thread(target=_copy_output, args=(output_read,), daemon=True)).start()
    status = _await_end(child.pid, wake_read)
    kill_descendants()
    copying.join(_LAST_OUTPUT_S)
    return status


def _copy_output(source: int) -> None:
    num_lost_bytes = 0
    while chunk := os.read(source, _CHUNK_BYTES):
        with contextlib.suppress(OSError):
            if num_lost_bytes:
                os.write(1, f"\n--- {num_lost_bytes} bytes of output could not be written here\n".encode())
                num_lost_bytes = 0
            while chunk:
                chunk = chunk[os.write(1, chunk) :]
        num_lost_bytes += len(chunk)


def _await_end(child_pid: int, wake_read: int) -> int:
    while True:
        readable, _, _ = select.select([sys.stdin.fileno(), wake_read], [], [])
        if sys.stdin.fileno() in readable and not os.read(sys.stdin.fileno(), 1):
            return KILLED_STATUS
        if wake_read in readable:
            os.read(wake_read, 4096)
            if (status := _reap(child_pid)) is not None:
                return status if status >= 0 else 128 - status


def _reap(child_pid: int) -> int | None:
    """Collect every dead child, including adopted orphans. Returns the exit code of `child_pid` if it was among them."""
    result = None
    while True:
        try:
            pid, wait_status = os.waitpid(-1, os.WNOHANG)
        except ChildProcessError:
            return result
        if pid == 0:
            return result
        if pid == child_pid:
            result = os.waitstatus_to_exitcode(wait_status)


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except MachineError:
        # No exit status could be told from the command's. The node inherits the processes, and reports what it cannot kill.
        os.kill(os.getpid(), signal.SIGKILL)
