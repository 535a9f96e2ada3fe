"""Ctrl-C or a cancellation ends `run_site`, wherever it is called. The script never stops by itself."""

import asyncio
import os
import signal
import subprocess
import sys
import threading
from pathlib import Path

import psutil
import pytest
from helpers.living import is_alive, survivors
from helpers.patience import GENEROUS_S

import p2pcodistill
from p2pcodistill.cli.commands import main
from p2pcodistill.notebook import command

KEYS = {"name": "a", "listen": "tcp://127.0.0.1:0", "group": {"script": "train.py"}, "verbose": False}
SLEEPING = "import os, time\nwith open('pid', 'w') as pipe: pipe.write(str(os.getpid()))\ntime.sleep(3600)"


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(["keygen", "a"]) == 0
    Path("train.py").write_text(SLEEPING)
    os.mkfifo("pid")


def running_site() -> list[psutil.Process]:
    """The rank, its guard and its node, once the script runs."""
    rank = psutil.Process(int(Path("pid").read_text()))
    return [rank, *rank.parents()[:2]]


@pytest.mark.parametrize("is_deaf", [False, True])
async def test_a_timeout_around_its_thread_ends_the_site(
    is_deaf: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_returned = threading.Event()

    def run() -> None:
        try:
            p2pcodistill.run_site(**KEYS)
        finally:
            has_returned.set()

    with pytest.raises(TimeoutError):
        async with asyncio.timeout(None) as limit, asyncio.TaskGroup() as tasks:
            tasks.create_task(asyncio.to_thread(run))
            processes = await asyncio.to_thread(running_site)
            if is_deaf:
                monkeypatch.setattr(command, "_PATIENCE_S", 0.0)
                processes[-1].suspend()
            limit.reschedule(0)
    try:
        assert await asyncio.to_thread(has_returned.wait, GENEROUS_S)
        assert survivors([each.pid for each in processes]) == []
    finally:
        for process in filter(is_alive, processes):
            process.kill()
    assert ('"node-stopped"' in Path("runs/run-a/events.jsonl").read_text()) != is_deaf


async def test_a_cancellation_that_its_task_has_yet_to_meet_ends_the_call() -> None:
    async def run() -> None:
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            p2pcodistill.run_site(**KEYS)

    await asyncio.wait([task := asyncio.create_task(run())])
    assert task.cancelled()


@pytest.mark.parametrize(
    "call",
    [
        "async def main(): run()\nasyncio.run(main())",
        "asyncio.run(asyncio.to_thread(run))",
        "with ThreadPoolExecutor() as pool: pool.submit(run).result()",
    ],
    ids=["coroutine", "to_thread", "pool"],
)
def test_one_ctrl_c_ends_the_site_and_its_caller(call: str) -> None:
    code = "import asyncio, p2pcodistill\nfrom concurrent.futures import ThreadPoolExecutor\n"
    code += f"run = lambda: p2pcodistill.run_site(**{KEYS})\n{call}"
    with subprocess.Popen([sys.executable, "-c", code], stderr=subprocess.PIPE, process_group=0) as caller:
        try:
            processes = running_site()
            os.killpg(caller.pid, signal.SIGINT)  # as a terminal does
            _, said = caller.communicate(timeout=GENEROUS_S)
        finally:
            caller.kill()
    assert said.endswith(b"KeyboardInterrupt\n"), said.decode()
    assert [*filter(is_alive, processes)] == []
