"""Real sites whose first attempt goes wrong, and which are started again."""

import signal

import pytest
from helpers.ports import free_ports

TRAIN = """
import os, pathlib, sys, traceback, torch, p2pcodistill
def train(*_):
    model = torch.nn.Sequential(torch.nn.Linear(2, 2))
    def validate(model):
        return model(torch.ones(2, 2)).square().mean()
    codistiller = p2pcodistill.join(model, validate=validate, num_steps=20)
    mistake = pathlib.Path("mistake").read_text() if p2pcodistill.site().name == "berlin" else ""
    for step in range(20):
        if step == 3 and mistake == "caught":
            return print("out of memory")
        if step == 3 and mistake == "exits":
            os._exit(0)
        if step == 3 and mistake == "known":
            try:
                codistiller.loss("no logits", None)
            except Exception:  # as Hydra does
                sys.exit(traceback.format_exc())
        model.zero_grad()
        validate(model).backward()
        with torch.no_grad():
            for weight in model.parameters():
                weight -= 0.01 * weight.grad
        codistiller.step()
    codistiller.finish()
if __name__ == "__main__" and pathlib.Path("mistake").read_text() != "never joins":
    train()
"""
SPAWN = """
import os, torch.distributed as dist, torch.multiprocessing as mp, train
def work(rank):
    os.environ["MASTER_PORT"] = "%d"
    dist.init_process_group("gloo", rank=rank, world_size=1)
    train.train()
    dist.destroy_process_group()
if __name__ == "__main__":
    mp.spawn(work)
"""
AVERAGING = {"averaging_share": "auto", "weight": 0.0, "wait_s": 600.0}


@pytest.fixture
def mistake(sites, monkeypatch):
    monkeypatch.chdir(sites.folder)
    (sites.folder / "train.py").write_text(TRAIN)
    (file := sites.folder / "mistake").touch()
    return file


async def test_a_neighbour_waits_through_all_attempts_that_leave_no_result(sites, mistake):
    berlin, lagos = sites.make("berlin", "lagos", group={"script": "train.py"}, codistillation=AVERAGING)
    await lagos.start()
    await lagos.until("group-joined")
    attempts = [
        ("never joins", 2, "never joined"),
        ("caught", 2, "no result"),
        ("exits", 2, "no result"),
        ("known", 2, "instead of logits"),
    ]
    for number, (what, status, told) in enumerate(attempts, 1):
        mistake.write_text(what)
        (output := berlin.folder / "berlin.log").write_text("")
        await berlin.start()
        assert await berlin.wait() == status and told in output.read_text(), berlin.log()
        assert len(berlin.all("group-started")) == number
        assert not (berlin.run_folder / "kept-model.safetensors").exists()
        assert not lagos.all("peer-disconnected", has_finished=True)
    mistake.write_text("")
    await berlin.start()
    assert (await berlin.wait(), await lagos.wait()) == (0, 0), berlin.log() + lagos.log()
    assert (berlin.run_folder / "kept-model.safetensors").exists()


async def test_a_script_that_spawns_its_ranks_is_told_so_and_then_trains_in_the_same_folder(sites, mistake):
    (sites.folder / "spawn.py").write_text(SPAWN % free_ports(1)[0])
    (site,) = sites.make("berlin", peers=[], group={"script": "spawn.py", "num_ranks": 2})
    await site.start()
    assert "--ranks 1" in (await site.until("worker-warned"))["why"]
    site.kill(signal.SIGINT)
    assert await site.wait() == 130
    await site.start("--ranks", "1")
    assert await site.wait() == 0, site.log()
    await site.start("--ranks", "2")
    assert await site.wait() == 2 and "another configuration" in site.log()
