"""Masked sums at real nodes: of scripts and jobs, for a head, and for an evaluation."""

import asyncio
import json
import os
import re
import sys
import tomllib
from pathlib import Path

import pytest
from helpers.patience import GENEROUS_S, while_working
from helpers.ports import free_ports
from helpers.tiny_models import save_encoder, write_rows
from helpers.wording import Naming

from p2pcodistill.cli import commands as cli

SCRIPT = Path(__file__).with_name("summing_script.py")


@pytest.mark.smoke("sums")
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
    async with while_working():  # the screen follows the event log with a delay
        while "waits for tokyo" not in (sites.folder / "berlin.log").read_text():  # noqa: ASYNC110
            await asyncio.sleep(0.05)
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
    assert (sites.folder / "berlin.log").read_text() == Naming(
        "waits for tokyo", "sum 'count'", "without a limit"
    )


async def test_a_site_that_fails_after_a_sum_still_sends_its_part_over_a_slow_link(sites):
    """As when all sites refuse a fit: the slow one has the total first."""
    script = sites.folder / "refusing.py"
    script.write_text(
        "import os, torch, p2pcodistill\n"
        "p2pcodistill.join(torch.nn.Linear(1, 1), weight=10).sum('ones', torch.ones(80_000, dtype=torch.float64))\n"
        "os._exit(1)\n"
    )
    berlin, tokyo = sites.make("berlin", "tokyo", sums={}, linger_s=30.0)
    tokyo.set(max_upload_mbit=1.0)
    for site in (berlin, tokyo):
        site.set(group={"script": str(script), "max_restarts": 0})
        await site.start()

    assert await tokyo.wait() != 0
    assert await berlin.wait() != 0
    assert [taken["members"] for taken in berlin.all("sum-taken")] == [["berlin", "tokyo"]]


async def test_sites_get_a_head_without_a_step_and_then_evaluate_it_together(sites):
    task = {
        "name": "text-classification",
        "pretrained": str(save_encoder(sites.folder / "base")),
        "classes": [*"abc"],
    }
    made = sites.make("berlin", "tokyo")
    for site, labels in zip(made, ("ab", "c"), strict=True):
        rows = [{"text": f"{label * 5} {row}", "label": label} for row in range(40) for label in labels]
        data = [str(write_rows(sites.folder / f"{site.name}.jsonl", rows))]
        table = tomllib.loads(site.file.read_text())
        site.write(
            table
            | {"task": task | {"data": data}, "training": {"num_steps": 0}, "sums": {}, "global_model": {}}
        )
        await site.start()
    assert [await site.wait() for site in made] == [0, 0], made[0].log()
    assert len({(site.run_folder / "model" / "adapter_model.safetensors").read_bytes() for site in made}) == 1

    for site in made:
        await site.start("--evaluate", str(site.run_folder), str(sites.folder / f"{site.name}.jsonl"))
    assert [await site.wait() for site in made] == [0, 0], made[0].log()
    berlin, tokyo = (json.loads((site.run_folder / "evaluation.json").read_text()) for site in made)
    assert (
        berlin["all_sites"] == tokyo["all_sites"] and berlin["all_sites"]["metrics"]["accuracy"]["value"] == 1
    )
    assert re.search(r"rows +120 +40\n", (sites.folder / "tokyo.log").read_text())
    assert not any(site.all("frame-published") for site in made)
