"""Runs a command in a process of its own, passes its output on, and raises its error."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import selectors
import signal
import site
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from p2pcodistill import errors
from p2pcodistill.notebook.cancellation import watch_awaiting, watch_blocked_loop
from p2pcodistill.own_model.recommendation import forget
from p2pcodistill.report.terminal.plain import WARNING_LABEL

_PREFIX = "p2pcodistill: "
_GLANCE_S = 0.2
_NUM_GENTLE_INTERRUPTS = 2
"""As in a terminal, the first stops the command at a checkpoint, and the second at once."""
_PATIENCE_S = 5.0
"""After a timeout or a cancellation, nobody interrupts a second time. So the next interrupt follows after this time."""
_OF_JUPYTER = ("FORCE_COLOR", "CLICOLOR", "CLICOLOR_FORCE", "MPLBACKEND")


def run_command(
    arguments: Sequence[str],
    options: Mapping[str, Any],
    *,
    rows: Sequence[Path],
    reword: Callable[[str], str],
    verbose: bool,
) -> None:
    """Parse `arguments`, replace the parsed `options`, and run that. Raises UserError, or KeyboardInterrupt or
    CancelledError once the command has stopped.

    The files and folders in `rows` are removed in the end, also if one of the two processes is killed. Each message passes
    through `reword`. Unless `verbose`, only warnings are passed on of standard output.
    """
    try:
        with tempfile.TemporaryFile() as request, tempfile.TemporaryFile() as reply:
            asked = {"arguments": arguments, "options": options, "rows": rows}
            asked |= {"parent": os.getpid(), "reply": reply.fileno()}  # type: ignore[dict-item]
            request.write(json.dumps(asked, default=str).encode())
            request.seek(0)
            with subprocess.Popen(
                [sys.executable, "-P", "-u", "-m", "p2pcodistill.notebook.child"],
                stdin=request,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                pass_fds=[reply.fileno()],
                env=command_environment(),
                # Or it would get the interrupts of a terminal or of Jupyter twice. Other threads hear of none, but in
                # Jupyter, these are meant for another cell.
                start_new_session=threading.current_thread() is threading.main_thread()
                or "ipykernel" in sys.modules,
            ) as child:
                last_words = _Output(child, reword, verbose).follow()
            reply.seek(0)
            told = reply.read()
    finally:
        forget(*rows)
    if told:
        kind, message = json.loads(told)
        raise vars(errors).get(kind, errors.UserError)(reword(message))
    for signum in signal.Signals:
        if child.returncode in (-signum, 128 + signum):
            raise errors.MachineError(f"{arguments[0]} was ended by {signum.name}: run it again")
    if child.returncode:
        raise errors.GroupError(last_words or f"{arguments[0]} has ended with status {child.returncode}")


def command_environment() -> dict[str, str]:
    """That of this process, for a command of this very package whose output goes to no terminal."""
    environment = {key: value for key, value in os.environ.items() if key not in _OF_JUPYTER}
    environment["PYTHONIOENCODING"] = "utf-8"
    home = str(Path(__file__).parents[2])
    if home not in (*site.getsitepackages(), site.getusersitepackages()):  # as after `sys.path.append`
        environment["PYTHONPATH"] = os.pathsep.join(filter(None, [home, environment.get("PYTHONPATH")]))
    return environment


class _Output:
    """Passes the lines of `child` on to this process's streams."""

    def __init__(self, child: subprocess.Popen[bytes], reword: Callable[[str], str], verbose: bool) -> None:
        assert child.stdout is not None and child.stderr is not None
        self._child, self._reword, self._verbose = child, reword, verbose
        self._errors = child.stderr.fileno()
        self._unfinished = {child.stdout.fileno(): b"", self._errors: b""}
        self._last_words = ""
        self._had_ctrl_c, self._is_cancelled = watch_blocked_loop(), watch_awaiting()
        self._raised: list[BaseException] = []
        self._next_interrupt_s: float | None = None

    def follow(self) -> str:
        """Return the last line of standard error when the child has ended. Whatever is raised meanwhile stops the child, and
        is raised again after its end."""
        while True:
            try:
                self._pass_on()
                self._child.wait()
                break
            except BaseException as error:
                self._interrupt(error, is_patient=isinstance(error, KeyboardInterrupt | SystemExit))
                if len(self._raised) > _NUM_GENTLE_INTERRUPTS:
                    self._child.wait()
                    break
        if self._raised:
            raise self._raised[0]
        return self._last_words

    def _look_for_interrupts(self) -> None:
        if not self._raised and self._had_ctrl_c():
            self._interrupt(asyncio.CancelledError(), is_patient=True)
        elif not self._raised and self._is_cancelled():
            # If Ctrl-C is the cause, the child has had it, too, and does not count this as a second one.
            self._interrupt(asyncio.CancelledError(), is_patient=False, signum=signal.SIGTERM)
        elif self._next_interrupt_s is not None and time.monotonic() > self._next_interrupt_s:
            self._interrupt(self._raised[0], is_patient=False)

    def _interrupt(self, error: BaseException, *, is_patient: bool, signum: int = signal.SIGINT) -> None:
        self._raised.append(error)
        if not is_patient:
            self._next_interrupt_s = time.monotonic() + _PATIENCE_S
        if len(self._raised) <= _NUM_GENTLE_INTERRUPTS:
            self._child.send_signal(signum)
            return
        with contextlib.suppress(ProcessLookupError):  # it may lead no group
            os.killpg(self._child.pid, signal.SIGKILL)
        self._child.kill()

    def _pass_on(self) -> None:
        with selectors.DefaultSelector() as selector:
            for descriptor in self._unfinished:
                selector.register(descriptor, selectors.EVENT_READ)
            while selector.get_map():
                has_ended = self._child.poll() is not None
                self._look_for_interrupts()
                ready = selector.select(_GLANCE_S)
                if has_ended and not ready:  # one of its own children may still have the pipes
                    return
                for key, _ in ready:
                    if not (piece := os.read(key.fd, 1 << 16)):
                        selector.unregister(key.fd)
                    *lines, self._unfinished[key.fd] = (self._unfinished[key.fd] + piece).split(b"\n")
                    for line in lines:
                        self._write(line.decode(errors="replace"), is_error=key.fd == self._errors)

    def _write(self, line: str, *, is_error: bool) -> None:
        line = self._reword(line)
        if is_error:
            self._last_words = line.removeprefix(_PREFIX) or self._last_words
        if is_error or self._verbose or WARNING_LABEL in line:
            print(line, file=sys.stderr if is_error else sys.stdout, flush=True)
