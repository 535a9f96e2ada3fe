"""In each way and with each loop, a new process finds the reported figures in the file that a real site has written.

The scripts' habits are drawn from a seed. TESTS_SEED=1 draws others.
"""

import asyncio
import json
import os
import random
import sys
import tomllib
from collections import Counter
from pathlib import Path

import pytest
import torch
from helpers.monai_support import needs_monai
from helpers.patience import while_working
from safetensors.torch import load_file

SCRIPT = Path(__file__).with_name("habitual_training.py")
EXAMPLE = Path(__file__).parents[2] / "examples" / "monai_segmentation.py"
WAYS = {"codistil": [], "average": ["--average"], "global": ["--set", "global_model.wait_s=600"]}
HABITS = ["moving-average", "compiling", "lora", "early-stopping", "divergence", "destroying-test"]
LOOPS = dict.fromkeys(["plain", "lightning", "trainer", "monai"], HABITS) | {"task": ["moving-average"]}
IN_CI = {
    "plain": "average",
    "lightning": "codistil",
    "trainer": "global",
    "monai": "average",
    "task": "average",
}
"""With the usual seed, these have every habit. The other combinations are left to `make soak`."""


def draw_cases(seed):
    """Each loop has each of its habits in one way or two."""
    draw = random.Random(seed)
    for loop, possible in LOOPS.items():
        # A built-in task refuses a moving average of a global model.
        allowed = [way for way in WAYS if (loop, way) != ("task", "global")]
        ways = {habit: draw.sample(allowed, draw.choice([1, 1, 2])) for habit in possible}
        for way in WAYS:
            habits = [habit for habit in possible if way in ways[habit]]
            marks = [needs_monai] * (loop == "monai")
            marks += [pytest.mark.soak] * (way != IN_CI[loop])
            yield pytest.param(loop, way, habits, id="+".join([loop, way, *habits]), marks=marks)


@pytest.fixture(autouse=True)
def in_own_folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


async def last_line_of(*arguments):
    process = await asyncio.create_subprocess_exec(sys.executable, *arguments, stdout=asyncio.subprocess.PIPE)
    async with while_working():
        output, _ = await process.communicate()
    assert process.returncode == 0
    return output.decode().strip().rpartition("\n")[2]


async def run(made, *flags):
    for site in made:
        await site.start("--wait", "600", "--set", "group.max_restarts=0", *flags)
    return [await site.wait() for site in made]


def give_script(site, script, *arguments):
    table = tomllib.loads(site.file.read_text())
    group = {"script": str(script), "script_arguments": [*map(str, arguments)]}
    site.write({key: table[key] for key in ("name", "run", "listen", "peers")} | {"group": group})


def sound_files(folder):
    """How many models of each kind have finite weights. Their steps and epochs may differ between two trainings."""
    found = Counter()
    for file in (*folder.glob("*.pt"), *folder.rglob("*.ckpt"), *folder.rglob("model.safetensors")):
        saved = load_file(file) if file.suffix == ".safetensors" else torch.load(file)
        kind = "".join(each for each in str(file.relative_to(folder)) if each.isalpha() and each != "v")
        found[kind] += all(each.isfinite().all() for each in saved.get("state_dict", saved).values())
    return +found


@pytest.mark.parametrize(("loop", "way", "habits"), [*draw_cases(int(os.environ.get("TESTS_SEED", "0")))])
async def test_the_file_has_the_reported_figures(sites, loop, way, habits):
    berlin, _ = made = sites.make("berlin", "tokyo")
    for site in made:
        if loop == "task":
            site.set(training={"num_steps": 20, "learning_rate": 0.03, "average_decay": 0.7 * len(habits)})
        else:
            give_script(site, SCRIPT, "train", loop, site.name, sites.folder / site.name, *habits)
    statuses = await run(made, *WAYS[way], *["--cross-site"] * (loop != "task"))
    has_failed = "divergence" in habits and "has not recovered" in (sites.folder / "berlin.log").read_text()
    lacks_result = not (berlin.run_folder / "kept-model.safetensors").exists() and "divergence" in habits
    assert statuses == [2 if has_failed or lacks_result else 0, 0], "\n".join(site.log() for site in made)

    for site in made:
        found = json.loads(await last_line_of(SCRIPT, "score", loop, site.name, site.run_folder, *habits))
        tested = {each["kind"]: each["figures"]["loss"] for each in site.all("model-tested")}
        if "kept" not in found:
            assert "divergence" in habits and site is berlin and way != "global" and "own" not in tested
            assert any("diverged" in each["why"] for each in site.all("worker-warned"))
            continue
        kept = {name: pytest.approx(figure, rel=1e-4) for name, figure in found["kept"].items()}
        assert site.all("evaluated")[-1]["val_loss"] == kept["validation"]
        if loop == "task":
            continue
        assert tested["global" if way == "global" else "own"] == kept["test"]
        if "consensus" in found or (way == "average" and "divergence" not in habits):
            assert tested["consensus"] == pytest.approx(found["consensus"]["test"], rel=1e-4)
        if loop != "lightning":  # whose module keeps the last weights, and not the best
            assert json.loads((sites.folder / site.name / "last-loss.json").read_text()) == kept["validation"]

    if loop != "task":
        await last_line_of(SCRIPT, "without", loop, "berlin", sites.folder / "without", *habits)
        assert Counter() < sound_files(sites.folder / "without") <= sound_files(sites.folder / "berlin")


@needs_monai
async def test_the_example_with_monai_loads_the_model_that_it_has_tested(sites):
    berlin, _ = made = sites.make("berlin", "tokyo")
    for site in made:
        give_script(site, EXAMPLE, "--epochs", 10)
    assert await run(made, "--average") == [0, 0], berlin.log()
    assert berlin.all("weights-averaged") and "Warning:" not in berlin.log(), berlin.log()
    dice = berlin.all("model-tested")[0]["figures"]["dice"]
    assert dice > 0.3 and (await last_line_of(EXAMPLE, "--load", berlin.run_folder)).endswith(f"{dice:.4f}")
