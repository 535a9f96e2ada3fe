"""A site whose ranks the test launches, as a user would, beside a site whose node launches its own."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path
from typing import Any

import psutil
import pytest
from helpers.patience import while_working
from helpers.wording import Naming
from integration.conftest import Site, Sites, free_ports

from p2pcodistill.cli import commands as cli
from p2pcodistill.core.node.workers.group_process import log_tail
from p2pcodistill.errors import NamespaceError
from p2pcodistill.simulation.processes.namespaces import SiteNetwork, require_namespaces

SCRIPT = Path(__file__).with_name("job_training.py")


class Pair:
    """Berlin, which takes jobs, and tokyo, which runs the same script with one rank."""

    def __init__(self, sites: Sites) -> None:
        self.berlin, self.tokyo = sites.make("berlin", "tokyo")
        self.job_port, self.master_port = free_ports(2)
        self.folder, self.key = sites.folder / "job", sites.folder / "berlin.job"
        self.processes: list[asyncio.subprocess.Process] = []
        for folder in (self.folder, sites.folder / "tokyo"):
            folder.mkdir()
        self.berlin.set(job={"listen": f"tcp://127.0.0.1:{self.job_port}"})
        self.tokyo.set(group={"script": str(SCRIPT), "script_arguments": [str(sites.folder / "tokyo")]})
        assert cli.main(["node", str(self.berlin.file), "--job-key", str(self.key)]) == 0

    async def run(
        self, *command: str, host: str = "127.0.0.1", **variables: str
    ) -> asyncio.subprocess.Process:
        job = {"P2PCODISTILL_NODE": f"tcp://{host}:{self.job_port}", "P2PCODISTILL_JOB_KEY": str(self.key)}
        environment = os.environ | job | variables
        with (self.folder / "output").open("ab") as log:
            self.processes.append(
                await asyncio.create_subprocess_exec(*command, env=environment, stdout=log, stderr=log)
            )
        return self.processes[-1]

    async def launch(self, num_ranks: int) -> list[asyncio.subprocess.Process]:
        """Ranks on this machine, with what a launcher would tell them."""
        meeting = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(*free_ports(1)), "GLOO_SOCKET_IFNAME": "lo"}
        command = (sys.executable, str(SCRIPT), str(self.folder))
        return [
            await self.run(*command, RANK=str(rank), WORLD_SIZE=str(num_ranks), **meeting)
            for rank in range(num_ranks)
        ]

    async def statuses(self, processes: Sequence[asyncio.subprocess.Process]) -> list[int]:
        async with while_working():
            return [await process.wait() for process in processes]

    def output(self) -> str:
        return (self.folder / "output").read_text()

    def steps(self, rank: int) -> list[Any]:
        lines = (self.folder / f"rank-{rank}.jsonl").read_text().split("\n")[:-1]
        return [json.loads(line) for line in lines]

    async def learn_from_each_other(self, num_launches: int) -> None:
        """Wait until berlin has had that many launches, and each site has swapped in what the other has published since."""
        try:
            joined = await self.berlin.until("group-joined", count=num_launches)
            for teacher, student in ((self.berlin, self.tokyo), (self.tokyo, self.berlin)):
                await _taught(teacher, student, joined["time_unix_s"])
        except AssertionError as error:
            raise AssertionError(f"{error}\n--- the job\n{self.output()[-3000:]}") from None

    async def finish(self, job: Sequence[asyncio.subprocess.Process]) -> None:
        (self.folder / "finish").touch()
        assert await self.statuses(job) == [0] * len(job), self.output()
        last_step = self.steps(0)[-1][1]
        await self.tokyo.until("teacher-swapped", lambda swap: swap["teacher_step"] == last_step)
        (self.folder.parent / "tokyo" / "finish").touch()
        assert [await self.berlin.wait(), await self.tokyo.wait()] == [0, 0]


async def _taught(teacher: Site, student: Site, since_s: float) -> None:
    """With a delta frame, which shows that the chain goes on."""
    frame = await teacher.until(
        "frame-published", lambda r: r["time_unix_s"] > since_s and r["kind"] == "delta"
    )
    version = (frame["incarnation"], frame["step"])
    await student.until("teacher-swapped", lambda r: (r["incarnation"], r["teacher_step"]) >= version)


def kill_tree(pid: int) -> None:
    with contextlib.suppress(psutil.NoSuchProcess):
        top = psutil.Process(pid)
        for process in [top, *top.children(recursive=True)]:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()


@pytest.fixture
async def pair(sites: Sites, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Pair]:
    monkeypatch.setenv("TMPDIR", str(tmp_path))  # for what killed ranks leave
    made = Pair(sites)
    yield made
    for process in made.processes:
        if process.returncode is None:
            kill_tree(process.pid)
            await process.wait()


async def test_a_job_teaches_and_learns_outlives_its_node_and_admits_no_second_one(pair, capsys):
    berlin = pair.berlin
    await berlin.start()
    await pair.tokyo.start()
    await berlin.until("job-awaited")
    assert cli.main(["status", str(berlin.run_folder)]) == 0
    assert capsys.readouterr().out == Naming("waits", "job", f"tcp://127.0.0.1:{pair.job_port}")
    job = await pair.launch(2)
    await pair.learn_from_each_other(1)

    berlin.kill()
    await berlin.wait()
    await berlin.start()
    await pair.learn_from_each_other(2)

    assert await pair.statuses(await pair.launch(1)) == [1]
    assert "Traceback" not in pair.output()
    assert log_tail(pair.folder / "output", max_lines=1) == Naming("refuses", "another job", "berlin")

    await pair.finish(job)
    assert [step[1:] for step in pair.steps(0)] == [step[1:] for step in pair.steps(1)]
    assert len({json.dumps(step[2]) for step in pair.steps(1)}) > 2
    assert berlin.all("teacher-refused") == [] and pair.tokyo.all("refused") == []
    assert [refused["reason"] for refused in berlin.all("refused")] == ["job"]
    assert not list(pair.folder.parent.glob("p2pcodistill-outbox-*"))


@pytest.mark.soak
async def test_two_ranks_and_one_teach_each_other_in_fragments_also_after_the_node_is_killed(pair):
    berlin, tokyo = pair.berlin, pair.tokyo
    (pair.folder.parent / "in-fragments").touch()
    await berlin.start()
    await tokyo.start()
    job = await pair.launch(2)
    await pair.learn_from_each_other(1)
    berlin.kill()
    await berlin.wait()
    await berlin.start()
    await pair.learn_from_each_other(2)
    await pair.finish(job)
    assert [step[1:] for step in pair.steps(0)] == [step[1:] for step in pair.steps(1)]
    first_step = tokyo.all("frame-published")[0]["step"]
    assert len(tokyo.all("frame-published", step=first_step)) > 2
    assert not [
        each for site in (berlin, tokyo) for kind in ("teacher-refused", "refused") for each in site.all(kind)
    ]


@pytest.fixture
def machines() -> Iterator[SiteNetwork]:
    """One for both nodes, and two for the job."""
    try:
        require_namespaces()
    except NamespaceError as error:
        pytest.skip(str(error))
    network = SiteNetwork(["nodes", "first", "second"])
    try:
        network.open(dict.fromkeys([("nodes", "first"), ("first", "second")], (None, None)))
        for machine, device in (("first", "to-2"), ("second", "to-1")):  # gloo asks a device for its address
            ip(network, machine, "addr", "add", f"{host_of(network, machine)}/32", "dev", device)
        yield network
    finally:
        network.close()


def host_of(network: SiteNetwork, machine: str) -> str:
    return network.addresses[machine].removeprefix("tcp://").partition(":")[0]


def ip(network: SiteNetwork, machine: str, *arguments: str) -> None:
    subprocess.run([*network.command_prefix(machine), "ip", *arguments], check=True)


@pytest.mark.soak
@pytest.mark.timeout(1800)
async def test_four_ranks_on_two_machines_go_on_whoever_is_killed(machines, pair):
    berlin, nodes_host = pair.berlin, host_of(machines, "nodes")
    berlin.set(job={"listen": f"tcp://{nodes_host}:{pair.job_port}"})
    # The job's machines cannot see the nodes' run folders.
    hiding = ("sh", "-c", f'mount -t tmpfs none {berlin.run_folder.parent} && exec "$@"', "sh")

    async def start(site: Site) -> None:
        node = (sys.executable, "-m", "p2pcodistill", "node", str(site.file))
        await site.start(command=(*machines.command_prefix("nodes"), *node))

    async def launch() -> list[asyncio.subprocess.Process]:
        torchrun = (sys.executable, "-m", "torch.distributed.run", "--nnodes", "2", "--nproc-per-node", "2")
        master = ("--master-addr", host_of(machines, "first"), "--master-port", str(*free_ports(1)))
        return [
            await pair.run(
                *(*machines.command_prefix(machine), *hiding, *torchrun, *master, "--node-rank", str(index)),
                *(str(SCRIPT), str(pair.folder)),
                host=nodes_host,
                GLOO_SOCKET_IFNAME=device,
            )
            for index, (machine, device) in enumerate((("first", "to-2"), ("second", "to-1")))
        ]

    for site in (berlin, pair.tokyo):
        await start(site)
    await berlin.until("job-awaited")
    job = await launch()
    await pair.learn_from_each_other(1)

    for num_launches, rank in ((2, 0), (3, 3)):
        os.kill(pair.steps(rank)[-1][0], signal.SIGKILL)
        assert all(await pair.statuses(job)), "the other ranks end by themselves"
        job = await launch()
        await pair.learn_from_each_other(num_launches)

    berlin.kill()
    await berlin.wait()
    await start(berlin)
    await pair.learn_from_each_other(4)
    assert all(torchrun.returncode is None for torchrun in job)

    # A machine that dies closes no connection.
    ip(machines, "first", "route", "replace", "blackhole", f"{nodes_host}/32")
    kill_tree(job[0].pid)
    assert all(await pair.statuses(job))
    await berlin.until("job-awaited", lambda record: "silent" in record["why"])
    ip(machines, "first", "route", "replace", f"{nodes_host}/32", "dev", "to-0")
    job = await launch()
    await pair.learn_from_each_other(5)

    berlin.kill(signal.SIGTERM)
    assert await pair.statuses(job) == [0, 0] and await berlin.wait() == 128 + signal.SIGTERM
    *_, (_, stopped_step, _) = before = pair.steps(0)
    await start(berlin)
    job = await launch()
    await pair.learn_from_each_other(6)
    assert pair.steps(0)[len(before)][1] == stopped_step + 1

    await pair.finish(job)
    assert berlin.all("teacher-refused") == [] and pair.tokyo.all("teacher-refused") == []
    first, *others = (launches_of(pair.steps(rank)) for rank in range(4))
    for launches in others:
        for ours, theirs in zip(first, launches, strict=True):
            num_common = min(len(ours), len(theirs))  # one may have been killed a step before the other
            assert ours[:num_common] == theirs[:num_common] and ours[num_common - 1][1]


def launches_of(steps: Sequence[Any]) -> list[list[Any]]:
    """A rank's steps with their teachers, for each of its processes."""
    launches: dict[int, list[Any]] = {}
    for pid, *seen in steps:
        launches.setdefault(pid, []).append(seen)
    return list(launches.values())
