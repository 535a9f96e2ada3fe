"""Real sites whose script is started again after its run has finished: by the user, or alone for its baseline."""

import asyncio
import io
import json
import os
import signal
import sys

import pytest
from helpers.patience import while_working
from helpers.ports import free_ports

from p2pcodistill.cards.card import rounded
from p2pcodistill.core.config.site import JOB_KEY_VARIABLE, NODE_VARIABLE
from p2pcodistill.core.group.job.key import JobKey
from p2pcodistill.report.federation import read_overview
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.runs import report_runs
from p2pcodistill.report.terminal.status import SiteStatus

TRAIN = """
import pathlib, sys, time, torch, p2pcodistill
site = p2pcodistill.site()
torch.manual_seed(site.seed)
model = torch.nn.Linear(8, 2)
rows = torch.randn(2000, 8)
labels = (rows.sum(1) > 0).long()
own = slice(4, 1000) if site.number else slice(4)
def loss_of(model, part=slice(1000, None)):
    return torch.nn.functional.cross_entropy(model(rows[part]), labels[part])
codistiller = p2pcodistill.join(model, validate=loss_of, weight=own.stop, num_steps=20)
saved = pathlib.Path(f"{site.name}.pt")
if saved.exists() and "--resume" in sys.argv:
    codistiller.load_state_dict(torch.load(saved)["codistiller"])
while codistiller.skip_published_steps() < 20:
    model.zero_grad()
    loss_of(model, own).backward()
    with torch.no_grad():
        for weight in model.parameters():
            weight -= 0.5 * weight.grad
    codistiller.step()
    time.sleep(0.1)
codistiller.finish()
torch.save({"model": model.state_dict(), "codistiller": codistiller.state_dict()}, saved)
(site.folder / "site.txt").write_text(f"{site.name} {site.number} {site.num_sites} {site.seed}")
"""
WAYS = {
    "averaging": {"codistillation": {"averaging_share": "auto", "weight": 0.0}},
    "global model": {"global_model": {"own_model_share": 0.0}},
}


async def finished_pair(sites, monkeypatch, way, *arguments, **keys):
    monkeypatch.chdir(sites.folder)
    (sites.folder / "train.py").write_text(TRAIN)
    group = {"script": "train.py", "script_arguments": [*arguments]}
    berlin, lagos = sites.make("berlin", "lagos", group=group, **WAYS[way])
    berlin.set(**keys)
    await sites.start_together(berlin, lagos)
    assert (await berlin.wait(), await lagos.wait()) == (0, 0), berlin.log() + lagos.log()
    return berlin


@pytest.mark.in_ci("averaging")
@pytest.mark.parametrize("way", WAYS)
async def test_a_folder_that_0_6_0_has_finished_refuses_step_0_and_keeps_all(sites, monkeypatch, way):
    berlin = await finished_pair(sites, monkeypatch, way)
    record = berlin.run_folder / "store" / "site.json"
    record.write_text(
        json.dumps({k: v for k, v in json.loads(record.read_text()).items() if k != "finished_with"})
    )
    model, before = (
        (sites.folder / "berlin.pt").read_bytes(),
        SiteHistory.read(berlin.run_folder / "events.jsonl"),
    )
    for num_refusals in (1, 2):
        await berlin.start()
        assert await berlin.wait() == 2, berlin.log()
        said = (sites.folder / "berlin.log").read_text()
        assert said.count(f"p2pcodistill node {berlin.file} --run test-2\n") == num_refusals
    assert (sites.folder / "berlin.pt").read_bytes() == model
    lines = (berlin.run_folder / "events.jsonl").read_text().splitlines(keepends=True)
    reworded = [line.replace("would inherit", "would take") for line in lines]
    as_of_0_7_0 = [line for line in lines if "training-refused" not in line]
    assert reworded != lines != as_of_0_7_0
    for log in (lines, reworded, as_of_0_7_0):
        (sites.folder / "events.jsonl").write_text("".join(log))
        after = SiteHistory.read(sites.folder / "events.jsonl")
        assert (after.reached_end, after.evaluations) == (True, before.evaluations)
        assert after.state.state == "finished"
    assert "--run test-2" in SiteStatus.read(berlin.run_folder).state.failure


async def test_what_a_refused_script_has_saved_on_its_way_out_is_refused_too(sites, monkeypatch):
    berlin = await finished_pair(sites, monkeypatch, "averaging", "--resume")
    (sites.folder / "berlin.pt").unlink()
    saving = """
    try:
        codistiller.step()
    finally:
        torch.save({"codistiller": codistiller.state_dict()}, saved)"""
    (sites.folder / "train.py").write_text(TRAIN.replace("\n    codistiller.step()", saving))
    for is_resumed in (False, True):
        await berlin.start()
        assert await berlin.wait() == 2, berlin.log()
        assert ("resumes a start" in (sites.folder / "berlin.log").read_text()) == is_resumed


@pytest.mark.soak
async def test_the_last_screen_tells_of_training_from_before_a_change(sites, monkeypatch):
    berlin = await finished_pair(sites, monkeypatch, "averaging", "--resume")
    berlin.set(linger_s=0.0)
    command = f"  p2pcodistill node {berlin.file} --run test-2\n"
    for script, num_told in ((TRAIN, 0), (TRAIN.replace("0.5", "0.1").replace(" < 20", " < 22"), 1)):
        (sites.folder / "train.py").write_text(script)
        await berlin.start()
        assert await berlin.wait() == 0, berlin.log()
        said = (sites.folder / "berlin.log").read_text()
        assert said.count("arguments changed at this site") == said.count(command) == num_told


async def test_a_job_is_refused_and_its_node_waits_for_another(sites):
    (sites.folder / "train.py").write_text(TRAIN)
    address = f"tcp://127.0.0.1:{free_ports(1)[0]}"
    berlin, _ = sites.make("berlin", "lagos", job={"listen": address}, linger_s=0.0)
    JobKey.of(berlin.identity, run="test", site="berlin").save(sites.folder / "job.key")
    told = {
        JOB_KEY_VARIABLE: "job.key",
        NODE_VARIABLE: address,
        "P2PCODISTILL_SITE_NUMBER": "0",
        "P2PCODISTILL_NUM_SITES": "2",
    }

    async def launch():
        await berlin.start()
        job = await asyncio.create_subprocess_exec(
            sys.executable,
            "train.py",
            cwd=sites.folder,
            env=os.environ | told,
            stderr=asyncio.subprocess.PIPE,
        )
        return (await job.communicate())[1].decode(), job.returncode

    assert (await launch())[1] == 0, berlin.log()
    await berlin.wait()
    said, status = await launch()
    assert status and "--run test-2" in said
    await berlin.until("job-awaited", lambda record: "--run test-2" in record["why"])


@pytest.mark.in_ci("global model-True")
@pytest.mark.parametrize(("way", "is_asked_later"), [("averaging", False), ("global model", True)])
async def test_a_baseline_gives_the_verdict_and_changes_no_file(sites, monkeypatch, way, is_asked_later):
    """The script would resume from the model that the run has saved in the working folder, and then overwrite it."""
    berlin = await finished_pair(sites, monkeypatch, way, "--resume", trains_baseline=not is_asked_later)
    if is_asked_later:
        await berlin.start("--baseline")
        assert await berlin.wait() == 0, berlin.log()
        assert len(berlin.all("node-started")) == 1
    baseline = berlin.run_folder / "baseline"
    assert (
        (baseline / "site.txt").read_text() == (berlin.run_folder / "site.txt").read_text() == "berlin 0 2 0"
    )
    (lone,) = baseline.glob("mirror/**/berlin.pt")
    model = sites.folder / "berlin.pt"
    assert model.stat().st_mtime < (baseline / "config.json").stat().st_mtime
    assert model.read_bytes() != lone.read_bytes()
    report_runs([str(berlin.run_folder)], stream=(report := io.StringIO()))
    last_lines = "\n".join((sites.folder / "berlin.log").read_text().splitlines()[-10:])
    assert "kept-model.safetensors" in last_lines.partition("Use the run's model")[2].splitlines()[0]
    assert ("To measure the gain" in (sites.folder / "berlin.log").read_text()) == is_asked_later
    for text in (last_lines, report.getvalue(), (berlin.run_folder / "report.html").read_text()):
        assert "site berlin ended better" in text and "No site has published" not in text
        assert ("only holds if" in text) == is_asked_later


def members_in(folder):
    return read_overview(folder, SiteStatus.read(folder).state).members


async def test_a_gain_reaches_the_other_site_and_a_crash_has_its_exact_step(sites, monkeypatch):
    monkeypatch.chdir(sites.folder)
    script = TRAIN.replace(
        "    time.sleep(0.1)", "    assert site.number == 0 or codistiller.num_steps < 7 or not sys.argv[1:]"
    )
    script += "while site.folder.name == 'baseline' and not (site.folder / 'go').exists(): time.sleep(0.1)\n"
    (sites.folder / "train.py").write_text(script + "codistiller.log(val_loss=loss_of(model), num_rows=1000)")
    group, cards = {"script": "train.py", "max_restarts": 0}, {"fields": ["gain", "failure"]}
    berlin, lagos = sites.make(
        "berlin", "lagos", group=group, cards=cards, linger_s=600.0, **WAYS["averaging"]
    )
    averaging = WAYS["averaging"]["codistillation"]
    for site in (berlin, lagos):  # without waiting, one may end before it has learnt from the other
        site.set(trains_baseline=True, codistillation=averaging | {"wait_s": 600.0})
    await sites.start_together(berlin, lagos)
    for site in (berlin, lagos):
        await site.until("baseline-advanced")
    await berlin.reload()  # a SIGHUP is for the site's node, and does not end the lone one
    (berlin.run_folder / "baseline" / "go").touch()
    await berlin.until("figures-awaited")
    async with while_working():
        while members_in(lagos.run_folder)[0].card.is_pending:  # noqa: ASYNC110
            await asyncio.sleep(0.2)
    lagos.kill(signal.SIGINT)
    await lagos.until("node-stopping")
    lagos.kill(signal.SIGINT)
    assert (await berlin.wait(), await lagos.wait()) == (0, 130), berlin.log() + lagos.log()
    here, there = members_in(berlin.run_folder)[0], members_in(lagos.run_folder)[0]
    assert there.card.gain == rounded(here.card).gain and there.verdict
    assert here.evidence in dict(SiteStatus.read(berlin.run_folder).lines())["gain"]

    lagos.set(codistillation=averaging | {"wait_s": 0.0})
    lagos.set(run="crash", run_folder="crash", linger_s=0.0, group=group | {"script_arguments": ["--crash"]})
    await lagos.start()
    assert await lagos.wait() == 3, lagos.log()
    assert members_in(sites.folder / "crash")[1].failure == "failed at step 7 with AssertionError"
