"""`--check-peers` behind a proxy and with a relay: whose refusal it is, and which missing links are no fault."""

from __future__ import annotations

import asyncio
import io
from pathlib import Path
from typing import Any

import pytest
from cli.measuring import measure_briefly
from core.transport.proxies import PASSWORD, USER, SmallProxy
from helpers.patience import GENEROUS_S
from helpers.wording import Naming
from integration.conftest import free_ports

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.node import FEATURES
from p2pcodistill.assembly.plan import SitePlan
from p2pcodistill.cli.checking import check_peers
from p2pcodistill.cli.checking.check_peers import PeerCheck, PeerFindings, Stage, try_peers
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.identity import Identity
from p2pcodistill.core.node.process import Node


class Members:
    """`ward` and `clinic` only dial out, to the relay `hub`."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        (self.port,) = free_ports(1)
        self.peers: dict[str, dict[str, Any]] = {}
        for name in ("ward", "clinic", "hub"):
            (identity := Identity.generate()).save(folder / f"{name}.key")
            self.peers[name] = {"name": name, "public_identity": str(identity.public)}
        self.peers["hub"] |= {"only_relays": True, "address": f"tcp://127.0.0.1:{self.port}"}

    def config(self, name: str, **keys: Any) -> NodeConfig:
        peers = [peer for other, peer in self.peers.items() if other != name]
        table = {"name": name, "listen": "tcp://127.0.0.1:0", "peers": peers} | keys
        return parse_model(NodeConfig, table, source=name)

    def behind(self, proxy: SmallProxy, password: str = PASSWORD) -> NodeConfig:
        (self.folder / "password").write_text(password, encoding="utf-8")
        url = f"{proxy.scheme}://{USER}@127.0.0.1:{proxy.port}"
        return self.config("ward", proxy=url, proxy_password_file="password")

    async def check(self, config: NodeConfig) -> dict[str, PeerFindings]:
        findings = await PeerCheck(config, SitePlan(config, base_folder=self.folder)).run()
        return {found.peer: found for found in findings}

    async def check_beside_relay(self, config: NodeConfig) -> dict[str, PeerFindings]:
        own = self.config("hub", only_relays=True, listen=f"tcp://127.0.0.1:{self.port}")
        has_started = asyncio.Event()
        node = Node(own, base_folder=self.folder, subscriber=lambda _: has_started.set(), features=FEATURES)
        running = asyncio.create_task(node.run())
        try:
            await asyncio.wait_for(has_started.wait(), GENEROUS_S)
            return await self.check(config)
        finally:
            running.cancel()
            await asyncio.wait([running])


@pytest.fixture
def members(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Members:
    measure_briefly(monkeypatch)
    return Members(tmp_path)


async def test_a_site_that_reaches_its_relay_through_a_proxy_has_nothing_to_mend(members):
    async with SmallProxy("socks5", password=PASSWORD) as proxy:
        found = await members.check_beside_relay(members.behind(proxy))
    assert found["hub"].faults == found["clinic"].faults == []
    assert found["hub"].facts[0] == f"the proxy socks5://127.0.0.1:{proxy.port} lets this site through"
    assert "it only relays" in found["hub"].facts and found["hub"].facts[-1].startswith("upload ")
    assert found["clinic"].facts == [Naming("no direct link", "connect to hub")]


async def test_sites_that_only_dial_out_check_each_other_through_the_relay(members):
    checking = asyncio.create_task(members.check(members.config("clinic")))
    found = await members.check_beside_relay(members.config("ward"))
    await checking
    assert found["clinic"].faults == []
    assert found["clinic"].facts[0] == Naming("no direct link", "through hub", "encrypted")
    assert "same model" in found["clinic"].facts


async def test_a_refusal_of_the_peer_is_not_blamed_on_the_proxy(members):
    async with SmallProxy("http", password=PASSWORD) as proxy:
        config = members.behind(proxy)
        members.peers["ward"]["public_identity"] = str(Identity.generate().public)
        found = await members.check_beside_relay(config)
    (fault,) = found["hub"].faults
    assert fault.stage is Stage.RECOGNISING and "does not know our key" in fault.what
    assert found["hub"].facts[0].endswith("lets this site through")


@pytest.mark.parametrize(
    ("password", "forbids", "status", "what"),
    [
        ("mistyped", False, 2, "(407 Proxy Authentication Required)"),
        (PASSWORD, True, 2, "refuses to connect to hub at"),
        (PASSWORD, False, 1, "hub does not answer the proxy"),
    ],
)
async def test_what_the_proxy_says_is_told_as_its_own(members, monkeypatch, password, forbids, status, what):
    monkeypatch.setattr(check_peers, "ANSWER_TIMEOUT_S", 0.1)
    async with SmallProxy("http", password=PASSWORD) as proxy:
        proxy.forbids = forbids
        config, told = members.behind(proxy, password), io.StringIO()
        plan = SitePlan(config, base_folder=members.folder)
        assert await asyncio.to_thread(try_peers, config, plan, told) == status
    last = told.getvalue().splitlines()[-1]
    assert last.startswith("  1. ") and what in last and password not in told.getvalue()
    assert proxy.num_refused_logins == (password != PASSWORD)


async def test_a_proxy_of_the_machine_is_suggested_but_not_used_unasked(members, monkeypatch):
    async def no_such_name(*_: object) -> None:
        return None

    monkeypatch.setattr(check_peers, "ANSWER_TIMEOUT_S", 0.1)
    monkeypatch.setattr(check_peers, "resolve_address", no_such_name)
    async with SmallProxy("http") as proxy:
        monkeypatch.setenv("https_proxy", f"127.0.0.1:{proxy.port}")
        (fault,) = (await members.check(members.config("ward")))["hub"].faults
    assert fault.what.endswith('set proxy = "environment" to dial through it') and proxy.asked == []
