"""The core is a whole product: a pair of its nodes codistils while no other part of the package can be imported."""

import json
import subprocess
import sys
from pathlib import Path

import tomli_w
from helpers.patience import exit_status
from helpers.ports import free_ports

from p2pcodistill.core.identity import Identity

ONLY_THE_CORE = """
import sys


class OnlyTheCore:
    def find_spec(self, name, path=None, target=None):
        package, _, rest = name.partition(".")
        if package == "p2pcodistill" and rest.partition(".")[0] not in ("", "core", "errors", "migrations"):
            raise ImportError(f"{name} is no part of the core")


sys.meta_path.insert(0, OnlyTheCore())
"""
NODE = """
import asyncio
from pathlib import Path

from p2pcodistill.core.config.site import CoreConfig
from p2pcodistill.core.config.strict import load_toml, parse_model
from p2pcodistill.core.node.plan import CorePlan
from p2pcodistill.core.node.process import Features, Node
from p2pcodistill.core.telemetry.state.site import CoreState

config = parse_model(CoreConfig, load_toml(Path(sys.argv[1])), source=sys.argv[1])
node = Node(config, base_folder=Path.cwd(), features=Features(CorePlan, CoreState))
sys.exit(asyncio.run(node.run()).exit_status)
"""
TRAINING = """
import json
from pathlib import Path

import torch

from p2pcodistill.core.group.joining import join

name = sys.argv[1]
torch.manual_seed(name == "berlin")
model = torch.nn.Linear(6, 2)
optimizer = torch.optim.Adam(model.parameters(), lr=0.05)
codistiller = join(model)
probe, num_taught = torch.randn(1000, 6), 0
while num_taught < 300 and not codistiller.stop_requested:
    inputs = torch.randn(32, 6)
    logits = model(inputs)
    loss = codistiller.loss(logits, inputs) + 0 * logits.sum()
    if name == "berlin":
        loss = torch.nn.functional.cross_entropy(logits, (inputs.sum(1) > 0).long()) + 0.1 * loss
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    codistiller.step()
    num_taught += codistiller.last_distillation_loss is not None
codistiller.finish()
codistiller.close()
accuracy = (model(probe).argmax(1) == (probe.sum(1) > 0)).float().mean().item()
Path(f"{name}.json").write_text(json.dumps(accuracy))
"""


def test_a_pair_codistils_with_the_core_alone(tmp_path: Path) -> None:
    """Only berlin has labels. tokyo can only learn them from berlin's checkpoints."""
    (tmp_path / "train.py").write_text(ONLY_THE_CORE + TRAINING)
    identities = {name: Identity.generate() for name in ("berlin", "tokyo")}
    addresses = {
        name: f"tcp://127.0.0.1:{port}" for name, port in zip(identities, free_ports(2), strict=True)
    }
    for name, other in (("berlin", "tokyo"), ("tokyo", "berlin")):
        identities[name].save(tmp_path / f"{name}.key")
        peer = {"name": other, "public_identity": str(identities[other].public), "address": addresses[other]}
        table = {
            "name": name,
            "listen": addresses[name],
            "peers": [peer],
            "group": {"script": "train.py", "script_arguments": [name], "device": "cpu", "max_restarts": 0},
            "codistillation": {"weight": 1.0, "burn_in_steps": 100, "exchange_interval_steps": 100},
        }
        (tmp_path / f"{name}.toml").write_text(tomli_w.dumps(table))
    command = [sys.executable, "-c", ONLY_THE_CORE + NODE]
    nodes = [subprocess.Popen([*command, f"{name}.toml"], cwd=tmp_path) for name in identities]
    try:
        assert [exit_status(node) for node in nodes] == [0, 0]
    finally:
        for node in nodes:
            node.terminate()
            exit_status(node)
    assert json.loads((tmp_path / "tokyo.json").read_text()) > 0.9


def test_the_other_parts_cannot_be_imported_there() -> None:
    command = [sys.executable, "-c", ONLY_THE_CORE + "import p2pcodistill.assembly.config"]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ended.returncode and "p2pcodistill.assembly is no part" in ended.stderr
