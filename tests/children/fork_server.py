"""Runs training processes as forks of one interpreter that has imported their libraries, which saves each of them seconds.

A process that a test or a node starts calls `hand_over` before anything else. It then stays as a *stand-in*: it keeps its
place in the process tree, passes signals on to its fork, and ends as the fork has ended. The fork has the stand-in's
arguments, environment, folder and standard streams, and is killed when the stand-in dies.

    python -u fork_server.py FOLDER MODULE...      serves at FOLDER/socket, until its standard input closes
"""

import atexit
import contextlib
import gc
import importlib
import json
import os
import runpy
import select
import signal
import socket
import sys
import threading
import warnings
from pathlib import Path

VARIABLE = "TESTS_FORK_SERVER"
"""Names the server's folder. Without this variable, processes start as they do for users."""
WHOLE_EXIT = "TESTS_WHOLE_EXIT"
"""With this variable, a fork takes all its modules apart at its exit, as any interpreter does. That takes a second."""
_ALWAYS_IMPORTED = [
    "torch._dynamo",  # every optimizer loads it
    "sklearn.datasets",  # the digits of the examples
    "p2pcodistill.assembly.joining",
    "p2pcodistill.training.trainer.loop",
]
_MAX_REQUEST_BYTES = 1 << 20
_PASSED_ON = (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)


def hand_over(arguments: list[str]) -> None:
    """Let a fork run `python ARGUMENTS` in place of this process, and end as that fork does."""
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    connection.connect(f"{os.environ[VARIABLE]}/socket")
    request = {
        "arguments": arguments,
        "environment": dict(os.environ),
        "path": sys.path,
        "folder": str(Path.cwd()),
    }
    socket.send_fds(connection, [json.dumps(request).encode()], [0, 1, 2])
    fork_pid = int(connection.recv(32))

    def pass_on(number: int, _frame: object) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(fork_pid, number)

    for number in _PASSED_ON:
        signal.signal(number, pass_on)
    note = Path(os.environ[VARIABLE], str(os.getpid()))
    note.with_suffix(".partial").write_text(str(fork_pid))
    note.with_suffix(".partial").replace(note)
    status = int(connection.recv(32))
    if status < 0:
        if -status in _PASSED_ON:
            signal.signal(-status, signal.SIG_DFL)
        os.kill(os.getpid(), -status)
    os._exit(status % 256)


def working_pid(pid: int) -> int:
    """The fork of the stand-in with this `pid`; for any other process, `pid` itself."""
    if VARIABLE in os.environ and (note := Path(os.environ[VARIABLE], str(pid))).exists():
        return int(note.read_text())
    return pid


def server_pids() -> list[int]:
    """That of the server which forks for this process, if there is one."""
    return [int(Path(os.environ[VARIABLE], "pid").read_text())] if VARIABLE in os.environ else []


def _serve(listener: socket.socket, modules: list[str]) -> dict:
    """Answer requests until standard input closes. Only a fork returns, with its request."""
    # Python 3.12 warns of the idle pools of threads that libraries start when they are imported.
    warnings.filterwarnings("ignore", "This process .* is multi-threaded", module=__name__)
    while sys.stdin not in select.select([sys.stdin, listener], [], [])[0]:
        connection, _ = listener.accept()
        _import(modules)  # late, since many runs of tests need no fork
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel collects the keepers
        if os.fork() == 0:
            listener.close()
            return _keep(connection)
        connection.close()
    os._exit(0)


def _import(modules: list[str]) -> None:
    """Keep the garbage collector away from what is imported, or each fork would search and thereby copy all of it."""
    gc.disable()
    for module in modules + _ALWAYS_IMPORTED:
        importlib.import_module(module)
    gc.freeze()
    gc.enable()


def _keep(connection: socket.socket) -> dict:
    """Start the fork, and stay as its keeper, which tells the stand-in how it has ended. Only the fork returns."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    request, streams, _, _ = socket.recv_fds(connection, _MAX_REQUEST_BYTES, 3)
    os.setpgid(0, 0)  # a session would get as much of the processor as all tests and nodes together
    if (pid := os.fork()) == 0:
        connection.close()
        for number, stream in enumerate(streams):
            os.dup2(stream, number)
            os.close(stream)
        return json.loads(request)

    def await_end_of_stand_in() -> None:
        with contextlib.suppress(OSError):
            connection.recv(1)
        os.killpg(0, signal.SIGKILL)

    threading.Thread(target=await_end_of_stand_in).start()
    with contextlib.suppress(OSError):
        connection.send(str(pid).encode())
        connection.send(str(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])).encode())
    sys.exit()  # which waits for the thread


def _run(request: dict) -> None:
    """Become the process of `request`, with random states of its own."""
    from pacing import pace  # late: it is not on the path of tests, which import this file too

    os.environ.clear()
    os.environ.update(request["environment"])
    os.chdir(request["folder"])
    # Gloo's network thread spins while another thread holds a connection, so it must not preempt that thread.
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    sys.modules["tempfile"].tempdir = None
    sys.modules["torch"].default_generator.seed()
    sys.modules["numpy"].random.seed()
    arguments = request["arguments"]
    pace(arguments)
    if arguments[0] == "-m":
        sys.argv, sys.path[:] = arguments[1:], [request["folder"], *request["path"]]
        runpy.run_module(arguments[1], run_name="__main__", alter_sys=True)
    else:
        sys.argv, sys.path[:] = arguments, [str(Path(arguments[0]).resolve().parent), *request["path"]]
        runpy.run_path(arguments[0], run_name="__main__")


def _end_quickly(statuses: list[int]) -> None:
    """The last `atexit` function. The script's threads have ended by now, and its objects are destroyed here."""
    if statuses and WHOLE_EXIT not in os.environ:
        gc.collect()
        for stream in (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__):
            with contextlib.suppress(OSError, ValueError, AttributeError):
                stream.flush()
        os._exit(statuses[0])


if __name__ == "__main__":
    _listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    _listener.bind(f"{sys.argv[1]}/socket")
    _listener.listen(64)
    # The server is no descendant of the tests, which look for processes that they have left behind.
    if _pid := os.fork():
        Path(sys.argv[1], "pid").write_text(str(_pid))
        os._exit(0)
    _statuses: list[
        int
    ] = []  # stays empty after an exception, whose traceback keeps the script's objects alive
    atexit.register(_end_quickly, _statuses)
    try:
        _run(_serve(_listener, sys.argv[2:]))
    except SystemExit as _exit:
        if isinstance(_exit.code, int | None):
            _statuses.append(_exit.code or 0)
        raise
    _statuses.append(0)
