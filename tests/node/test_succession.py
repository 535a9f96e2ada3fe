"""A node that restarts for other members misses no signal, whenever that comes."""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path

import pytest
from patience import GENEROUS_S

from p2pcodistill.config.site import NodeConfig
from p2pcodistill.config.strict import parse_model
from p2pcodistill.identity import Identity
from p2pcodistill.node.process import RESTARTING, Node, Outcome
from p2pcodistill.telemetry.records import Record


class Restart:
    """Berlin's node, which restarts because Lima is revoked. `late` is raised while the first node closes."""

    def __init__(self, folder: Path) -> None:
        Identity.generate().save(folder / "berlin.key")
        (folder / "sleep.py").write_text("import time\ntime.sleep(1000)\n")
        peers = [
            {"name": name, "public_identity": str(Identity.generate().public)}
            for name in ("lima", "oslo", "tokyo")
        ]
        self._table = {"name": "berlin", "listen": "tcp://127.0.0.1:0", "topology": "full", "peers": peers}
        self._folder = folder
        self.late: signal.Signals | None = None
        self.num_reads = 0

    def _config(self, revoked: list[str]) -> NodeConfig:
        more = {"group": {"script": "sleep.py"}, "global_model": {}, "revoked": revoked}
        return parse_model(NodeConfig, self._table | more, source="berlin.toml")

    def _read(self) -> NodeConfig:
        self.num_reads += 1
        if self.num_reads > 1:
            signal.raise_signal(signal.SIGTERM)
        return self._config(["lima"])

    def _hear(self, record: Record) -> None:
        if record["event"] == "node-started" and not self.num_reads:
            signal.raise_signal(signal.SIGHUP)
        elif record["event"] == "node-stopped" and record["reason"] == "restarting" and self.late:
            signal.raise_signal(self.late)

    async def first(self) -> Node:
        """Run the first node, and return its successor, which stops as soon as it reads the file."""
        node = Node(self._config([]), base_folder=self._folder, subscriber=self._hear, reload=self._read)
        assert await node.run() is RESTARTING
        return node.successor()


@pytest.fixture
def restart(tmp_path: Path) -> Restart:
    return Restart(tmp_path)


@pytest.mark.parametrize(("late", "num_reads"), [(signal.SIGHUP, 2), (signal.SIGTERM, 1)])
async def test_a_signal_that_comes_while_the_node_closes(
    restart: Restart, late: signal.Signals, num_reads: int
) -> None:
    restart.late = late
    async with asyncio.timeout(GENEROUS_S):
        successor = await restart.first()
        assert await successor.run() == Outcome("stopped", 128 + signal.SIGTERM)
    assert restart.num_reads == num_reads


async def test_a_signal_that_comes_between_two_nodes(restart: Restart) -> None:
    async with asyncio.timeout(GENEROUS_S):
        successor = await restart.first()
        assert signal.getsignal(signal.SIGHUP) is not signal.SIG_DFL, "the signal would kill the process"
        signal.raise_signal(signal.SIGHUP)
        assert await successor.run() == Outcome("stopped", 128 + signal.SIGTERM)
    assert restart.num_reads == 2
