"""Real nodes follow the lead's list while they run. Their workers only sleep, so nothing here needs PyTorch."""

from __future__ import annotations

import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from typing import Any

import pytest
import tomli_w
from helpers.patience import GENEROUS_S
from helpers.ports import free_ports

from p2pcodistill.core.telemetry.log import EventTail
from p2pcodistill.simulation.loopback import loopback, member_at


class Nodes:
    def __init__(self, desks: Any) -> None:
        self._desks = desks
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str) -> None:
        folder = self._desks.folder(name)
        with (folder / "log").open("ab") as log:
            command = [sys.executable, "-m", "p2pcodistill", "node", f"{name}.toml"]
            self.processes[name] = subprocess.Popen(command, cwd=folder, stdout=log, stderr=log)

    def log(self, name: str) -> str:
        return str((self._desks.folder(name) / "log").read_text())

    def events(self, name: str, kind: str, **fields: Any) -> list[dict[str, Any]]:
        records = EventTail(self._desks.folder(name) / f"runs/trial-{name}/events.jsonl").read()
        return [record for record in records if (fields | {"event": kind}).items() <= record.items()]

    def until(self, name: str, kind: str, count: int = 1, **fields: Any) -> None:
        deadline_s = time.monotonic() + GENEROUS_S
        while len(self.events(name, kind, **fields)) < count:
            assert time.monotonic() < deadline_s and self.processes[name].poll() is None, self.log(name)
            time.sleep(0.1)

    def stop(self, name: str) -> int:
        self.processes[name].send_signal(signal.SIGTERM)
        return self.processes[name].wait(GENEROUS_S)


@pytest.fixture
def nodes(desks: Any) -> Iterator[Nodes]:
    nodes = Nodes(desks)
    yield nodes
    for name in nodes.processes:
        nodes.stop(name)


def test_members_come_and_go_while_nodes_run_and_the_lead_is_away(desks: Any, nodes: Nodes) -> None:
    for name in ("berlin", "tokyo", "lima", "oslo"):
        (desks.folder(name) / "sleep.py").write_text("import time\ntime.sleep(1000)\n")
    own = dict(
        zip(("berlin", "tokyo"), (f"--address 127.0.0.1:{port}" for port in free_ports(2)), strict=True)
    )
    desks.lead(f"--script sleep.py {own['berlin']}")
    lines = [desks.accept(name, f"--script sleep.py {own.get(name, '')}") for name in ("tokyo", "lima")]
    for name in ("berlin", "tokyo", "lima"):
        nodes.start(name)
    for name in ("berlin", "tokyo", "lima"):
        nodes.until(name, "admission-awaited")

    desks.admit(*lines)
    nodes.until("lima", "group-started")
    nodes.until("tokyo", "peer-connected", peer="lima")
    assert nodes.stop("berlin") == 128 + signal.SIGTERM

    assert "Sent list 3 to tokyo" in desks.admit(desks.accept("oslo", "--script sleep.py")).err
    nodes.start("oslo")
    nodes.until("tokyo", "peer-connected", peer="oslo")
    nodes.until("lima", "node-started", neighbours=["berlin", "tokyo", "oslo"])

    desks.do("oslo", "members oslo.toml --pin")
    nodes.stop("oslo")
    nodes.start("oslo")
    nodes.until("tokyo", "peer-connected", 2, peer="oslo")
    nodes.until("lima", "peer-connected", 2, peer="tokyo")
    desks.do("berlin", "revoke berlin.toml lima")

    nodes.until("tokyo", "node-started", neighbours=["berlin", "oslo"])
    assert nodes.processes["lima"].wait(GENEROUS_S) == 2 and "berlin has revoked lima" in nodes.log("lima")
    nodes.until("oslo", "node-started", neighbours=["berlin", "tokyo"])
    assert "the lead's list 4 revokes lima" in nodes.log("tokyo")

    (desks.folder("rome") / "sleep.py").touch()
    desks.do("berlin", "hand-over berlin.toml --new-key lead.key")
    desks.do("berlin", f"admit berlin.toml --key lead.key {desks.accept('rome', '--script sleep.py')}")

    nodes.until("tokyo", "node-started", neighbours=["berlin", "oslo", "rome"])
    nodes.until("oslo", "refused", reason="not-agreed")
    nodes.until("tokyo", "refused", reason="hello-mismatch", peer="oslo")
    assert nodes.events("oslo", "node-started")[-1]["neighbours"] == ["berlin", "tokyo"]


def test_a_ring_without_a_lead_closes_where_members_have_retired(desks: Any, nodes: Nodes) -> None:
    names = ("berlin", "lima", "oslo", "tokyo")
    members = {
        name: member_at(name, desks.folder(name) / f"{name}.key", loopback(port))
        for name, port in zip(names, free_ports(4), strict=True)
    }

    def write(name: str, **more: Any) -> None:
        peers = [members[peer].model_dump(exclude_defaults=True) for peer in names if peer != name]
        table = {
            "name": name,
            "run": "trial",
            "listen": members[name].address,
            "topology": "ring",
            "peers": peers,
        }
        table |= {"group": {"script": "sleep.py"}, "global_model": {}} | more
        (desks.folder(name) / f"{name}.toml").write_text(tomli_w.dumps(table))

    for name in ("berlin", "oslo"):
        write(name)
        (desks.folder(name) / "sleep.py").write_text("import time\ntime.sleep(1000)\n")
        nodes.start(name)
    for name in ("berlin", "oslo"):
        nodes.until(name, "node-started", neighbours=["lima", "tokyo"])
        write(name, retired=["lima", "tokyo"])
        nodes.processes[name].send_signal(signal.SIGHUP)

    nodes.until("berlin", "peer-connected", peer="oslo")
    nodes.until("oslo", "node-started", 2)

    write("berlin", retired=["tokyo"], revoked=["lima"])
    nodes.processes["berlin"].send_signal(signal.SIGHUP)

    nodes.until("oslo", "refused", reason="hello-mismatch", peer="berlin")
