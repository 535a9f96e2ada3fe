"""`simulate` runs a user's script, in virtual time and on real nodes."""

import json
import math
import re
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from helpers.patience import GENEROUS_S

SCRIPT = """
import sys
from pathlib import Path
import torch
import p2pcodistill

site = p2pcodistill.site()
assert Path("seen.txt").read_text() == "by hand"
seen = Path(__file__).resolve().with_name("seen.txt")
seen.write_text(f"{site.number} of {site.num_sites}, {site.seed}, {Path(sys.argv[1]).read_text()}")
model = torch.nn.Linear(2, 2, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
validate = lambda model: torch.nn.functional.cross_entropy(model(inputs.repeat(500, 1)), labels.repeat(500))
codistiller = p2pcodistill.join(model, optimizer, validate=validate, outputs="classes")
inputs, labels = torch.eye(2), torch.arange(2)
own = [site.number]
for _ in range(20):
    logits = model(inputs[own])
    optimizer.zero_grad()
    (torch.nn.functional.cross_entropy(logits, labels[own]) + codistiller.loss(logits, inputs[own])).backward()
    optimizer.step()
    codistiller.step()
codistiller.finish()
"""
FAILING = """
import sys, time

def load():
    raise KeyError("label")

load() if sys.argv[1] == "1" else time.sleep(10_000)
"""
BOTH_MODES = pytest.mark.parametrize("mode", [[], ["--real-nodes"]], ids=["virtual", "real"])


def simulate(folder: Path, script: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    (folder / "train.py").write_text(script)
    command = [
        sys.executable,
        "-m",
        "p2pcodistill",
        "simulate",
        "train.py",
        "--set=group.device=cpu",
        *arguments,
    ]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=3 * GENEROUS_S)


@pytest.mark.in_ci("real")
@BOTH_MODES
def test_sites_that_each_know_one_class_end_better_than_alone(tmp_path: Path, mode: list[str]) -> None:
    (tmp_path / "seen.txt").write_text("by hand")
    for number in range(2):
        (tmp_path / f"{number}.txt").write_text(f"rows {number}")
    run = simulate(
        tmp_path, SCRIPT, *mode, "--global-model", "--seeds=5", "--latency-ms=5", "--", "{number}.txt"
    )
    assert run.returncode == 0, run.stderr
    assert "sites 0 and 1 ended better" in run.stdout, run.stdout
    assert run.stdout.count("Warning") == 1 and "weight=" in run.stdout
    folder = tmp_path / "runs/latest"
    first, second = json.loads((folder / "summary.json").read_text())["against_alone"]
    assert first["together"] == second["together"]
    assert (
        first["together"]["val_loss"] < math.log(2) / 2 < first["alone"]["val_loss"]
    )  # alone, it guesses one class
    assert [path.read_text() for path in folder.glob("*/1/work/*/seen.txt")] == ["1 of 2, 5, rows 1"] * 2


def test_a_failure_shows_its_traceback_and_ends_the_other_sites(tmp_path: Path) -> None:
    run = simulate(tmp_path, FAILING, "--real-nodes", "--", "{number}")
    assert run.returncode == 2
    assert "site 1" in run.stderr and "in load" in run.stderr and run.stderr.endswith("KeyError: 'label'\n")
    assert run.stderr.count("Traceback") == 1 and "start again" not in run.stdout


@pytest.mark.in_ci("virtual")
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has leases")
@BOTH_MODES
def test_a_native_library_is_stopped_before_it_overwrites_a_large_file(
    tmp_path: Path, mode: list[str]
) -> None:
    (tmp_path / "weights").write_bytes(bytes(2 << 20))
    run = simulate(tmp_path, "import ctypes; ctypes.CDLL(None).fopen(b'weights', b'w')", *mode)
    assert run.returncode == 2 and str(tmp_path / "weights") in run.stderr
    assert (tmp_path / "weights").stat().st_size == 2 << 20


def test_a_script_that_can_only_codistil_is_still_compared(tmp_path: Path) -> None:
    (tmp_path / "seen.txt").write_text("by hand")
    # One arm crashes, and the nodes of the other refuse a setting before the script starts.
    unfit = "--set=codistillation.published_average_decay=0.9"
    # With the default burn-in, a site that gets a checkpoint in time lets that teacher wait, and ties with training alone.
    burn_in = "--set=codistillation.burn_in_steps=100"
    script = "assert 'averaged-seed' not in __file__" + SCRIPT
    run = simulate(tmp_path, script, unfit, burn_in, "--", "seen.txt")
    assert run.returncode == 0, run.stderr
    assert "arm averaged is left out" in run.stdout and "AssertionError" in run.stdout
    assert (
        "arm global-orthogonal is left out" in run.stdout and "published_average_decay is for" in run.stdout
    )
    assert "cannot tell whether sites 0 and 1" in run.stdout and "burn-in" in run.stdout


@pytest.mark.soak
def test_a_script_that_never_takes_the_global_model_is_compared_without_it(tmp_path: Path) -> None:
    (tmp_path / "seen.txt").write_text("by hand")
    script = SCRIPT.replace(
        "codistiller.finish()", "codistiller.log(val_loss=validate(model)), codistiller.close()"
    )
    run = simulate(tmp_path, script, "--", "seen.txt")
    assert run.returncode == 0, run.stderr
    assert "arm global-orthogonal is left out" in run.stdout and "never took the global model" in run.stdout
    ways = json.loads((tmp_path / "runs/latest/summary.json").read_text())["ways"]
    assert {entry["arm"] for entry in ways} == {"codistilled", "averaged"}


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux runs scripts in virtual time")
def test_more_sites_than_fit_into_memory_are_refused_before_they_start(tmp_path: Path) -> None:
    (tmp_path / "seen.txt").write_text("by hand")
    # A 200th of the machine's memory.
    script = f"ballast = b'x' * {psutil.virtual_memory().total // 200}\n{SCRIPT}"
    run = simulate(tmp_path, script, "--sites=256", "--topology=ring", "--", "seen.txt")
    fitting = re.search(r"host memory, .* at most (\d+) sites", run.stderr)
    assert run.returncode == 2 and fitting and int(fitting[1]) < 200, run.stderr
    assert len([*tmp_path.glob("runs/latest/*/*/group.log")]) == 1
