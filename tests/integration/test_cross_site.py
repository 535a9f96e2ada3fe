"""Real sites with `--cross-site`: one consensus, and a table whose cells are what the saved files give."""

import asyncio
import json
import runpy
import signal

import pytest
import torch
from safetensors.torch import load_file

from p2pcodistill.cli.commands import main

TRAIN = """
import os, sys, torch, p2pcodistill
from safetensors.torch import save_file
from torch import nn

def network():
    return nn.Sequential(nn.Linear(4, 7), nn.BatchNorm1d(7), nn.ReLU(), nn.Linear(7, 2))

def loss_of(model, rows):
    return nn.functional.cross_entropy(model(rows), (rows[:, 0] > rows[:, 1]).long())

def score(model, number):
    rows = torch.randn(50, 4, generator=torch.Generator().manual_seed(number)) + number / 2
    return {"loss": loss_of(model, rows)}, len(rows)

if __name__ == "__main__":
    site, way = p2pcodistill.site(), "".join(sys.argv[1:])
    torch.manual_seed(site.only_tests)
    model = trained = network()
    if way:
        torch.distributed.init_process_group("gloo")
    if way == "ddp":
        trained = nn.parallel.DistributedDataParallel(model)
    if way == "fsdp":
        from torch.distributed.fsdp import fully_shard
        fully_shard(model)
    optimizer, held_out = torch.optim.SGD(model.parameters(), 0.1), torch.randn(50, 4)
    functions = {"validate": lambda model: loss_of(model, held_out), "test": lambda model: score(model, site.number)}
    has_data = way != "ddp" or torch.distributed.get_rank() == 0
    codistiller = p2pcodistill.join(trained, num_steps=24, **functions if has_data else {})
    torch.manual_seed(os.getpid())  # so a second launch would end with other weights
    for _ in range(0 if site.only_tests else 24):
        optimizer.zero_grad()
        loss_of(trained, torch.randn(16, 4) + site.number / 2).backward()
        optimizer.step()
        codistiller.step()
    codistiller.finish()
    state = {name: getattr(each, "full_tensor", each.clone)() for name, each in model.state_dict().items()}
    if os.environ.get("RANK", "0") == "0":
        save_file(state, site.folder / "model.safetensors")
    codistiller.close()
    if way:
        torch.distributed.barrier()
        os._exit(0)
"""


@pytest.fixture
def make(sites, monkeypatch):
    """Makes sites, of which the last only tests."""
    monkeypatch.chdir(sites.folder)
    (sites.folder / "train.py").write_text(TRAIN)

    def made(*names, **tables):
        *training, testing = sites.make(*names, group={"script": "train.py"}, **tables)
        testing.set(only_tests=True)
        for site in training:
            site.set_peer(testing.name, only_tests=True)
        return *training, testing

    return made


async def end(*made):
    for site in made:
        assert await site.wait() == 0, site.log()


@torch.no_grad()
def check_cells(made, files):
    """Each site has tested the models of these `files`, by their owners, under the same digests."""
    script, digests = runpy.run_path("train.py"), set()
    for number, site in enumerate(made):
        cells = {each["owner"]: each for each in site.all("model-tested")}
        assert cells.keys() == files.keys() and not site.all("model-not-tested"), site.log()
        for owner, cell in cells.items():
            model = script["network"]().eval()
            model.load_state_dict(load_file(files[owner]), strict=False)
            assert cell["figures"]["loss"] == pytest.approx(
                script["score"](model, number)[0]["loss"].item(), rel=1e-5
            )
        digests |= {(each["owner"], each["digest"]) for each in site.all("model-tested")}
    assert len(digests) == len(files)


def check_consensus_and_cells(made):
    files = {site.name: site.run_folder / "model.safetensors" for site in made[:-1]}
    paths = [site.run_folder / "consensus.safetensors" for site in made]
    assert len({path.read_bytes() for path in paths}) == 1
    states = [*map(load_file, files.values())]
    floats = [name for name, each in states[0].items() if each.is_floating_point()]
    torch.testing.assert_close(
        load_file(paths[0]), {name: sum(each[name] for each in states) / len(states) for name in floats}
    )
    check_cells(made, files | {"": paths[0]})


async def test_four_sites_on_a_ring_and_a_fifth_that_only_tests(make, capsys):
    *training, external = made = make(
        "a", "b", "c", "d", "external", topology="ring", cards={"fields": ["progress", "test"]}
    )
    for site, way in zip(training, ("ddp", "fsdp"), strict=False):
        site.set(group={"num_ranks": 2, "script_arguments": [way]})
    for site in training:
        await site.start("--average", "--wait", "600", "--cross-site")
    for site in training:
        await site.until("group-exited")  # nobody has waited for the fifth
    await external.start()
    await end(*made)
    check_consensus_and_cells(made)
    assert not training[0].all("peer-connected", peer="c") and not external.all("frame-published")
    tables = []
    for site in made:
        main(["status", str(site.run_folder), "--all", "--json"])
        tables.append(json.loads(capsys.readouterr().out)["cross_site"])
    assert tables == [tables[0]] * len(made) and "external" in str(tables[0])


async def test_a_site_that_is_killed_in_its_ending_keeps_the_weights_that_it_has_sent(make):
    first, late, external = made = make("a", "b", "external", cross_site=True)
    flags = "--average", "--set", "codistillation.final_average_wait_s=0"
    await asyncio.gather(first.start(*flags), external.start())
    await external.until("kept-weights-awaited", lambda record: record["members"] == ["b"])
    kept = load_file(first.run_folder / "cross-site" / "kept.safetensors")
    first.kill()
    await first.wait()
    assert not (first.run_folder / "model.safetensors").exists()
    await asyncio.gather(*(site.start(*flags, "--wait", "600") for site in (first, late)))
    await end(*made)
    torch.testing.assert_close(load_file(first.run_folder / "model.safetensors"), kept, rtol=0, atol=0)
    check_consensus_and_cells(made)


async def test_the_global_model_is_tested_at_all_members(make):
    made = make("a", "b", "external", cross_site=True, global_model={"weight": 1.0})
    await asyncio.gather(*(site.start() for site in made))
    await end(*made)
    check_cells(made, {"": made[0].run_folder / "model.safetensors"})
    (tested,) = made[-1].all("model-tested", kind="global")
    assert made[0].all("global-model-finished")[0]["digest"].startswith(tested["digest"])


async def test_a_stop_ends_the_wait_for_a_member_and_the_script_saves_its_model(make):
    site, *_ = make("a", "absent", "external", cross_site=True)
    await site.start()
    await site.until("kept-weights-awaited")
    site.kill(signal.SIGINT)
    await site.wait()
    kept = load_file(site.run_folder / "cross-site" / "kept.safetensors")
    torch.testing.assert_close(load_file(site.run_folder / "model.safetensors"), kept, rtol=0, atol=0)


async def test_sites_end_although_their_last_checkpoints_are_numbered_beyond_their_last_step(sites):
    """As after a restored best epoch and a final mean, in a run that has stopped early."""
    finish, again = "    codistiller.finish()", "    codistiller.publish(has_changed=True)\n"
    script = TRAIN.replace("num_steps=24", "num_steps=30").replace(finish, 2 * again + finish)
    (sites.folder / "train.py").write_text(script)
    made = sites.make("a", "b", cross_site=True, group={"script": "train.py"})
    await asyncio.gather(*(site.start("--wait", "600") for site in made))
    await end(*made)
    assert all(site.all("model-tested", kind="member") for site in made)
