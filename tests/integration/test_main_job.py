"""The README's command, the examples for several ranks and the paper's settings, at real nodes."""

from __future__ import annotations

import json
import re
import runpy
import shutil
import signal
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from helpers.readme import node_arguments
from helpers.tutorials import script_warnings

import p2pcodistill
from p2pcodistill.assembly.state import read_state
from p2pcodistill.report.site_result import site_warnings

ROOT = Path(__file__).parents[2]
NODE = (sys.executable, "-m", "p2pcodistill")
DDP = runpy.run_path(str(ROOT / "examples/ddp.py"))


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The folder of the sites, in which the commands find their files."""
    shutil.copytree(ROOT / "examples", tmp_path / "examples")
    shutil.copy(ROOT / "nodes/paper.toml", tmp_path)
    monkeypatch.chdir(tmp_path)


def command_in(page: Path, beginning: str) -> str:
    blocks = re.findall(r"(?ms)^```sh\n(.*?)^```$", page.read_text())
    return next(block for block in blocks if block.startswith(beginning)).replace("\\\n", " ")


def typed_at(site, made, command: str, *, num_ranks: int = 2) -> tuple[str, ...]:
    """Berlin's `command` with real addresses and identities, and so many ranks. Another site swaps names with Berlin."""
    places = {each.name: (each.port, each.identity.public) for each in made}
    return (*NODE, *node_arguments(command, site.name, places, num_ranks))


def make(sites, run: str, *names: str):
    """Sites that only use their keys and ports."""
    made = sites.make(*names)
    for site in made:
        site.follow(site.folder / "runs" / f"{run}-{site.name}")
    return made


async def end_without_a_warning(made) -> None:
    for site in made:
        assert await site.wait() == 0, site.log()
        state = read_state(site.run_folder / "events.jsonl")
        assert state.has_finished and site_warnings(state) == [] and not site.all("worker-warned"), site.log()
        for log in (site.folder / f"{site.name}.log", site.run_folder / "group.log"):
            assert "warning" not in log.read_text().replace(str(site.folder), "").lower(), site.log()


def result_of(site) -> torch.nn.Module:
    model = DDP["make_model"]()
    p2pcodistill.load_weights(model, site.run_folder)
    return model


@pytest.mark.parametrize(
    "flags", ["", pytest.param("--average", marks=pytest.mark.soak)], ids=["as-printed", "averaging"]
)
async def test_the_command_of_the_readme_at_three_sites_with_two_ranks_each(sites, flags: str) -> None:
    made = make(sites, "run", "berlin", "lagos", "lima")
    command = command_in(ROOT / "README.md", "p2pcodistill node").replace("--wait", f"{flags} --wait")
    for site in made:
        await site.start(command=typed_at(site, made, command))
    await end_without_a_warning(made)

    for number, site in enumerate(made):
        first_line = (site.folder / f"{site.name}.log").read_text().partition("\n")[0]
        assert first_line.endswith(f"{site.name} trains with 2 ranks on the CPU")
        state = read_state(site.run_folder / "events.jsonl")
        averaged = {name for name, teacher in state.learning.teachers.items() if teacher.has_given_weights}
        neighbours = {other.name for other in made} - {site.name}
        assert {each["teacher"] for each in site.all("teacher-swapped")} == neighbours
        assert averaged == (neighbours if flags else set())
        images, labels = DDP["load_data"](SimpleNamespace(number=number, num_sites=3))[2].tensors
        accuracy = (result_of(site)(images).argmax(dim=1) == labels).float().mean().item()
        assert (
            accuracy > 0.9 and f"test accuracy: {accuracy:.3f}" in (site.run_folder / "group.log").read_text()
        )


ON_PRETENDED_GPUS = f"""
import gc, json, os, runpy, sys
from types import SimpleNamespace

import torch._dynamo
import torch.distributed as dist

import p2pcodistill

sys.path.insert(0, {str(ROOT / "tests")!r})
from gpu.pretended import pretended_cuda

train = runpy.run_path("examples/ddp.py")["train"]
dist.init_process_group("gloo")
with pretended_cuda() as machine:
    torch.cuda.set_device(device := torch.device("cuda", int(os.environ["LOCAL_RANK"])))
    train(SimpleNamespace(lr=float(sys.argv[2]), steps=60, batch_size=16), device)
    gc.collect()
found = {{"launches": machine.num_launches, "intrusions": [*machine.intrusions]}}
(p2pcodistill.site().folder / f"gpu-{{dist.get_rank()}}.json").write_text(json.dumps(found))
dist.destroy_process_group()
"""


async def test_the_command_of_the_readme_on_pretended_gpus(sites) -> None:
    made = make(sites, "run", "berlin", "lagos", "lima")
    Path("pretending.py").write_text(ON_PRETENDED_GPUS)
    command = command_in(ROOT / "README.md", "p2pcodistill node").replace("examples/ddp.py", "pretending.py")
    for site in made:
        await site.start(command=typed_at(site, made, command))
    for number, site in enumerate(made):
        assert await site.wait() == 0, (site.run_folder / "group.log").read_text()
        assert len({each["teacher"] for each in site.all("teacher-swapped")}) == 2
        assert "delta" in {each["kind"] for each in site.all("frame-published")}
        first, second = (json.loads((site.run_folder / f"gpu-{rank}.json").read_text()) for rank in (0, 1))
        assert first["launches"]["p2pcodistill-send"] and second["launches"]["p2pcodistill-decode"]
        assert first["intrusions"] == second["intrusions"] == []
        images, labels = DDP["load_data"](SimpleNamespace(number=number, num_sites=3))[2].tensors
        assert (result_of(site)(images).argmax(dim=1) == labels).float().mean() > 0.7


async def test_a_site_that_was_stopped_ends_as_if_it_had_not_been(sites) -> None:
    """Without peers, whose timing would show in the weights."""
    stopped, steady = make(sites, "run", "berlin", "lagos")

    async def start(site) -> None:
        own = ("--name", site.name, "--listen", f"tcp://127.0.0.1:{site.port}")
        script = ("--script", "examples/ddp.py", "--ranks", "2", "--", "--steps", "310")
        await site.start(command=(*NODE, "node", *own, *script))

    await start(stopped)
    ranks = await stopped.pause()
    stopped.kill(signal.SIGINT)
    await stopped.until("node-stopping")
    for rank in ranks:
        rank.resume()
    assert await stopped.wait() == 130, stopped.log()
    assert not (stopped.run_folder / "kept-model.safetensors").exists()
    for site in (stopped, steady):
        await start(site)
    await end_without_a_warning([stopped, steady])
    first, second = (event["start_step"] for event in stopped.all("training-started"))
    assert first == 0 < second < 310
    torch.testing.assert_close(result_of(stopped).state_dict(), result_of(steady).state_dict())


@pytest.mark.in_ci("--outer-optimizer orthogonal-ddp")
@pytest.mark.parametrize(
    ("way", "script"),
    [
        ("--outer-optimizer orthogonal", "ddp"),
        pytest.param("--global-model", "ddp", marks=pytest.mark.soak),
        ("--global-model", "minimal"),
    ],
)
async def test_unequal_sites_on_a_ring_train_one_model_by_flags(sites, way: str, script: str) -> None:
    made = make(sites, "run", "berlin", "lagos", "lima")
    for site, num_steps, num_ranks in zip(made, (120, 240, 180), (2, 1, 1), strict=True):
        command = (
            f"p2pcodistill node --name berlin --listen tcp://0.0.0.0:5600 --ranks 1 {way} --wait 600 --topology ring "
            "--peers lagos=tcp://lagos.example:5600#IDENTITY lima=tcp://lima.example:5600#IDENTITY --script "
        )
        if script == "ddp":
            command += f"examples/ddp.py -- --steps {num_steps}"
        else:  # the README's loop has one rank, and its length in the code
            Path(f"{num_steps}.py").write_text(
                Path("examples/minimal.py").read_text().replace("1000", str(num_steps))
            )
            command, num_ranks = f"{command}{num_steps}.py", 1
        await site.start(command=typed_at(site, made, command, num_ranks=num_ranks))
    await end_without_a_warning(made)

    ends = [read_state(site.run_folder / "events.jsonl").global_model.finished for site in made]
    assert len({end.digest for end in ends}) == 1
    assert ends[0].steps == pytest.approx({"berlin": 120, "lagos": 240, "lima": 180}, abs=1)


async def test_sharded_sites_that_average_end_without_a_warning(sites) -> None:
    script = sites.folder / "examples/fsdp.py"
    script.write_text(script.read_text().replace("1000", "100").replace("250", "50"))
    made = make(sites, "run", "berlin", "lagos")
    command = (
        "p2pcodistill node --name berlin --listen tcp://0.0.0.0:5600 --script examples/fsdp.py --ranks 2 "
    )
    command += "--average --wait 600 --peers lagos=tcp://lagos.example:5600#IDENTITY"
    for site in made:
        await site.start(command=typed_at(site, made, command))
    for site in made:
        assert await site.wait() == 0, site.log()
        assert script_warnings(site.run_folder) == []


@pytest.mark.parametrize(
    ("flags", "teachers"),
    [
        ("", {"berlin": "lagos", "lagos": "berlin"}),
        pytest.param(
            "",
            {"berlin": "lagos lima", "lagos": "berlin lima", "lima": "berlin lagos"},
            marks=pytest.mark.soak,
        ),
        pytest.param(
            "--topology ring",
            {"berlin": "lagos tokyo", "lagos": "berlin lima", "lima": "lagos tokyo", "tokyo": "berlin lima"},
            marks=pytest.mark.soak,
        ),
    ],
    ids=["pair", "full", "ring"],
)
async def test_the_settings_of_the_paper(sites, flags: str, teachers: dict[str, str]) -> None:
    """By the manual's command, with a peer more for each further site, and one rank."""
    made = make(sites, "paper", *teachers)
    command = command_in(ROOT / "docs/explanations/codistillation.md", "p2pcodistill node paper.toml")
    command += "".join(f" {site.name}=tcp://{site.name}.example:5600#IDENTITY" for site in made[2:])
    for site in made:
        await site.start(command=typed_at(site, made, f"{command} {flags}", num_ranks=1))
    await end_without_a_warning(made)

    for site in made:
        published = {event["step"] for event in site.all("frame-published")}
        assert (min(published), max(published)) == (200, 400)
        assert 3 <= len(published) <= 5, "every 50 steps, unless a busy machine puts an exchange off"
        learning = read_state(site.run_folder / "events.jsonl").learning
        assert sorted(learning.teachers) == teachers[site.name].split()
        for teacher in learning.teachers.values():
            assert 0 < learning.num_taught_steps(teacher) <= 200
            assert not (teacher.weights or teacher.gated or teacher.has_given_weights)
