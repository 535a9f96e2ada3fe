"""Real sites whose script is started again after its run has finished."""

import json

import pytest

from p2pcodistill.report.history import SiteHistory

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


async def finished_pair(sites, monkeypatch, way, **keys):
    monkeypatch.chdir(sites.folder)
    (sites.folder / "train.py").write_text(TRAIN)
    berlin, lagos = sites.make("berlin", "lagos", group={"script": "train.py"}, **WAYS[way])
    berlin.set(**keys)
    await sites.start_together(berlin, lagos)
    assert (await berlin.wait(), await lagos.wait()) == (0, 0), berlin.log() + lagos.log()
    return berlin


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
    after = SiteHistory.read(berlin.run_folder / "events.jsonl")
    assert (after.reached_end, after.evaluations) == (True, before.evaluations)
