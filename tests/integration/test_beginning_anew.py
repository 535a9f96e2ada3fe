"""A real site is stopped, and begins at step 0 again while its neighbour waits."""

import asyncio
import json
import os
import signal
import sys

import pytest
from helpers.ports import free_ports

from p2pcodistill.core.group.job.key import JobKey

TRAIN = """
import pathlib, signal, sys, time, torch, p2pcodistill
site = p2pcodistill.site()
def pause_at(name):
    if site.name == "berlin" and pathlib.Path(name).exists():
        while pathlib.Path(name).exists() and not codistiller.has_stop_request():
            time.sleep(0.05)
torch.manual_seed(0)
model, rows = torch.nn.Linear(4, 2), torch.randn(16, 4)
codistiller = p2pcodistill.join(model, validate=lambda model: model(rows).square().mean(), num_steps=40, weight=1)
if "--saves" in sys.argv:
    codistiller.state_dict()
for step in range(40):
    model.zero_grad()
    logits = model(rows)
    (logits.square().mean() + codistiller.loss(logits, rows)).backward()
    pause_at(f"before-{step}")
    for weight in model.parameters():
        weight.data -= 0.05 * weight.grad
    codistiller.step()
    if codistiller.stop_requested:
        break
codistiller.finish()
"""
AVERAGING = {"codistillation": {"averaging_share": "auto", "weight": 0.0, "wait_s": 600.0}}
GLOBAL = {"global_model": {"own_model_share": 0.0}, "codistillation": {"exchange_interval_steps": 5}}


async def stopped_pair(sites, monkeypatch, number, keys, *arguments):
    monkeypatch.chdir(sites.folder)
    (sites.folder / "train.py").write_text(TRAIN)
    (sites.folder / "before-22").touch()
    group = {"script": "train.py", "script_arguments": [*arguments]}
    berlin, lagos = sites.make("berlin", "lagos", group=group, linger_s=5.0, **keys)
    await sites.start_together(berlin, lagos)
    await berlin.until("frame-published", lambda record: record["step"] >= 19)
    berlin.kill(number)
    await berlin.wait()
    (sites.folder / "before-22").unlink()
    (sites.folder / "berlin.log").write_text("")
    return berlin, lagos


@pytest.mark.in_ci("changed")
@pytest.mark.parametrize(
    ("number", "is_changed", "arguments", "why"),
    [
        pytest.param(signal.SIGINT, False, ["--saves"], "after Ctrl-C", id="Ctrl-C"),
        pytest.param(signal.SIGTERM, True, [], "another script", id="changed"),
        pytest.param(signal.SIGTERM, False, [], "", id="SIGTERM"),
    ],
)
async def test_a_site_that_corrects_something_hears_before_its_first_step_what_comes_back(
    sites, monkeypatch, number, is_changed, arguments, why
):
    berlin, lagos = await stopped_pair(sites, monkeypatch, number, AVERAGING, *arguments)
    (sites.folder / "train.py").write_text(TRAIN + "# corrected" * is_changed)
    if why:
        (sites.folder / "before-0").touch()
    await berlin.start()
    if why:
        assert (await berlin.until("earlier-training-ahead"))["holders"] == ["lagos"]
        (sites.folder / "before-0").unlink()
    assert (await berlin.wait(), await lagos.wait()) == (0, 0), berlin.log() + lagos.log()
    here, there = ((sites.folder / f"{name}.log").read_text() for name in ("berlin", "lagos"))
    assert why in here and ("come back from lagos" in here) == bool(why)
    assert ("arguments changed" in here) == is_changed and ("restart at berlin" in there) == bool(why)
    assert (here.count("--run test-2"), there.count("--run test-2")) == ((2, 1) if why else (0, 0))


async def test_a_global_model_refuses_step_0_after_ctrl_c(sites, monkeypatch):
    berlin, _ = await stopped_pair(sites, monkeypatch, signal.SIGINT, GLOBAL)
    await berlin.start()
    assert await berlin.wait() == 2, berlin.log()
    said = (sites.folder / "berlin.log").read_text()
    assert "Ctrl-C" in said and "--run test-2" in said


async def test_a_changed_script_hears_that_the_global_model_keeps_what_has_crashed(sites, monkeypatch):
    berlin, lagos = await stopped_pair(sites, monkeypatch, signal.SIGKILL, GLOBAL)
    (sites.folder / "train.py").write_text(TRAIN + "# corrected")
    (sites.folder / "before-0").touch()
    await berlin.start()
    await berlin.until("earlier-training-ahead")
    (sites.folder / "before-0").unlink()
    assert await berlin.wait() == 0 and await lagos.wait() == 0, berlin.log() + lagos.log()
    assert "come back from the global model" in (sites.folder / "berlin.log").read_text()


async def test_ctrl_c_at_a_job_counts_too(sites):
    interrupted = TRAIN.replace(
        'pause_at(f"before-{step}")', "step == 9 and signal.raise_signal(signal.SIGINT)"
    )
    (sites.folder / "job.py").write_text(interrupted)
    address = f"tcp://127.0.0.1:{free_ports(1)[0]}"
    berlin, _ = sites.make("berlin", "lagos", job={"listen": address})
    JobKey.of(berlin.identity, run="test", site="berlin").save(sites.folder / "job.key")
    told = {"JOB_KEY": "job.key", "NODE": address, "SITE_NUMBER": "0", "NUM_SITES": "2"}
    environment = os.environ | {f"P2PCODISTILL_{name}": value for name, value in told.items()}
    await berlin.start()
    job = await asyncio.create_subprocess_exec(sys.executable, "job.py", cwd=sites.folder, env=environment)
    assert await job.wait() != 0
    await berlin.until("job-awaited", lambda record: "KeyboardInterrupt" in record["why"])
    berlin.kill(signal.SIGTERM)
    await berlin.wait()
    assert json.loads((berlin.run_folder / "store" / "site.json").read_text())["attempts"]["was_interrupted"]
