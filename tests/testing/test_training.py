"""Sites that train: the manual's page under pytest and xdist, a site that stays down, and a built-in task."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from helpers.patience import exit_status, while_working
from integration.conftest import ENDLESS, TINY, write_text

from p2pcodistill import testing

ROOT = Path(__file__).parents[2]


@pytest.fixture(autouse=True)
def _in_a_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    shutil.copy(ROOT / "examples/restarts.py", "train.py")


def test_the_tests_of_the_manual_pass_side_by_side() -> None:
    page = (ROOT / "docs/how-to/testing.md").read_text()
    (code,) = re.findall(r"^```python\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)
    Path("test_page.py").write_text(code)
    flags = (
        "-n 2 -W error -o asyncio_default_fixture_loop_scope=function --basetemp temporary --junit-xml ran"
    )
    command = [sys.executable, "-m", "pytest", *flags.split()]
    with subprocess.Popen(command) as tests:
        try:
            assert exit_status(tests) == 0
        finally:
            tests.kill()
    assert 'skipped="0" tests="2"' in Path("ran").read_text()


async def test_sites_begin_together_and_do_not_wait_for_one_that_stays_down() -> None:
    gate = Path("gate").absolute()
    waiting = f"import os, time\nwhile 'IS_LATE' in os.environ and not os.path.exists({str(gate)!r}): time.sleep(0.01)\n"
    endless = "\n    while 'IS_LATE' in os.environ and codistiller.num_steps == 300: time.sleep(1)"
    script = Path("train.py").read_text().replace("codistiller.step()", f"codistiller.step(){endless}")
    Path("train.py").write_text(waiting + script)
    own = {"berlin": {}, "lima": {"environment": {"IS_LATE": 1}}}
    async with while_working(), testing.sites("train.py", own, folder=".") as sites:
        berlin, lima = sites.values()
        await berlin.until("group-joined")
        gate.touch()
        await lima.reaches(step=50)
        await lima.kill()
        results = await sites.finished()
    assert [(each.status, each.has_finished) for each in results.values()] == [(143, True), (-9, False)]
    begun, joined = await berlin.until("training-started"), await lima.until("group-joined")
    assert begun["time_unix_s"] > joined["time_unix_s"]


async def test_a_built_in_task_resumes_in_a_later_block() -> None:
    write_text(Path("text.txt"), seed=0)
    keys = TINY | {"flags": "--data text.txt", "training": TINY["training"] | {"num_steps": ENDLESS}}
    async with while_working():
        async with testing.sites(None, folder=".", **keys) as sites:
            await sites["lagos"].until("teacher-swapped")
            await sites["lagos"].reaches(step=10)
            stopped = await sites["lagos"].stop()
        last = [each["step"] for each in stopped.events if each["event"] == "training-checkpointed"][-1]
        assert (stopped.status, stopped.has_finished) == (143, False)
        async with testing.sites(None, folder=".", **keys) as sites:
            resumed = await sites["lagos"].until("training-started", count=2)
            await sites["lagos"].until("teacher-swapped", lambda record: record["step"] > last)
    assert resumed["start_step"] == last
