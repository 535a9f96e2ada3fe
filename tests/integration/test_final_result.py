"""Real sites at which something fails during or after `finish()`."""

import sys

import pytest

TRAIN = """
import os, pathlib, signal, torch, p2pcodistill
site, mistake = p2pcodistill.site(), pathlib.Path("mistake").read_text()
torch.manual_seed(0)
model = torch.nn.Linear(2, 2)
inputs = torch.full((2, 2), 1.0 + site.number)
def validate(model):
    return model(inputs).square().mean()
codistiller = p2pcodistill.join(model, validate=validate, num_steps=20)
checkpoint = site.folder / "checkpoint.pt"
if mistake == "resumes" and checkpoint.exists():
    weights, state = torch.load(checkpoint)
    model.load_state_dict(weights), codistiller.load_state_dict(state)
while codistiller.num_steps < 20:
    model.zero_grad()
    validate(model).backward()
    for weight in model.parameters():
        weight.data -= (float("nan") if mistake == "diverges" else 0.01) * weight.grad
    codistiller.step()
    if mistake == "raises" and codistiller.num_steps == 15:
        torch.save((model.state_dict(), codistiller.state_dict()), checkpoint)
    if mistake == "resumes":
        model.bias.data += 1  # as other random numbers would
    if mistake == "node fails" and codistiller.num_steps == 5:
        pathlib.Path("disk fails").touch()
        while not codistiller.has_stop_request():
            pass
codistiller.finish()
if site.name == "berlin" and mistake == "is killed":
    os.kill(os.getpid(), signal.SIGKILL)
if site.name == "berlin" and mistake == "raises":
    try:
        raise ConnectionError("the upload has failed")
    finally:
        codistiller.close()
torch.save(model.state_dict(), f"{site.name}.pt")
"""
LOGGING = """
import logging, torch, p2pcodistill
model = torch.nn.Linear(2, 2)
codistiller = p2pcodistill.join(model, num_steps=20)
try:
    for step in codistiller.updates():
        if step == 5:
            if open("mistake").read() == "breaks":
                break
            raise MemoryError
        model.bias.data += 1
        codistiller.step()
except Exception:
    logging.exception("training has failed")
codistiller.finish()
"""
FAILING_NODE = """
import os, sys
from p2pcodistill.cli import main
from p2pcodistill.core.node.site import SiteRuntime
tick = SiteRuntime.tick
async def fail(site):
    if os.path.exists("disk fails"):
        raise OSError(28, "No space left on device")
    await tick(site)
SiteRuntime.tick = fail
sys.exit(main(sys.argv[1:]))
"""
AVERAGING = {"averaging_share": "auto", "weight": 0.0, "wait_s": 600.0}


@pytest.fixture
def mistake(sites, monkeypatch):
    monkeypatch.chdir(sites.folder)
    (sites.folder / "train.py").write_text(TRAIN)
    return sites.folder / "mistake"


async def test_an_error_after_finish_leaves_the_result_and_only_the_last_lines_run_again(sites, mistake):
    mistake.write_text("raises")
    berlin, lagos = sites.make("berlin", "lagos", group={"script": "train.py"}, codistillation=AVERAGING)
    await berlin.start()
    await berlin.until("teachers-awaited")  # it has made its burn-in without a connection
    await lagos.start()
    assert (await berlin.wait(), await lagos.wait()) == (2, 0), berlin.log() + lagos.log()
    assert "the upload has failed" in berlin.log() and "its result is safe" in berlin.log()
    assert len(berlin.all("group-started")) == 1
    result = (kept := berlin.run_folder / "kept-model.safetensors").read_bytes()
    mistake.write_text("")
    await berlin.start()
    assert await berlin.wait() == 2 and "has finished before" in berlin.log()
    mistake.write_text("resumes")
    await berlin.start("--set", "linger_s=0")
    assert await berlin.wait() == 0, berlin.log()
    assert (sites.folder / "berlin.pt").exists() and kept.read_bytes() == result
    assert "replaced-model.safetensors" in berlin.log().rpartition("its result is unchanged")[2]


@pytest.mark.parametrize(
    ("what", "told"), [("is killed", "its result is safe"), ("diverges", "has diverged")]
)
async def test_a_killed_script_and_one_without_a_result_end_with_2(sites, mistake, what, told):
    mistake.write_text(what)
    (site,) = sites.make("berlin", peers=[], group={"script": "train.py"})
    await site.start()
    assert await site.wait() == 2 and told in site.log(), site.log()
    assert len(site.all("group-started")) == 1


async def test_a_logged_error_is_no_finish_and_a_break_is_one_that_lacks_steps(sites, mistake):
    (sites.folder / "train.py").write_text(LOGGING)
    mistake.write_text("raises")
    (site,) = sites.make("berlin", peers=[], group={"script": "train.py"})
    await site.start()
    assert await site.wait() == 2, site.log()
    assert "interrupted-model" in site.log().rpartition("MemoryError has ended")[2], site.log()
    assert [each.name for each in site.run_folder.glob("*.safetensors")] == ["interrupted-model.safetensors"]
    mistake.write_text("breaks")
    await site.start()
    assert await site.wait() == 0 and "15 steps are missing" in site.log(), site.log()


async def test_a_node_that_cannot_go_on_lets_a_script_without_checkpoints_finish(sites, mistake):
    mistake.write_text("node fails")
    (site,) = sites.make("berlin", peers=[], group={"script": "train.py", "stop_grace_s": 0.001})
    await site.start(command=(sys.executable, "-c", FAILING_NODE, "node", str(site.file)))
    assert await site.wait() == 2 and "is full" in site.log(), site.log()
    assert (site.run_folder / "kept-model.safetensors").exists() and (sites.folder / "berlin.pt").exists()
