"""Two unlike hospitals end with one model of their tables. One trains as a job of two ranks, which the test launches."""

from __future__ import annotations

import asyncio
import os
import sys
import tomllib

import numpy as np
import pandas as pd
import pytest
from helpers.patience import GENEROUS_S
from helpers.ports import free_ports
from safetensors.torch import load_file

from p2pcodistill import load_table_model
from p2pcodistill.cli import main
from p2pcodistill.training.tasks.table.statistics import mean_and_deviation


def patients(num_rows: int, mean_age: float) -> pd.DataFrame:
    age = np.random.default_rng(num_rows).normal(mean_age, 6, num_rows).round(2)
    return pd.DataFrame({"age": age, "ward": "adults", "label": (age > 50).astype(int)})


async def test_a_job_and_a_node_end_with_one_model_that_scales_as_on_pooled_data(sites, tmp_path):
    frames = {"berlin": patients(160, 60), "tokyo": patients(80, 38)}
    berlin, tokyo = sites.make(*frames, global_model={})
    for site, form in (
        (berlin, {}),
        (tokyo, {"sep": ";", "decimal": ",", "columns": ["label", "ward", "age"]}),
    ):
        frames[site.name].to_csv(data := tmp_path / f"{site.name}.csv", index=False, **form)
        task = {"name": "table", "data": [str(data)], "classes": [0, 1], "num_buckets": 16}
        training = {"num_steps": 60, "learning_rate": 0.1}
        site.write(tomllib.loads(site.file.read_text()) | {"task": task, "training": training})
    job_port, master_port = free_ports(2)
    berlin.set(job={"listen": f"tcp://127.0.0.1:{job_port}"})
    assert main(["job", str(berlin.file)]) == 2, "it has not been told where its node is"
    assert main(["node", str(berlin.file), "--job-key", str(tmp_path / "berlin.job")]) == 0
    await berlin.start()
    await tokyo.start()
    await berlin.until("job-awaited")

    environment = os.environ | {
        "P2PCODISTILL_NODE": f"tcp://127.0.0.1:{job_port}",
        "P2PCODISTILL_JOB_KEY": str(tmp_path / "berlin.job"),
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(master_port),
        "WORLD_SIZE": "2",
        "GLOO_SOCKET_IFNAME": "lo",
    }
    command = (sys.executable, "-m", "p2pcodistill", "job", str(berlin.file))
    ranks = [
        await asyncio.create_subprocess_exec(*command, env=environment | {"RANK": rank}) for rank in "01"
    ]
    async with asyncio.timeout(3 * GENEROUS_S):
        assert [await rank.wait() for rank in ranks] == [0, 0]
    assert [await berlin.wait(), await tokyo.wait()] == [0, 0]

    job_folder = berlin.run_folder.with_name("test-berlin-job")
    own, theirs = (folder / "model" / "model.safetensors" for folder in (job_folder, tokyo.run_folder))
    assert own.read_bytes() == theirs.read_bytes()
    pooled = pd.concat(frames.values())
    mean, deviation = mean_and_deviation(load_file(own)["moments"])
    assert [*mean, *deviation] == pytest.approx([pooled["age"].mean(), pooled["age"].std()], rel=0.05)
    assert (load_table_model(job_folder).predict(pooled).astype(int) == pooled["label"]).mean() > 0.93
    assert [
        warning
        for warning in tokyo.all("worker-warned")
        if "'age'" in str(warning) and "berlin" in str(warning)
    ]


@pytest.mark.in_ci("global")
@pytest.mark.parametrize(
    "way",
    [{"codistillation": {"wait_s": 600.0, "burn_in_steps": 0}}, {"global_model": {}}],
    ids=["codistilled", "global"],
)
async def test_a_later_baseline_does_not_wait_for_a_peer_that_has_left(sites, tmp_path, way):
    berlin, tokyo = sites.make("berlin", "tokyo", linger_s=600.0, **way)
    for site, num_rows in ((berlin, 160), (tokyo, 80)):
        patients(num_rows, 50).to_csv(data := tmp_path / f"{site.name}.csv", index=False)
        task = {"name": "table", "data": [str(data)], "classes": [0, 1]}
        site.write(tomllib.loads(site.file.read_text()) | {"task": task, "training": {"num_steps": 20}})
    await sites.start_together(berlin, tokyo)
    assert [await berlin.wait(), await tokyo.wait()] == [0, 0], berlin.log()
    await berlin.start("--baseline")
    assert await berlin.wait() == 0, berlin.log()
    assert "lone" in berlin.all("models-compared")[-1]["losses"]
