"""Real sites with `--average --wait`, which differ in length, seed, class weights and ranks."""

import json

import pytest

TRAIN = """
import gc, json, os, torch, p2pcodistill
site, rank = p2pcodistill.site(), int(os.environ.get("RANK", 0))
torch.manual_seed(site.number)
model = trained = torch.nn.Linear(8, 1)
model.criterion = torch.nn.BCEWithLogitsLoss(pos_weight=torch.tensor([1.0 + site.number]))
if int(os.environ.get("WORLD_SIZE", 1)) > 1:
    torch.distributed.init_process_group("gloo")
    trained = torch.nn.parallel.DistributedDataParallel(model)
def loss_of(model, rows):
    return torch.nn.functional.binary_cross_entropy_with_logits(model(rows), (rows.sum(1, True) > 0).float())
held_out, num_steps = torch.randn(200, 8), [300, 120][site.number]
codistiller = p2pcodistill.join(trained, validate=lambda model: loss_of(model, held_out), num_steps=num_steps)
torch.manual_seed(10 + rank)
for step in range(num_steps):
    model.zero_grad()
    loss_of(trained, torch.randn(16, 8)).backward()
    with torch.no_grad():
        for weight in model.parameters():
            weight -= 0.1 * weight.grad
    codistiller.step()
    if step % 2 == rank:  # each rank calls it alone
        codistiller.metrics()
codistiller.finish()
(site.folder / f"metrics-{rank}.json").write_text(json.dumps(codistiller.metrics()))
kept = {"weight": model.weight.tolist(), "pos_weight": model.criterion.pos_weight.item()}
(site.folder / f"rank-{rank}.json").write_text(json.dumps(kept))
codistiller.close()
if torch.distributed.is_initialized():
    del codistiller, trained
    gc.collect()
    torch.distributed.destroy_process_group()
"""


@pytest.mark.smoke("averaging")
async def test_a_short_site_waits_for_a_long_one_that_starts_late(sites, monkeypatch):
    monkeypatch.chdir(sites.folder)
    (sites.folder / "train.py").write_text(TRAIN)
    berlin, lagos = sites.make("berlin", "lagos", group={"script": "train.py"})
    flags = "--average", "--wait", "600", "--set", "codistillation.min_exchanges=30"
    await lagos.start(*flags, "--set", "group.num_ranks=2")
    await lagos.until("teachers-awaited")
    await berlin.start(*flags)
    assert (await berlin.wait(), await lagos.wait()) == (0, 0), berlin.log() + lagos.log()
    assert min(each["step"] for site in (berlin, lagos) for each in site.all("weights-adopted")) <= 24
    for site, length, their_length in ((berlin, 300, 120), (lagos, 120, 300)):
        means = [each for each in site.all("weights-averaged") if each["chosen_by"] == "rule"]
        # Some 17 exchanges follow the common start. A neighbour's next checkpoint can overtake every second one.
        assert len(means) >= 8
        assert all(abs(each["step"] / length - each["teacher_step"] / their_length) < 0.1 for each in means)
        assert not any(each["given_up"] for each in site.all("wait-ended"))
        assert site.all("final-mean-tried")[0]["teachers"]
    first, second = (json.loads((lagos.run_folder / f"rank-{rank}.json").read_text()) for rank in (0, 1))
    assert first == second and first["pos_weight"] == 2.0
    first, second = (json.loads((lagos.run_folder / f"metrics-{rank}.json").read_text()) for rank in (0, 1))
    assert first["averaging_steps"] == second["averaging_steps"] == len(lagos.all("weights-averaged"))
    assert first["waiting_seconds"] > 0 and first.keys() - second.keys() <= {"sent_bytes", "received_bytes"}


async def test_two_ranks_agree_on_exchanges_that_are_put_off(sites, monkeypatch):
    monkeypatch.chdir(sites.folder)
    no_link_is_quick = "from p2pcodistill.core.codistill import backpressure\nbackpressure.QUICK_S = 0\n"
    (sites.folder / "train.py").write_text(no_link_is_quick + TRAIN)
    berlin, lagos = sites.make("berlin", "lagos", group={"script": "train.py"})
    await berlin.start("--average", "--wait", "600", "--set", "group.num_ranks=2")
    await lagos.start("--average", "--wait", "600")
    assert (await berlin.wait(), await lagos.wait()) == (0, 0), berlin.log() + lagos.log()
    for site in (berlin, lagos):
        assert len(site.all("frame-published")) >= 15 and site.all("weights-averaged")
        assert not any(each["given_up"] for each in site.all("wait-ended"))
    assert len({(berlin.run_folder / f"rank-{rank}.json").read_text() for rank in (0, 1)}) == 1
