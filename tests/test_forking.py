"""A forked process behaves, for whoever has started it, like one of its own."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from helpers import forking
from helpers.living import survivors
from helpers.patience import GENEROUS_S, processor_times

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="nothing is forked elsewhere")
SCRIPT = """
import os, sys
print(os.getpid(), "torch" in sys.modules, os.environ["WORD"], os.getcwd(), *sys.argv[1:], flush=True)
sys.exit(int(sys.stdin.read()))
"""


def start(folder: Path, **variables: str) -> subprocess.Popen[str]:
    (folder / "script.py").write_text(SCRIPT)
    return subprocess.Popen(
        [sys.executable, "script.py", "argument"],
        cwd=folder,
        env=os.environ | variables | {"WORD": "word"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )


@pytest.mark.parametrize("is_forked", [True, False])
def test_a_script_has_its_surroundings_and_its_exit_status(tmp_path: Path, is_forked: bool) -> None:
    with start(tmp_path, **(forking.environment() if is_forked else {})) as process:
        said, _ = process.communicate("7", GENEROUS_S)
    assert said.split()[1:] == [str(is_forked), "word", str(tmp_path), "argument"]
    assert process.returncode == 7


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_a_signal_to_the_stand_in_ends_the_fork(tmp_path: Path, number: int) -> None:
    with start(tmp_path, **forking.environment()) as process:
        fork_pid = int(process.stdout.readline().split()[0])
        process.send_signal(number)
        assert process.wait(GENEROUS_S) == -number
        assert fork_pid != process.pid and survivors([fork_pid]) == []


ENDING = """
import atexit, sys, threading
class Cycle:
    def __del__(self):
        print("destroyed", end="")
cycle = Cycle()
cycle.itself = cycle
atexit.register(print, "atexit")
threading.Thread(target=lambda: (threading.main_thread().join(), print("thread"))).start()
"""


@pytest.mark.parametrize(("last_line", "status"), [("", 0), ("sys.exit(3)", 3), ("1 / 0", 1)])
def test_a_fork_ends_its_threads_and_objects(tmp_path: Path, last_line: str, status: int) -> None:
    (script := tmp_path / "script.py").write_text(ENDING + last_line)
    environment = os.environ | forking.environment()
    ended = subprocess.run([sys.executable, script], env=environment, stdout=subprocess.PIPE, text=True)
    assert (ended.returncode, ended.stdout.split()) == (status, ["thread", "atexit", "destroyed"])


def test_the_listed_tests_exist() -> None:
    for tests in forking.FORKING.values():
        for test in tests:
            file, _, name = test.partition("::")
            assert f"def {name}" in (Path(__file__).parents[1] / file).read_text(), test


def test_a_wait_sees_the_work_of_the_server(monkeypatch: pytest.MonkeyPatch) -> None:
    ((variable, folder),) = forking.environment().items()
    monkeypatch.setenv(variable, folder)
    # Processes of earlier tests may have ended by now.
    servers = {
        each.pid for each in psutil.process_iter(["cmdline"]) if folder in (each.info["cmdline"] or ())
    }
    assert servers & {*processor_times()}
