"""Real nodes end with one global model: with a built-in task after a kill -9, and with scripts of several ranks."""

import json
import random
import tomllib
from pathlib import Path

import pytest
import torch

SCRIPT = Path(__file__).with_name("global_training.py")


def models_of(site) -> list[bytes]:
    return [path.read_bytes() for path in sorted(site.run_folder.glob("model/*.safetensors"))]


@pytest.mark.smoke("global model")
async def test_unequal_sites_on_a_star_end_alike_although_one_is_killed(sites):
    made = sites.make("berlin", "lagos", "tokyo")
    for site, num_rows, ill_share in zip(made, (600, 200, 100), (0.1, 0.5, 0.9), strict=True):
        draw, table = random.Random(num_rows), sites.folder / f"{site.name}.csv"
        labels = [draw.random() < ill_share for _ in range(num_rows)]
        table.write_text(
            "fever,label\n" + "".join(f"{draw.gauss(37 + 2 * ill, 1):.1f},{ill:d}\n" for ill in labels)
        )
        tables = {
            "topology": "star",
            "task": {"name": "table", "classes": [0, 1], "data": [str(table)]},
            "training": {"num_steps": 100},
            "codistillation": {"exchange_interval_steps": 10},
            "global_model": {},
        }
        site.write(tomllib.loads(site.file.read_text()) | tables)
        await site.start()
    berlin, _, tokyo = made
    ranks = await berlin.pause()  # so that nobody can finish
    await tokyo.until("frame-published")
    tokyo.kill()
    await tokyo.wait()
    for rank in ranks:
        rank.resume()
    await tokyo.start()
    for site in made:
        assert await site.wait() == 0, site.log()
    assert tokyo.all("frame-published", incarnation=2)[0]["kind"] == "delta"
    assert models_of(berlin) and all(models_of(site) == models_of(berlin) for site in made)
    described = json.loads((tokyo.run_folder / "model" / "global-model.json").read_text())
    assert {name: member["step"] for name, member in described["members"].items()} == {
        site.name: 100 for site in made
    }
    assert f"ends with the global model {described['digest']}" in (sites.folder / "berlin.log").read_text()
    assert tokyo.all("models-compared")[-1]["losses"]["own"] and (tokyo.run_folder / "own-model").is_dir()


@pytest.mark.in_ci("fsdp-plain")
@pytest.mark.parametrize(
    ("kinds", "size"),
    [
        pytest.param(("fsdp", "plain"), "small", id="fsdp-plain"),
        pytest.param(("ddp", "fsdp"), "small", id="ddp-fsdp", marks=pytest.mark.soak),
        pytest.param(("ddp", "fsdp"), "as-if-large", id="large", marks=pytest.mark.soak),
        pytest.param(("ddp", "fsdp"), "in-fragments", id="fragments"),
    ],
)
async def test_all_ranks_of_all_sites_end_with_the_same_weights(sites, kinds, size):
    made = sites.make("berlin", "tokyo", global_model={})
    num_steps = 100 if size == "in-fragments" else 40  # put off by a busy machine, its turns would be too few
    for index, (site, kind) in enumerate(zip(made, kinds, strict=True)):
        group = {
            "script": str(SCRIPT),
            "script_arguments": [kind, str(3 * index), str(num_steps + 30 * (1 - index)), size],
        }
        site.set(group=group | {"num_ranks": 1 if kind == "plain" else 2, "max_restarts": 0})
        await site.start()
    for site in made:
        assert await site.wait() == 0, site.log()
    states = [
        torch.load(path, weights_only=True) for site in made for path in site.run_folder.glob("rank-*.pt")
    ]
    assert len(states) == sum(1 if kind == "plain" else 2 for kind in kinds)
    assert all(torch.equal(state[name], tensor) for state in states for name, tensor in states[0].items())
    # Each site knows three classes. How late the turns of fragments come depends on the machine's load.
    assert (states[0]["predictions"] == torch.arange(6)).sum() >= (4 if size == "in-fragments" else 5)


async def test_a_newcomer_fetches_the_sum_of_pruned_steps_from_a_site_that_has_finished(sites):
    table = {"outer_optimizer": "nesterov", "density": 0.1}
    made = berlin, tokyo = sites.make(
        "berlin", "tokyo", global_model=table, codistillation={"exchange_interval_steps": 2}
    )
    for site, arguments in ((berlin, ["plain", "0", "60"]), (tokyo, ["plain", "3", "10"])):
        site.set(
            group={"script": str(SCRIPT), "script_arguments": arguments, "max_restarts": 0}, linger_s=600
        )
    berlin.set(global_model={"serves_checkpoints": True, "wait_s": 1})
    await berlin.start()
    await berlin.until("global-model-finished")
    tokyo.set(global_model={"wait_s": 5})
    await tokyo.start()
    await tokyo.wait()
    assert await berlin.wait() == 2 and "lacks the training of tokyo" in berlin.log()
    assert tokyo.all("sum-fetched", peer="berlin") and berlin.all("sum-served", peer="tokyo")
    assert len([*berlin.run_folder.glob("store/frames/*")]) < len(berlin.all("frame-published"))

    berlin.set(linger_s=0)
    await berlin.start()  # it adds the newcomer's steps to its stored sum
    assert await berlin.wait() == 0, berlin.log()
    ends = [site.all("global-model-finished")[-1] for site in made]
    assert ends[0]["digest"] == ends[1]["digest"] and ends[1]["steps"] == {"berlin": 60, "tokyo": 10}


@pytest.mark.soak
async def test_four_ranks_that_are_killed_between_two_fragments_go_on_as_three(sites):
    made = berlin, tokyo = sites.make(
        "berlin", "tokyo", global_model={}, codistillation={"exchange_interval_steps": 10}
    )
    for site, kind, first_class, num_ranks in ((berlin, "ddp", 0, 4), (tokyo, "plain", 3, 1)):
        arguments = [kind, str(first_class), "150", "in-fragments", *["dies"] * (site is berlin)]
        site.set(
            group={
                "script": str(SCRIPT),
                "script_arguments": arguments,
                "num_ranks": num_ranks,
                "max_restarts": 0,
            }
        )
        await site.start()
    assert await berlin.wait() != 0 and (berlin.run_folder / "has-died").exists(), berlin.log()
    berlin.set(group={"num_ranks": 3})
    await berlin.start()
    for site in made:
        assert await site.wait() == 0, site.log()
    states = [torch.load(path) for site in made for path in site.run_folder.glob("rank-*.pt")]
    assert len(states) == 3 + 1 and berlin.all("frame-published", incarnation=2)[0]["step"] > 40
    assert all(torch.equal(state[name], tensor) for state in states for name, tensor in states[0].items())
    assert (states[0]["predictions"] == torch.arange(6)).sum() >= 5
