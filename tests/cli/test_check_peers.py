"""`--check-peers`: what a site learns of its peers before it starts, and what they notice of that."""

from __future__ import annotations

import asyncio
import io
import re
from collections.abc import Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from cli.measuring import measure_briefly
from helpers.patience import GENEROUS_S
from helpers.ports import free_ports
from helpers.wording import Naming

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.plan import SitePlan
from p2pcodistill.cli.checking import check_peers as peer_check
from p2pcodistill.cli.checking.check_peers import PeerCheck, Stage, try_peers
from p2pcodistill.core.config.site import PeerConfig
from p2pcodistill.core.gossip.codec import encode_message
from p2pcodistill.core.gossip.handshake import Handshake
from p2pcodistill.core.gossip.messages import PROTOCOL_VERSION, Ballast, Terms
from p2pcodistill.core.identity import Identity
from p2pcodistill.core.node.process import Node
from p2pcodistill.core.runfolder import lock_folder
from p2pcodistill.core.transport.bandwidth import Lane
from p2pcodistill.core.transport.base import Opened, Received
from p2pcodistill.core.transport.zeromq import ZeroMQTransport


@pytest.fixture(autouse=True)
def _impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    measure_briefly(monkeypatch)
    monkeypatch.setattr(peer_check, "HELLO_TIMEOUT_S", 0.5)


@pytest.fixture
def configure(tmp_path: Path) -> Iterator[Callable[..., NodeConfig]]:
    """Makes the configuration of a site, which can connect to the other one."""
    ports = {}
    for name in ("berlin", "tokyo"):
        Identity.generate().save(tmp_path / f"{name}.key")
        (ports[name],) = free_ports(1)

    def make(name: str, **changes: Any) -> NodeConfig:
        other = "tokyo" if name == "berlin" else "berlin"
        peer = PeerConfig(
            name=other,
            public_identity=str(Identity.load(tmp_path / f"{other}.key").public),
            address=f"tcp://127.0.0.1:{ports[other]}",
        )
        settings = {"listen": f"tcp://127.0.0.1:{ports[name]}", "peers": (peer,)} | changes
        return NodeConfig(name=name, **settings)

    yield make


@asynccontextmanager
async def running(
    config: NodeConfig, folder: Path, *, version: int = PROTOCOL_VERSION, incarnation: int = 1
) -> Any:
    """What a node says when a session begins. Yields the payloads that it receives, which do not count as its traffic."""
    plan = SitePlan(config, base_folder=folder)
    handshake = Handshake(
        run=config.run,
        members=plan.keys,
        topology_digest=plan.topology.digest,
        model_digest=plan.model_digest,
    )
    transport = ZeroMQTransport(plan.identity, config.listen, plan.endpoints, run=config.run)
    received: list[Received] = []

    async def answer() -> None:
        while True:
            match await transport.receive():
                case Opened(peer):
                    hello = handshake.hello(incarnation)
                    for message in (hello, Terms(version, version, plan.model_digest)):
                        transport.send(peer, Lane.CONTROL, encode_message(message))
                case Received() as payload:
                    received.append(payload)

    await transport.open()
    answering = asyncio.create_task(answer())
    try:
        # A hello that a busy machine delays would pass for the silence of another check.
        with mock.patch.object(peer_check, "HELLO_TIMEOUT_S", GENEROUS_S):
            yield received
        assert all(of.num_bytes_received < peer_check.BALLAST_BYTES for of in transport.traffic().values())
    finally:
        answering.cancel()
        await asyncio.wait([answering])
        await transport.close()


async def check(config: NodeConfig, folder: Path) -> peer_check.PeerFindings:
    (found,) = await PeerCheck(config, SitePlan(config, base_folder=folder)).run()
    return found


@pytest.mark.parametrize("incarnation", [0, 1], ids=["waiting for its first job", "training"])
async def test_a_running_node_is_compared_and_hears_only_ballast(
    configure: Callable[..., NodeConfig], tmp_path: Path, incarnation: int
) -> None:
    async with running(configure("tokyo"), tmp_path, incarnation=incarnation) as received:
        found = await check(configure("berlin"), tmp_path)

    assert found.faults == []
    assert found.facts[1:4] == ["same run, members and topology", "protocol 12", "same model"]
    assert found.facts[0].startswith("round trip ") and re.fullmatch(
        r"upload \d+(\.\d+)? Mbit/s", found.facts[4]
    )
    ballast = encode_message(Ballast(bytes(peer_check.BALLAST_BYTES)))
    assert received and all(tuple(map(bytes, one.payload)) == ballast for one in received)


async def test_an_older_release_is_named_and_sent_nothing(
    configure: Callable[..., NodeConfig], tmp_path: Path
) -> None:
    async with running(configure("tokyo"), tmp_path, version=11) as received:
        found = await check(configure("berlin"), tmp_path)

    (fault,) = found.faults
    assert fault.what.endswith("update p2pcodistill at tokyo") and received == []


async def test_every_difference_is_a_fault(configure: Callable[..., NodeConfig], tmp_path: Path) -> None:
    task = {"name": "language-model", "hidden_size": 7}
    async with running(configure("tokyo", run="other", task=task), tmp_path):
        found = await check(configure("berlin"), tmp_path)

    assert [fault.stage for fault in found.faults] == [Stage.AGREEING, Stage.AGREEING]
    told = " ".join(fault.what for fault in found.faults)
    assert "tokyo belongs to run 'other'" in told and "tokyo trains another model" in told


@pytest.mark.parametrize("max_examples", [100, 200])
async def test_sites_that_exchange_predictions_compare_their_examples_and_not_their_models(
    configure: Callable[..., NodeConfig], tmp_path: Path, max_examples: int
) -> None:
    ours = {"name": "clicks", "shared": {"max_examples": 100}}
    theirs = {"name": "clicks", "shared": {"max_examples": max_examples}, "hidden_sizes": (7,)}
    async with running(configure("tokyo", task=theirs), tmp_path):
        found = await check(configure("berlin", task=ours), tmp_path)

    assert ("same shared examples" in found.facts) is (max_examples == 100)
    told = [fault.what.partition(",")[0] for fault in found.faults]
    assert told == ([] if max_examples == 100 else ["tokyo has other shared examples"])


async def test_two_checks_hear_each_other(configure: Callable[..., NodeConfig], tmp_path: Path) -> None:
    both = await asyncio.gather(*(check(configure(name), tmp_path) for name in ("berlin", "tokyo")))

    for found in both:
        assert found.faults == []
        assert found.facts[1:3] == [Naming("checking", "too"), Naming("same run", "members", "topology")]


async def test_a_check_that_begins_later_is_not_taken_for_a_node_that_is_down(
    configure: Callable[..., NodeConfig], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    was_refused, connect = asyncio.Event(), peer_check._connect

    async def connect_and_tell(*arguments: Any) -> peer_check.Fault | None:
        obstacle = await connect(*arguments)
        if obstacle is not None:
            was_refused.set()
        return obstacle

    monkeypatch.setattr(peer_check, "_connect", connect_and_tell)
    config, told = configure("berlin"), io.StringIO()
    plan = SitePlan(config, base_folder=tmp_path)

    async def check_later() -> peer_check.PeerFindings:
        await was_refused.wait()
        return await check(configure("tokyo"), tmp_path)

    loop = asyncio.get_running_loop()
    monkeypatch.setattr(asyncio, "run", lambda run: asyncio.run_coroutine_threadsafe(run, loop).result())
    status, later = await asyncio.gather(asyncio.to_thread(try_peers, config, plan, told), check_later())

    assert status == 0 and later.faults == []
    assert "not running" not in told.getvalue() and "other way round" not in told.getvalue()
    assert told.getvalue().endswith("start the node\n")


async def test_a_check_that_ends_first_is_not_taken_for_a_slow_link(
    configure: Callable[..., NodeConfig], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    berlin, tokyo = (
        PeerCheck(of, SitePlan(of, base_folder=tmp_path)) for of in map(configure, ("berlin", "tokyo"))
    )
    measure, is_compared, has_left = berlin._measure, asyncio.Event(), asyncio.Event()
    is_open = berlin._heard["tokyo"].is_open
    monkeypatch.setattr(is_open, "clear", lambda: (asyncio.Event.clear(is_open), has_left.set()))

    async def measure_once_tokyo_has_left(found: peer_check.PeerFindings) -> None:
        is_compared.set()
        await has_left.wait()
        await measure(found)

    monkeypatch.setattr(berlin, "_measure", measure_once_tokyo_has_left)
    monkeypatch.setattr(tokyo, "_measure", lambda _: is_compared.wait())
    (found,), _ = await asyncio.gather(berlin.run(), tokyo.run())

    assert found.faults == [] and found.facts[-1] == Naming("ended before", "upload")


async def test_a_check_that_ends_just_before_this_one_does_not_hide_a_link_that_carries_nothing(
    configure: Callable[..., NodeConfig], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    berlin, tokyo = (
        PeerCheck(of, SitePlan(of, base_folder=tmp_path)) for of in map(configure, ("berlin", "tokyo"))
    )
    send, is_uploading, clock = berlin._transport.send, asyncio.Event(), SimpleNamespace(now_s=0.0)
    monkeypatch.setattr(peer_check, "time", SimpleNamespace(monotonic=lambda: clock.now_s))

    def send_no_bulk(peer: str, lane: Lane, payload: Any) -> bool:
        if lane is Lane.CONTROL:
            return send(peer, lane, payload)
        clock.now_s = 0.9 * peer_check.MEASURE_S
        is_uploading.set()
        return False

    monkeypatch.setattr(berlin._transport, "send", send_no_bulk)
    monkeypatch.setattr(tokyo, "_measure", lambda _: is_uploading.wait())
    (found,), _ = await asyncio.gather(berlin.run(), tokyo.run())

    (fault,) = found.faults
    assert fault.what == Naming("tokyo", "carries less")


def test_what_keeps_sites_apart_is_listed_in_order(
    configure: Callable[..., NodeConfig], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(peer_check, "ANSWER_TIMEOUT_S", 0.5)
    config, told = configure("berlin"), io.StringIO()
    assert try_peers(config, SitePlan(config, base_folder=tmp_path), told) == 1
    assert told.getvalue() == Naming("1.", "tokyo", "not running", "tcp://127.0.0.1")

    muted = config.model_copy(update={"peers": (config.peers[0].model_copy(update={"address": None}),)})
    told = io.StringIO()
    assert try_peers(muted, SitePlan(muted, base_folder=tmp_path), told) == 2
    first, second = told.getvalue().splitlines()[-2:]
    assert first == Naming("1. tokyo", "tunnel", "no address")
    assert second == Naming("2. tokyo", "not connected")


def test_peers_are_not_tried_beside_the_sites_own_node(
    configure: Callable[..., NodeConfig], tmp_path: Path
) -> None:
    config, told = configure("berlin", run_folder=tmp_path / "run"), io.StringIO()
    (tmp_path / "run").mkdir()
    with lock_folder(tmp_path / "run", "node"):
        assert try_peers(config, SitePlan(config, base_folder=tmp_path), told) == 0
    assert told.getvalue() == Naming("not tried", "running")


@pytest.mark.parametrize("has_connected", [True, False])
async def test_a_running_node_tells_of_a_peer_that_cannot_reach_it(
    configure: Callable[..., NodeConfig], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_connected: bool
) -> None:
    """Unless the peer has connected: through a tunnel, or from the same machine."""
    monkeypatch.setattr("p2pcodistill.core.node.process.Timing", lambda: SimpleNamespace(unanswered_s=0.0))
    config = configure("berlin")
    muted = config.model_copy(update={"peers": (config.peers[0].model_copy(update={"address": None}),)})
    told: list[Any] = []
    node: Any = SimpleNamespace(
        _plan=SitePlan(muted, base_folder=tmp_path),
        _awaited=None,
        _events=SimpleNamespace(write=told.append),
        state=SimpleNamespace(peers=SimpleNamespace(known={"tokyo"} if has_connected else set())),
    )

    await Node._tell_who_is_out_of_reach(node)

    assert [event.why.partition(":")[0] for event in told] == (
        [] if has_connected else [Naming("tokyo", "tunnel")]
    )


def test_the_upload_is_what_arrived_over_seconds_and_not_in_a_burst() -> None:
    arrived_s = {0: 0.0, 900: 0.1, 1000: 1.0, 1100: 2.0, 1190: 2.01, 1200: 3.0}
    assert peer_check.sustained_rate(arrived_s, 1.0) == 100
    assert peer_check.sustained_rate(arrived_s, 2.5) is None
