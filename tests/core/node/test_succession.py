"""A node that restarts for other members misses no signal, whenever that comes."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from helpers.patience import GENEROUS_S

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.node import FEATURES
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.identity import Identity
from p2pcodistill.core.node.process import RESTARTING, Node, Outcome
from p2pcodistill.core.node.workers import launched, supervise
from p2pcodistill.core.telemetry.records import Record
from p2pcodistill.errors import UserError

STOPPED = Outcome("stopped", 128 + signal.SIGTERM)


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
        self.events: list[str] = []

    def _config(self, revoked: list[str]) -> NodeConfig:
        more = {"group": {"script": "sleep.py"}, "global_model": {}, "revoked": revoked}
        return parse_model(NodeConfig, self._table | more, source="berlin.toml")

    def _read(self) -> NodeConfig:
        self.num_reads += 1
        if self.num_reads > 1:
            signal.raise_signal(signal.SIGTERM)
        return self._config(["lima"])

    def _hear(self, record: Record) -> None:
        self.events.append(record["event"])
        if record["event"] == "node-started" and not self.num_reads:
            signal.raise_signal(signal.SIGHUP)
        elif record["event"] == "node-stopped" and record["reason"] == "restarting" and self.late:
            signal.raise_signal(self.late)

    def first(self) -> Node:
        """The first node. Its successor stops as soon as it reads the file."""
        return Node(
            self._config([]),
            base_folder=self._folder,
            subscriber=self._hear,
            reload=self._read,
            features=FEATURES,
        )


@pytest.fixture
def restart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Restart]:
    # These would act on pytest's processes.
    monkeypatch.setattr(launched, "adopt_orphans", lambda: None)
    monkeypatch.setattr(supervise, "kill_descendants", lambda: None)
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    signal.signal(signal.SIGHUP, signal.SIG_DFL)  # pytest itself may run under nohup
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # Lightning leaves its handler after other tests
    yield Restart(tmp_path)
    for number, handler in handlers.items():
        signal.signal(number, handler)


def send(number: signal.Signals) -> None:
    assert signal.getsignal(number) is not signal.SIG_DFL, "the signal would kill the process"
    signal.raise_signal(number)


async def run(node: Node) -> Outcome:
    async with asyncio.timeout(GENEROUS_S):
        return await node.run()


async def test_a_reload_that_is_asked_for_while_the_node_closes_is_made_by_its_successor(
    restart: Restart,
) -> None:
    restart.late, node = signal.SIGHUP, restart.first()
    assert await run(node) is RESTARTING
    assert (await run(node.successor()), restart.num_reads) == (STOPPED, 2)


async def test_a_node_that_is_stopped_while_it_closes_has_no_successor(restart: Restart) -> None:
    restart.late, node = signal.SIGTERM, restart.first()
    assert await run(node) == STOPPED
    assert (node.state.state, restart.events.count("node-stopping")) == ("stopped", 0)


@pytest.mark.parametrize(("number", "num_reads"), [(signal.SIGHUP, 2), (signal.SIGTERM, 1)])
async def test_a_signal_between_two_nodes(restart: Restart, number: signal.Signals, num_reads: int) -> None:
    node = restart.first()
    assert await run(node) is RESTARTING
    send(number)
    assert (await run(node.successor()), restart.num_reads) == (STOPPED, num_reads)
    assert signal.getsignal(number) is signal.SIG_DFL


async def test_a_stop_that_is_handled_before_there_is_a_successor_holds_for_it(
    restart: Restart, caplog: pytest.LogCaptureFixture
) -> None:
    node = restart.first()
    assert await run(node) is RESTARTING
    node._stop.requested.clear()  # the restart has set it
    send(signal.SIGTERM)
    await asyncio.wait_for(node._stop.requested.wait(), GENEROUS_S)
    assert (await run(node.successor()), restart.num_reads) == (STOPPED, 1)
    assert not [record for record in caplog.records if record.name == "asyncio" and record.exc_info]


async def test_under_nohup_a_successor_outlives_its_terminal(
    restart: Restart, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(supervise, "_has_terminal", lambda: True)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    node = restart.first()
    assert await run(node) is RESTARTING
    successor = node.successor()
    monkeypatch.setattr(supervise, "_has_terminal", lambda: False)
    send(signal.SIGHUP)
    assert (await run(successor), restart.num_reads) == (STOPPED, 2)
    assert signal.getsignal(signal.SIGHUP) is signal.SIG_IGN


async def test_a_successor_that_cannot_start_leaves_no_handler(restart: Restart, tmp_path: Path) -> None:
    node = restart.first()
    assert await run(node) is RESTARTING
    (tmp_path / "berlin.key").unlink()
    with pytest.raises(UserError, match="no identity file"):
        node.successor()
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL


async def test_a_successor_that_fails_leaves_no_handler(
    restart: Restart, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse() -> None:
        raise UserError("the port is in use")

    node = restart.first()
    assert await run(node) is RESTARTING
    successor = node.successor()
    monkeypatch.setattr(successor._transport, "open", refuse)
    with pytest.raises(UserError, match="in use"):
        await run(successor)
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
