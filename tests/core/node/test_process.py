"""A real node around its site, with workers that finish at once."""

import asyncio
import json
import signal
from dataclasses import replace
from types import SimpleNamespace

import pytest
from core.node.worlds import IDENTITIES, KEYS
from helpers.patience import GENEROUS_S

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.node import FEATURES
from p2pcodistill.core.config.site import PeerConfig
from p2pcodistill.core.gossip import finished_run
from p2pcodistill.core.gossip.events import PayloadReceived, PeerOpened, SendPayload
from p2pcodistill.core.gossip.protocol import Gossip
from p2pcodistill.core.gossip.provenance import AttemptStatement
from p2pcodistill.core.gossip.role import StoredState
from p2pcodistill.core.group.link_messages import EventHappened
from p2pcodistill.core.node import http_server, process
from p2pcodistill.core.node.process import Node, Outcome
from p2pcodistill.core.telemetry.node_events import GroupExited, GroupStarted
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.training_events import AttemptBegun, TrainingEnded, TrainingStarted


class Workers:
    is_heard = False

    def __init__(self, _config, _plan, folder, events, stop, hooks):
        self.outbox, self.events, self.stop, self.hooks = folder.outbox, events, stop, hooks

    async def send(self, message):
        pass

    async def run(self):
        (self.outbox / "step-00000100.frame.part").write_bytes(b"torn")
        await self.hooks.begin_launch()
        return True


@pytest.fixture
def make_node(tmp_path, monkeypatch):
    """Makes berlin, whose student never connects."""
    monkeypatch.setattr(process, "workers_of", Workers)
    monkeypatch.setattr(process, "keep_freed_buffers", lambda: None)  # it would change this process for good
    IDENTITIES["berlin"].save(tmp_path / "berlin.key")
    tokyo = PeerConfig(name="tokyo", public_identity=str(KEYS["tokyo"]))

    def make(linger_s):
        config = NodeConfig(name="berlin", listen="tcp://127.0.0.1:0", peers=(tokyo,), linger_s=linger_s)
        return Node(config, base_folder=tmp_path, features=FEATURES)

    return make


async def test_without_a_metrics_port_nobody_listens(make_node, monkeypatch):
    monkeypatch.setattr(http_server, "MetricsServer", lambda *_: pytest.fail("it listens"))
    assert (await make_node(0.0).run()).reason == "finished"


async def test_a_launch_begins_with_an_empty_outbox(make_node):
    node = make_node(0.0)
    assert (await node.run()).reason == "finished"
    assert list((node.run_folder / "outbox").iterdir()) == []


async def test_a_node_that_has_ended_in_order_forgets_that_its_job_had_finished(make_node):
    node = make_node(0.0)
    (note := node.run_folder / "job-finished").touch()
    await node.run()
    assert not note.exists()


async def test_a_signal_ends_the_lingering(make_node, monkeypatch):
    node, linger = make_node(1e6), process.linger

    async def interrupted(*arguments, **options):
        asyncio.get_running_loop().call_soon(signal.raise_signal, signal.SIGTERM)
        await linger(*arguments, **options)

    monkeypatch.setattr(process, "linger", interrupted)
    async with asyncio.timeout(GENEROUS_S):
        assert await node.run() == Outcome("stopped", 128 + signal.SIGTERM)


@pytest.mark.parametrize(("num_before_stop", "has_finished"), [(0, False), (2, False), (3, True)])
async def test_only_an_end_before_the_stop_finishes_the_run(
    make_node, monkeypatch, num_before_stop, has_finished
):
    told = [
        TrainingStarted(0, 150, 9, 1, "cpu", ""),
        AttemptBegun(1, False, "script"),
        TrainingEnded(150, True, 0.0, 1.0),
    ]

    async def run(self):
        await self.hooks.begin_launch()
        self.events.write(GroupStarted(0, 1, 1))
        for event in (*told[:num_before_stop], None, *told[num_before_stop:]):
            if event is None:
                self.stop.press(signal.SIGINT)
            else:
                await self.hooks.hear(EventHappened(to_record(event)))
        self.events.write(GroupExited(0, None))
        return False

    async def run_nothing(self):
        self.stop.press(signal.SIGINT)
        return False

    for module in (process, finished_run):  # as if it had published
        monkeypatch.setattr(module, "leaves_weights", lambda *_, **__: True)
    for launch in (run, run_nothing, run_nothing):
        monkeypatch.setattr(Workers, "run", launch)
        node = make_node(0.0)
        assert await node.run() == Outcome("stopped", 130) and node.state.has_finished
        record = json.loads((node.run_folder / "store" / "site.json").read_text())
        ((_, standing),) = record["attempts"]["own"]
        assert (record["finished_with"] is not None) == has_finished
        assert AttemptStatement.decode(bytes.fromhex(standing)).has_finished == has_finished


async def test_a_pause_of_the_node_does_not_count_as_the_silence_of_its_peer(make_node, monkeypatch):
    clock, suspected = SimpleNamespace(now_s=0.0), []
    monkeypatch.setattr(process, "time", SimpleNamespace(monotonic=lambda: clock.now_s))

    async def run(self):
        site = node._site
        role = replace(
            site.role, name="tokyo", identity=IDENTITIES["tokyo"], teachers=["berlin"], students=["berlin"]
        )
        await site.feed(PeerOpened("tokyo"))
        for action in Gossip(role, StoredState()).handle(PeerOpened("berlin"), 0.0):
            if isinstance(action, SendPayload):
                await site.feed(PayloadReceived("tokyo", action.payload))
        assert node.state.peers.connected == {"tokyo"}
        for steps_s in ([600.0], [1.0] * 20):
            for step_s in steps_s:
                clock.now_s += step_s
                await site.tick()
            suspected.append(dict(node.state.peers.suspected))
        self.stop.press(signal.SIGINT)
        return False

    monkeypatch.setattr(Workers, "run", run)
    node = make_node(0.0)
    await node.run()
    after_pause, after_silence = suspected
    assert not after_pause and 15 < after_silence["tokyo"] < 20
