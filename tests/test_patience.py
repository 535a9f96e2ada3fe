"""A wait for real processes goes on while they work, and ends when they do not."""

import asyncio
import subprocess
import sys

import pytest
from helpers import patience
from helpers.patience import GENEROUS_S, LIMIT_S


@pytest.mark.parametrize(
    ("share", "idle_from_s", "end_s"),
    [(0.1, 0, GENEROUS_S), (0.1, 400, 400 + GENEROUS_S), (0.004, 9999, GENEROUS_S), (1.0, 9999, LIMIT_S)],
    ids=["stuck", "starved and then stuck", "an idle node", "endless"],
)
def test_when_a_wait_ends(share: float, idle_from_s: float, end_s: float) -> None:
    now_s = 0
    wait = patience.Patience(lambda: now_s, lambda: {7: share * min(now_s, idle_from_s)})
    while not wait.is_over():
        now_s += 1
    assert now_s == end_s + 1


def test_the_work_of_a_child_is_seen() -> None:
    code = "import time\nwhile time.process_time() < 0.1: pass\nprint(flush=True); input()"
    with subprocess.Popen(
        [sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as child:
        child.stdout.readline()
        assert patience.processor_times()[child.pid] > 0.05
        child.communicate(b"\n")


async def test_both_kinds_of_wait_end_with_the_patience(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(patience, "LIMIT_S", 0.03)
    monkeypatch.setattr(patience, "_LOOK_INTERVAL_S", 0.01)
    with pytest.raises(TimeoutError):
        async with patience.while_working():
            await asyncio.Event().wait()
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child, pytest.raises(subprocess.TimeoutExpired):  # noqa: ASYNC220
        patience.exit_status(child)
