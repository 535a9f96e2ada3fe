"""A failure shows its cause, and no way out of the block leaves a process."""

import asyncio
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import psutil
import pytest
from helpers.living import is_alive, survivors
from helpers.patience import GENEROUS_S

from p2pcodistill import testing
from p2pcodistill.errors import ConfigError, FolderInUseError, GroupError
from p2pcodistill.simulation.forking.template import Template
from p2pcodistill.testing.watched import WatchedSite

STUBBORN = """
import os, signal, subprocess, sys, time
from pathlib import Path
signal.signal(signal.SIGTERM, signal.SIG_IGN)
signal.signal(signal.SIGINT, signal.SIG_IGN)
if "--fail" in sys.argv:
    {}["labels"]
child = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(3600)"], start_new_session=True)
Path(sys.argv[1], f"{os.getpid()} {child.pid}").touch()
time.sleep(3600)
"""
FAILING = {"flags": "-- --fail"}


@pytest.fixture(autouse=True)
def _in_a_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(STUBBORN)
    Path("pids").mkdir()


def stubborn(sites: object = 2, flags: str = ""):
    return testing.sites("train.py", sites, folder=".", flags=[*flags.split(), "--", Path("pids").absolute()])


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(GENEROUS_S):
        while not condition():  # noqa: ASYNC110 - other processes tell nobody
            await asyncio.sleep(0.02)


def noted() -> list[int]:
    return [int(pid) for file in Path("pids").iterdir() for pid in file.name.split()]


async def processes_of(sites: testing.Sites, num_ranks: int) -> list[psutil.Process]:
    """Once so many ranks run, each with a child: all processes of the sites."""
    await until(lambda: len(noted()) == 2 * num_ranks)
    nodes = [psutil.Process(site.node.process.pid) for site in sites.values()]
    found = [*nodes, *(each for site in sites.values() for each in site.node.descendants())]
    assert {*noted()} < {each.pid for each in found}
    return found


async def test_leaving_the_block_ends_ranks_that_ignore_signals_and_their_children() -> None:
    async with stubborn({"berlin": {"flags": "--ranks 2"}, "lima": {}}) as sites:
        processes = await processes_of(sites, 3)
        with pytest.raises(FolderInUseError):
            async with stubborn():
                pass
    assert [*filter(is_alive, processes)] == []


async def test_a_timeout_ends_a_node_that_stands_still_and_says_where_the_sites_were() -> None:
    with pytest.raises(TimeoutError) as raised:
        async with asyncio.timeout(None) as limit, stubborn() as sites:
            processes = await processes_of(sites, 2)
            processes[0].suspend()
            limit.reschedule(0)
            await sites.finished()
    assert [*filter(is_alive, processes)] == []
    (note,) = raised.value.__cause__.__notes__
    assert "lagos was at step 0 (starting)" in note
    assert note.count(f'File "{Path.cwd() / "train.py"}", line 10 in <module>') == 2, note


SHARED_LOOP = """
import asyncio, signal, time, pytest, pytest_asyncio, p2pcodistill
from pathlib import Path

def stubborn(folder):
    return p2pcodistill.testing.sites("train.py", 1, folder=folder, flags=["--", Path("pids").absolute()])

async def time_out(sites, num_launches):
    while len([*Path("pids").iterdir()]) < num_launches:
        await asyncio.sleep(0.02)
    signal.setitimer(signal.ITIMER_REAL, 0.2)  # brings the plugin's alarm forward
    await sites.finished()

@pytest.mark.asyncio(loop_scope="module")
async def test_own_sites():
    async with stubborn("first") as sites:
        await time_out(sites, 1)

def test_they_are_gone_without_their_loop():
    assert not any(Path("/proc", pid).exists() for pid in next(Path("pids").iterdir()).name.split())

@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared():
    async with stubborn("second") as sites:
        yield sites

def test_fixture(shared): ...

@pytest.mark.asyncio
async def test_sites_of_a_fixture(shared):
    await time_out(shared, 2)

@pytest.mark.asyncio
async def test_they_serve_another_loop(shared):
    await shared["berlin"].kill()
    await shared["berlin"].start("-- --fail")
    assert "KeyError" in (await shared["berlin"].ended()).cause
"""


@pytest.mark.skipif(sys.platform != "linux", reason="only forks show their stacks")
def test_pytest_timeout_shows_the_stacks_and_ends_the_sites_of_its_test_but_not_those_of_a_fixture() -> None:
    Path("test_sites.py").write_text(SHARED_LOOP)
    command = [sys.executable, "-m", "pytest", "--tb=short", f"--timeout={GENEROUS_S}", "-rN"]
    output = subprocess.run(command, stdout=subprocess.PIPE, text=True).stdout
    assert "2 failed, 3 passed" in output and output.count("Failed: Timeout") == 2, output
    assert output.count("berlin was at step 0") == output.count('train.py", line 10 in <module>') == 2, output


@pytest.mark.parametrize(
    ("event", "advice"),
    [("teacher_swapped", "'teacher-swapped'?"), ("OuterStepped", "did you mean"), ("x", "jsonl")],
)
async def test_an_unknown_event_is_refused_at_once(event: str, advice: str) -> None:
    with pytest.raises(ConfigError) as raised:
        await WatchedSite("berlin", Path("node.log"), Path("run")).until(event)
    assert advice in str(raised.value)


async def test_a_cancellation_of_the_tidying_leaves_nothing_either() -> None:
    processes = list[psutil.Process]()

    async def leave() -> None:
        async with stubborn() as sites:
            processes.extend(await processes_of(sites, 2))
            processes[0].suspend()
            asyncio.get_running_loop().call_soon(task.cancel)

    await asyncio.wait([task := asyncio.create_task(leave())])
    assert task.cancelled()
    await until(lambda: not any(map(is_alive, processes)))


async def test_a_cancellation_while_the_nodes_start_ends_them() -> None:
    async def enter() -> None:
        async with stubborn():
            pytest.fail("the nodes were to be cancelled before they listen")

    task = asyncio.create_task(enter())
    await until(Path("sites/nodes/lagos/node.log").exists)
    nodes = [
        each
        for each in psutil.Process().children()
        if is_alive(each) and "--die-with-parent" in each.cmdline()
    ]
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled() and nodes
    assert [*filter(is_alive, nodes)] == []


@pytest.mark.skipif(sys.platform != "linux", reason="the kernel's parent-death signal")
async def test_the_sites_end_with_a_test_that_is_killed() -> None:
    code = f"""
import asyncio, p2pcodistill
async def main():
    async with p2pcodistill.testing.sites("train.py", folder=".", flags=["--", {str(Path.cwd() / "pids")!r}]) as sites:
        await sites.finished()
asyncio.run(main())
"""
    with subprocess.Popen([sys.executable, "-c", code]) as test:  # noqa: ASYNC220
        try:
            await until(lambda: len(noted()) == 4)
            below = psutil.Process(test.pid).children(recursive=True)
        finally:
            test.kill()
    assert survivors([*(each.pid for each in below), *noted()]) == []


async def test_any_wait_ends_with_the_traceback_of_a_site_that_fails() -> None:
    with pytest.raises(GroupError, match=r"(?s)site lima .*Traceback.*KeyError: 'labels'") as raised:
        async with stubborn({"berlin": {}, "lima": FAILING}) as sites:
            await sites["berlin"].reaches(step=1)
    assert f'File "{Path.cwd() / "train.py"}"' in str(raised.value), "the user's file, not its mirror"
    assert str(raised.value).count("KeyError") == 1


async def test_a_failure_that_no_wait_has_met_is_raised_when_the_block_ends() -> None:
    with pytest.raises(GroupError, match="KeyError"):
        async with stubborn({"lima": FAILING}) as sites:
            await until(lambda: sites["lima"].status)


async def test_an_awaited_failure_is_a_result_and_each_start_has_its_own_cause() -> None:
    async with stubborn(["lima"]) as sites:
        lima, processes = sites["lima"], await processes_of(sites, 1)
        with pytest.raises(GroupError, match="is running"):
            await lima.start()
        await lima.kill()
        assert [*filter(is_alive, processes)] == []
        with pytest.raises(GroupError, match="SIGKILL before kill"):
            await lima.kill()
        await lima.start("-- --fail")
        failed = await lima.ended()
        assert (failed.status, failed.has_finished) == (3, False) and "KeyError: 'labels'" in failed.cause
        assert [each["event"] for each in failed.events].count("node-started") == 2
        assert await sites.finished() == {"lima": failed}
        with pytest.raises(GroupError, match="before step 5"):
            await lima.reaches(step=5)
        await lima.start()
        assert "KeyError" not in (await lima.stop()).cause


@pytest.mark.parametrize(
    ("script", "settings", "message"),
    [("trian.py", {}, "trian.py"), ("train.py", {"topolgy": "ring"}, "did you mean 'topology'")],
)
async def test_what_a_node_refuses_is_raised_before_the_block(
    script: str, settings: dict, message: str
) -> None:
    with pytest.raises(GroupError, match=message):
        async with testing.sites(script, folder=".", **settings):
            pytest.fail("the block has begun")


@pytest.mark.skipif(sys.platform != "linux", reason="nothing is forked elsewhere")
async def test_later_blocks_reuse_the_template_of_their_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    async def templates_of(sites: dict) -> list[Template]:
        async with testing.sites("train.py", sites, folder=".", flags="--check") as running:
            return [site.node.template for site in running.values()]

    usual, other = await templates_of({"berlin": {}, "lima": {"environment": {"HF_HOME": "cache"}}})
    monkeypatch.setenv("PYTEST_CURRENT_TEST", "the next one")
    assert usual is not other and await templates_of({"berlin": {}}) == [usual]
    other.close()
    (renewed,) = await templates_of({"berlin": {"environment": {"HF_HOME": "cache"}}})
    assert renewed.is_running and not other.is_running


async def test_scripts_read_the_project_and_write_for_themselves() -> None:
    Path("data.txt").write_text("rows")
    Path("train.py").write_text(
        "import sys, tempfile; open(tempfile.gettempdir() + '/shard', 'x')\n"
        "open('out.txt', 'x').write(open('data.txt').read() + sys.argv[1])"
    )
    own = {name: {"flags": ["--", name]} for name in ("berlin", "lima")}
    async with testing.sites("train.py", own, folder=".") as sites:
        results = await asyncio.gather(*(site.ended() for site in sites.values()))
    assert all("never joined" in result.cause for result in results)
    assert [(site.working_folder / "out.txt").read_text() for site in sites.values()] == [
        "rowsberlin",
        "rowslima",
    ]
    assert not Path("out.txt").exists()
