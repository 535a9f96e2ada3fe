"""The README's `node` command needs no feature: a pair codistils while their folders cannot be imported."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from helpers.patience import exit_status
from helpers.ports import free_ports

from p2pcodistill.assembly.features import FOLDERS
from p2pcodistill.core.identity import Identity

MAX_MODULES = 295
FORBIDDEN = {f"p2pcodistill.{folder}" for folder in FOLDERS} - {"p2pcodistill.cards"}
WITHOUT_FEATURES = f"""
import sys


class WithoutFeatures:
    def find_spec(self, name, path=None, target=None):
        if name in {sorted(FORBIDDEN)}:
            open(f"{{name}}.wanted", "w").close()  # in case that the error is swallowed
            raise ImportError(f"{{name}} is a feature")


sys.meta_path.insert(0, WithoutFeatures())
"""
COMMAND = [sys.executable, "-c", WITHOUT_FEATURES + "from p2pcodistill.cli import main; sys.exit(main())"]
TRAINING = """
import json
from pathlib import Path

import torch
import torch.nn.functional as F

import p2pcodistill

name = sys.argv[1]
torch.manual_seed(name == "berlin")
model = torch.nn.Linear(6, 2)
optimizer = torch.optim.Adam(model.parameters(), lr=0.05)
probe = torch.randn(1000, 6)


def test(model):
    return {"accuracy": (model(probe).argmax(1) == (probe.sum(1) > 0)).float().mean().item()}, len(probe)


codistiller = p2pcodistill.join(model, test=test, num_steps=600)
num_modules = sum(module.startswith("p2pcodistill") for module in [*sys.modules])
for _ in range(600):
    inputs = torch.randn(32, 6)
    logits = model(inputs)
    loss = codistiller.loss(logits, inputs) + 0 * logits.sum()
    if name == "berlin":
        loss = F.cross_entropy(logits, (inputs.sum(1) > 0).long()) + 0.1 * loss
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    codistiller.step()
codistiller.load_state_dict(codistiller.state_dict())
codistiller.finish()
Path(f"{name}.json").write_text(json.dumps(test(model)[0] | {"num_modules": num_modules}))
"""
KEYS = (
    "group.device=cpu",
    "group.max_restarts=0",
    "codistillation.weight=1.0",
    "codistillation.burn_in_steps=100",
    "codistillation.exchange_interval_steps=100",
)


@pytest.mark.soak
def test_a_pair_codistils_without_any_feature(tmp_path: Path) -> None:
    """Only berlin has labels. tokyo can only learn them from berlin's checkpoints."""
    (tmp_path / "train.py").write_text(WITHOUT_FEATURES + TRAINING)
    identities = {name: Identity.generate() for name in ("berlin", "tokyo")}
    addresses = {
        name: f"tcp://127.0.0.1:{port}" for name, port in zip(identities, free_ports(2), strict=True)
    }
    nodes = []
    for name, other in (("berlin", "tokyo"), ("tokyo", "berlin")):
        identities[name].save(tmp_path / f"{name}.key")
        flags = ["--name", name, "--listen", addresses[name], "--script", "train.py", "--ranks", "1"]
        flags += ["--wait", "600", "--topology", "ring", *(f"--set={key}" for key in KEYS)]
        flags += ["--peers", f"{other}={addresses[other]}#{identities[other].public}"]
        with (tmp_path / f"{name}.out").open("w") as screen:
            nodes.append(
                subprocess.Popen([*COMMAND, "node", *flags, "--", name], cwd=tmp_path, stdout=screen)
            )
    try:
        assert [exit_status(node) for node in nodes] == [0, 0]
    finally:
        for node in nodes:
            node.terminate()
            exit_status(node)
    result = json.loads((tmp_path / "tokyo.json").read_text())
    assert result["accuracy"] > 0.9
    assert result["num_modules"] <= MAX_MODULES
    assert "p2pcodistill.load_weights" in (tmp_path / "tokyo.out").read_text(), "the last screen"
    assert "finished" in subprocess.check_output(
        [*COMMAND, "status", "runs/run-tokyo"], cwd=tmp_path, text=True
    )
    subprocess.check_output([*COMMAND, "report", "runs/run-tokyo"], cwd=tmp_path)
    assert "berlin" in (tmp_path / "runs" / "run-tokyo" / "outgoing.csv").read_text()
    assert [*tmp_path.glob("*.wanted")] == []


@pytest.mark.parametrize(("table", "folder"), [("sums", "federated.sums"), ("task", "training")])
def test_a_table_asks_for_its_feature(table: str, folder: str, tmp_path: Path) -> None:
    (tmp_path / "site.toml").write_text(f'name = "oslo"\ngroup.script = "train.py"\n[{table}]\n')
    ended = subprocess.run(
        [*COMMAND, "node", "site.toml"], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert f"p2pcodistill.{folder} is a feature" in ended.stderr
