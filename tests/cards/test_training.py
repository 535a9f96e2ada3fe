"""Real training: the loss by which harm is measured, and all that a member of a global model sends with cards off."""

from __future__ import annotations

import json
import math
import random
import struct
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import tomli_w
import torch
from core.codistill.scripted import ScriptedExchange
from core.node.worlds import IDENTITIES, KEYS
from helpers.lone_sites import spec_of
from helpers.patience import GENEROUS_S
from helpers.ports import free_ports
from torch import nn

from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.cli.commands import main
from p2pcodistill.cli.frame import _decode_store
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.gossip.codec import decode_message
from p2pcodistill.core.gossip.messages import Statement
from p2pcodistill.core.telemetry.log import EventTail
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import METADATA, ContributionMetadata
from p2pcodistill.training.trainer.loop import Training

TAPPED_NODE = """
import sys
from p2pcodistill.cli.commands import main
from p2pcodistill.core.transport.zeromq import ZeroMQTransport

send, log = ZeroMQTransport.send, open(sys.argv[1] + ".sent", "w", buffering=1)

def tapped(transport, peer, lane, payload):
    print(*(bytes(part).hex() for part in payload), sep=",", file=log)
    return send(transport, peer, lane, payload)

ZeroMQTransport.send = tapped
sys.exit(main(["node", sys.argv[1] + ".toml"]))
"""


def write_rows(path: Path, num_rows: int, classes: str = "abc") -> str:
    """The class shows in `x`, whose mean is about 37 with all three."""
    chance = random.Random(path.name)
    labels = [classes[row % len(classes)] for row in range(num_rows)]
    rows = (f"{chance.gauss(34 + 3 * 'abc'.index(label), 1)},{chance.random()},{label}\n" for label in labels)
    path.write_text("x,y,label\n" + "".join(rows))
    return str(path)


def task_of(folder: Path, name: str, num_held_out: int, classes: str = "abc") -> dict[str, Any]:
    data, held_out = (
        write_rows(folder / f"{name}.csv", 300, classes),
        write_rows(folder / f"{name}-held.csv", num_held_out),
    )
    return {"name": "table", "classes": [*"abc"], "data": [data], "held_out": [held_out]}


def join_as_only_member(model: nn.Module, **options: Any) -> Codistiller:
    """The global model is not corrected for label shift."""
    return make_codistiller(
        model,
        CodistillationConfig(),
        exchange=ScriptedExchange(),
        teachers=[{}],
        site="berlin",
        global_model=GlobalModelConfig(corrects_label_shift=False, wait_s=0.0),
        **options,
    )


@pytest.mark.parametrize(("num_rows", "is_measured"), [(49, False), (50, True)])
def test_harm_is_not_measured_on_few_rows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, num_rows: int, is_measured: bool
) -> None:
    training = Training(spec_of(task_of(tmp_path, "berlin", num_rows), tmp_path), torch.device("cpu"), None)
    assert math.isfinite(training.ending.measure_held_out_loss())
    monkeypatch.setattr(Codistiller, "has_global_model", True)
    assert math.isfinite(training.ending.measure_held_out_loss()) == is_measured


def test_harm_is_measured_only_among_the_classes_that_the_site_has(tmp_path: Path) -> None:
    task = task_of(tmp_path, "berlin", 60, "ab") | {"held_out": [write_rows(tmp_path / "ab.csv", 60, "ab")]}
    training = Training(spec_of(task, tmp_path), torch.device("cpu"), None, join=join_as_only_member)
    for parameter in training.model.parameters():  # it takes all three for equally likely
        parameter.detach().zero_()
    assert training.ending.measure_held_out_loss() == pytest.approx(math.log(2), abs=0.01)
    assert training.learner.evaluate(training.model).loss == pytest.approx(math.log(3), abs=0.01)


@pytest.mark.timeout(3 * GENEROUS_S)
def test_one_site_tells_that_it_gained_and_the_other_tells_nothing(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """berlin has never seen the class c. tokyo has cards off, and hides its size and its class frequencies."""
    own: dict[str, dict[str, Any]] = {
        "berlin": {
            "task": task_of(tmp_path, "berlin", 90, "ab"),
            "global_model": {"weight": 30},
            "trains_baseline": True,
            "cards": {"fields": ["progress", "scores", "gain"]},
        },
        "tokyo": {
            "task": task_of(tmp_path, "tokyo", 97),
            "global_model": {"weight": 500, "corrects_label_shift": False},
        },
    }
    addresses = {name: f"tcp://127.0.0.1:{port}" for name, port in zip(own, free_ports(2), strict=True)}
    for name, other in (("berlin", "tokyo"), ("tokyo", "berlin")):
        IDENTITIES[name].save(tmp_path / f"{name}.key")
        peer = {"name": other, "public_identity": str(KEYS[other]), "address": addresses[other]}
        common = {"name": name, "listen": addresses[name], "peers": [peer], "training": {"num_steps": 200}}
        (tmp_path / f"{name}.toml").write_text(tomli_w.dumps(common | own[name]))
    nodes = [subprocess.Popen([sys.executable, "-c", TAPPED_NODE, name], cwd=tmp_path) for name in own]
    try:
        assert [node.wait(2 * GENEROUS_S) for node in nodes] == [0, 0]
    finally:
        for node in nodes:
            node.terminate()
            node.wait(GENEROUS_S)

    folder = tmp_path / "runs/run-tokyo"
    assert main(["report", str(folder)]) == 0
    assert "Against training alone, better: berlin; not known: tokyo." in capsys.readouterr().out
    page = (folder / "report.html").read_text()
    assert "Did tokyo gain" not in page and "nats/" not in page
    headings = (
        "Which model should tokyo use?",
        "How good the model is",
        "Who contributed",
        "What went wrong",
        "What travelled",
    )
    assert sorted(headings, key=page.index) == [*headings] and "codistilled" not in page
    card = json.loads((folder / "summary.json").read_text())["federation"]["members"]["berlin"]["card"]
    assert (card["progress"]["state"], card["scores"]["num_rows"], card["curve"]) == ("finished", 90, None)

    lines = (tmp_path / "tokyo.sent").read_text().splitlines()
    payloads = [[bytes.fromhex(part) for part in line.split(",")] for line in lines]
    assert not any(
        isinstance(message := decode_message(of), Statement) and message.signer == "tokyo" for of in payloads
    )
    # Frames are compressed, so they are also searched as berlin has decoded them.
    tensors = _decode_store(tmp_path / "runs/run-berlin", "tokyo", None)[0].tensors
    sent = b"".join([*(part for of in payloads for part in of), tensors[METADATA].numpy().tobytes()])
    records = [
        of
        for of in EventTail(folder / "events.jsonl").read()
        if of["event"] in ("evaluated", "step-measured")
    ]
    figures = {
        x for of in records for x in (of.get("val_loss", of.get("loss")), *of.get("metrics", {}).values())
    } - {1.0}
    assert len(figures) > 20
    forms = [
        form
        for x in figures
        for form in (f"{x:.6f}"[:-1].encode(), struct.pack("<d", x), struct.pack(">d", x))
    ]
    assert [form for form in forms if form in sent] == []
    metadata = ContributionMetadata.decode(tensors[METADATA])
    assert (metadata.weight, metadata.class_rarities) == (500, b"")
    # As the manual says, the task `table` sends its columns' statistics with or without cards.
    (moments,) = (tensor for name, tensor in tensors.items() if name.endswith("own_moments"))
    assert (moments - 37).abs().min() < 0.5
