"""The process of a template: it imports libraries, forks on request, and reports and enforces the ends of its forks.

Its arguments are its folder, the descriptor of its listening socket, `child` or `detached`, and the import statements.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import os
import select
import shutil
import signal
import socket
import sys
import threading
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

from p2pcodistill.assembly.mirror import guard
from p2pcodistill.core.group.orphans import die_with_parent
from p2pcodistill.simulation.forking import startup

_NVML_CHECK = "PYTORCH_NVML_BASED_CUDA_CHECK"
"""Lets libraries ask `torch.cuda.is_available()` without initialising CUDA."""


def main() -> None:
    """Serve until standard input closes. Only a fork returns, after its script."""
    folder, descriptor, place, *imports = sys.argv[1:]
    if place == "detached" and os.fork():
        os._exit(0)
    Path(folder, "pid").write_text(str(os.getpid()))
    with Path(os.devnull).open("wb") as nowhere:
        os.dup2(nowhere.fileno(), 1)
        os.dup2(nowhere.fileno(), 2)
    environment, usual_path = dict(os.environ), startup.path_without_pythonpath()
    server = _Server(folder, socket.socket(fileno=int(descriptor)))
    server.await_first_request()
    num_imported, num_threads = _import(imports)
    if num_imported < len(imports):  # what that import has left behind cannot be undone
        command = [*sys.orig_argv[: -len(imports) - 1], "child", *imports[:num_imported]]
        os.execve(sys.executable, command, environment)
    template_pid = os.getpid()
    connection = server.serve()
    die_with_parent(template_pid)
    startup.run(connection, usual_path, num_threads)


def _import(statements: Sequence[str]) -> tuple[int, int | None]:
    """Returns how many `statements` have left this process fit to fork, and how many threads torch would use."""
    # The guard of a fork could not reach the functions of which libraries have taken references.
    sys.path.append(str(Path(guard.__file__).parent))
    importlib.import_module("p2pcodistill_guard.hooks").wrap_natives()
    sys.path.pop()
    os.environ[_NVML_CHECK] = "1"
    num_threads = None
    gc.disable()
    for number, statement in enumerate(statements):
        try:
            exec(statement, {})
        except BaseException:
            return number, None
        if (torch := sys.modules.get("torch")) is not None:
            if torch.cuda.is_initialized() or _has_opened_cuda():
                return number, None
            if num_threads is None and (num_threads := torch.get_num_threads()) > 1:
                torch.set_num_threads(1)  # a fork would wait for ever for the threads of OpenMP's pool
    gc.freeze()  # or the collector of each fork would search, and thereby copy, all that is imported
    gc.enable()
    return len(statements), num_threads


def _has_opened_cuda() -> bool:
    return any(each.resolve().name == "nvidia-uvm" for each in Path("/proc/self/fd").iterdir())


class _Server:
    def __init__(self, folder: str, listener: socket.socket) -> None:
        self._folder, self._listener = folder, listener
        self._forks: dict[int, socket.socket] = {}
        self._poller = select.poll()
        self._poller.register(listener, select.POLLIN)
        # On a thread, since the owner may die during the imports.
        threading.Thread(target=self._end_with_owner, name="owner", daemon=True).start()

    def await_first_request(self) -> None:
        self._poller.poll()

    def serve(self) -> socket.socket:
        """Only a fork returns, with the connection that holds its request."""
        woken, waking = socket.socketpair()
        waking.setblocking(False)
        signal.set_wakeup_fd(waking.fileno(), warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        self._poller.register(woken, select.POLLIN)
        while True:
            ready = dict(self._poller.poll())
            for pid, connection in self._forks.items():
                if connection.fileno() in ready:  # its owner has closed it
                    self._poller.unregister(connection)
                    _kill_group(pid)
            if woken.fileno() in ready:
                woken.recv(4096)
                self._report_ends()
            if self._listener.fileno() in ready and (own := self._fork()) is not None:
                signal.set_wakeup_fd(-1)
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                for each in (woken, waking, self._listener, *self._forks.values()):
                    each.close()
                return own

    def _fork(self) -> socket.socket | None:
        connection, _ = self._listener.accept()
        try:
            with warnings.catch_warnings(action="ignore"):  # of idle threads, as libraries start them, too
                pid = os.fork()
        except OSError:
            connection.close()
            return None
        with contextlib.suppress(OSError):
            os.setpgid(pid, pid)  # on both sides, since either may come first
        if pid == 0:
            return connection
        self._forks[pid] = connection
        self._poller.register(connection, select.POLLHUP)
        with contextlib.suppress(OSError):
            connection.send(str(pid).encode())
        return None

    def _report_ends(self) -> None:
        for pid in [*self._forks]:
            if os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
                continue
            _kill_group(pid)
            with self._forks.pop(pid) as connection, contextlib.suppress(OSError):
                with contextlib.suppress(KeyError):
                    self._poller.unregister(connection)
                connection.send(str(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])).encode())

    def _end_with_owner(self) -> NoReturn:
        os.read(0, 1)
        for pid in [*self._forks]:
            _kill_group(pid)
        shutil.rmtree(self._folder, ignore_errors=True)
        for pid in [*self._forks]:
            with contextlib.suppress(ChildProcessError):
                os.waitid(os.P_PID, pid, os.WEXITED)
        os._exit(0)


def _kill_group(pid: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(pid, signal.SIGKILL)
