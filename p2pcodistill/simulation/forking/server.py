"""The process of a template: it imports libraries, forks on request, and reports and enforces the ends of its forks.

Its arguments are its folder, the descriptor of its listening socket, `child` or `detached`, and the import statements.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import json
import os
import select
import shutil
import signal
import socket
import sys
import threading
import warnings
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any, NoReturn

import psutil

from p2pcodistill.assembly.mirror import guard
from p2pcodistill.core.group.orphans import adopt_orphans, die_with_parent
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
    quick_exit = startup.QuickExit()
    libraries = startup.Libraries()
    with libraries.generators.collecting():
        num_imported = _import(imports, libraries)
    if num_imported < len(imports):  # what that import has left behind cannot be undone
        command = [*sys.orig_argv[: -len(imports) - 1], "child", *imports[:num_imported]]
        os.execve(sys.executable, command, environment)
    quick_exit.settle_imports()
    libraries.variables = dict(os.environ.items() - environment.items() - {(_NVML_CHECK, "1")})
    template_pid = os.getpid()
    gc.freeze()  # or the collector of each fork would search, and thereby copy, all that is imported
    gc.enable()
    connection = server.serve()
    die_with_parent(template_pid)
    adopt_orphans()  # so that the template only inherits them when this fork ends
    startup.run(connection, usual_path, libraries, quick_exit)


def _import(statements: Sequence[str], libraries: startup.Libraries) -> int:
    """Returns how many `statements` have left this process fit to fork."""
    # The guard of a fork could not reach the functions of which libraries have taken references.
    sys.path.append(str(Path(guard.__file__).parent))
    importlib.import_module("p2pcodistill_guard.hooks").wrap_natives()
    sys.path.pop()
    os.environ[_NVML_CHECK] = "1"
    gc.disable()
    for number, statement in enumerate(statements):
        if statement.startswith("{"):
            os.environ.update(variables := json.loads(statement))
            libraries.has_own_threads = not variables.keys().isdisjoint(
                ("OMP_NUM_THREADS", "MKL_NUM_THREADS")
            )
            continue
        try:
            exec(statement, {})
        except BaseException:
            return number
        if (torch := sys.modules.get("torch")) is not None:
            if libraries.num_threads is None:
                libraries.num_threads = torch.get_num_threads()
            if torch.get_num_threads() > 1:
                torch.set_num_threads(1)  # a fork would wait for ever for the threads of OpenMP's pool
            if _has_opened_cuda() or _is_cuda_poisoned(torch):
                return number
    return len(statements)


def _has_opened_cuda() -> bool:
    """Libraries other than torch may have done so."""
    return any(each.resolve().name == "nvidia-uvm" for each in Path("/proc/self/fd").iterdir())


def _is_cuda_poisoned(torch: Any) -> bool:
    """Whether torch would refuse to use a GPU in a fork. To count GPUs is enough for that, wherever NVML cannot count."""
    with warnings.catch_warnings(action="ignore"):  # of idle threads
        pid = os.fork()
    if pid == 0:
        status = 1
        try:  # in a bad fork, torch repeats the count of its parent
            status = int(torch.cuda._is_in_bad_fork() and torch._C._cuda_getDeviceCount() > 0)
        finally:
            os._exit(status)
    return os.waitpid(pid, 0)[1] != 0


class _Server:
    def __init__(self, folder: str, listener: socket.socket) -> None:
        self._folder, self._listener = folder, listener
        self._forks: dict[int, socket.socket] = {}
        self._of_libraries: set[int] = set()
        self._reaping = threading.Lock()
        self._poller = select.poll()
        self._poller.register(listener, select.POLLIN)
        # On a thread, since the owner may die during the imports.
        threading.Thread(target=self._end_with_owner, name="owner", daemon=True).start()

    def await_first_request(self) -> None:
        self._poller.poll()

    def serve(self) -> socket.socket:
        """Only a fork returns, with the connection that holds its request."""
        self._of_libraries = {child.pid for child in psutil.Process().children()}
        adopt_orphans()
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
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)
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
        if pid == 0:
            os.setpgid(0, 0)  # a script may signal its whole group
            return connection
        self._forks[pid] = connection
        self._poller.register(connection, select.POLLHUP)
        with contextlib.suppress(OSError):
            connection.send(str(pid).encode())
        return None

    def _report_ends(self) -> None:
        with self._reaping:
            ended = {pid: each[1] for pid in self._forks if (each := os.waitpid(pid, os.WNOHANG))[0]}
            connections = [self._forks.pop(pid) for pid in ended]
            if ended:
                self._kill_children(but=self._of_libraries | self._forks.keys())
        for connection, status in zip(connections, ended.values(), strict=True):
            with contextlib.suppress(KeyError):
                self._poller.unregister(connection)
            with connection, contextlib.suppress(OSError):
                connection.send(str(os.waitstatus_to_exitcode(status)).encode())

    def _kill_children(self, but: Collection[int] = ()) -> None:
        """And their children in turn, which this process adopts."""
        while pids := [child.pid for child in psutil.Process().children() if child.pid not in but]:
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            for pid in pids:
                with contextlib.suppress(ChildProcessError):
                    os.waitpid(pid, 0)

    def _end_with_owner(self) -> NoReturn:
        os.read(0, 1)
        try:
            self._reaping.acquire()
            shutil.rmtree(self._folder, ignore_errors=True)
            self._kill_children()
        finally:
            os._exit(0)
