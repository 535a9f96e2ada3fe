"""Masked sums at real nodes: a job of two ranks whose node is killed, and a launched script."""

import asyncio
import json
import os
import sys
from pathlib import Path

from patience import GENEROUS_S
from ports import free_ports

from p2pcodistill.cli import commands as cli

SCRIPT = Path(__file__).with_name("summing_script.py")


async def test_a_job_and_a_script_sum_although_a_node_is_killed(sites, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(sites.folder))
    berlin, tokyo = sites.make("berlin", "tokyo", sums={}, linger_s=5.0)
    job_port, master_port = free_ports(2)
    key = sites.folder / "berlin.job"
    berlin.set(job={"listen": f"tcp://127.0.0.1:{job_port}"})
    tokyo.set(group={"script": str(SCRIPT), "script_arguments": [str(sites.folder), "4"]})
    assert cli.main(["node", str(berlin.file), "--job-key", str(key)]) == 0
    environment = os.environ | {
        "P2PCODISTILL_NODE": f"tcp://127.0.0.1:{job_port}",
        "P2PCODISTILL_JOB_KEY": str(key),
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(master_port),
        "GLOO_SOCKET_IFNAME": "lo",
        "WORLD_SIZE": "2",
    }
    await berlin.start()
    command = sys.executable, str(SCRIPT), str(sites.folder), "1"
    job = [await asyncio.create_subprocess_exec(*command, env=environment | {"RANK": rank}) for rank in "01"]
    await berlin.until("sum-awaited")
    berlin.kill()
    await berlin.wait()
    await berlin.start()
    await tokyo.start()
    async with asyncio.timeout(2 * GENEROUS_S):
        assert [await rank.wait() for rank in job] == [0, 0]
    assert [await site.wait() for site in (berlin, tokyo)] == [0, 0], berlin.log() + tokyo.log()

    for name in ("1-0", "1-1", "4-0"):
        assert json.loads((sites.folder / f"{name}.json").read_text()) == [9, 2.0, 2.0]
    assert [taken["members"] for taken in tokyo.all("sum-taken")] == [["berlin", "tokyo"]] * 3
    assert (
        "waits for tokyo to add to the sum 'count', as too few" in (sites.folder / "berlin.log").read_text()
    )
