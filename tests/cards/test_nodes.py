"""Real nodes in a line, berlin - tokyo - lima, whose workers only report events. All that they send is read."""

from __future__ import annotations

import asyncio
import contextlib
import io
import json
import shutil
import struct
import subprocess
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest
from cards.states import training_events
from core.node.worlds import IDENTITIES, KEYS
from helpers.patience import GENEROUS_S
from helpers.ports import free_ports

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.node import FEATURES
from p2pcodistill.cards import service as cards
from p2pcodistill.cards.card import TOPIC_NAME
from p2pcodistill.cards.config import FIELDS, CardsConfig
from p2pcodistill.cli.commands import main
from p2pcodistill.core.config.site import PeerConfig
from p2pcodistill.core.gossip.codec import decode_message
from p2pcodistill.core.gossip.messages import Statement
from p2pcodistill.core.node import process
from p2pcodistill.core.node.process import Node
from p2pcodistill.core.transport.zeromq import ZeroMQTransport
from p2pcodistill.federated.global_model.events import MembersAwaited

NAMES = ("berlin", "tokyo", "lima")
ALL = CardsConfig(fields=tuple(FIELDS))
MARKUP = "<img src=x onerror=alert(1)></td><script>1</script>\x1b[2J"
FIGURES = (0.6543, 0.7123, 0.4321, 0.8642, 0.9753, 0.5678, 0.7958)


class Line:
    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.folder, self.sent = folder, defaultdict(list)
        *self._ports, self.page_port = free_ports(4)
        line, send = self, ZeroMQTransport.send

        class Workers:
            is_heard = False

            def __init__(self, _config: Any, _plan: Any, _folder: Any, events: Any, *_: Any) -> None:
                self._events = events

            async def send(self, message: Any) -> None:
                pass

            async def run(self) -> bool:
                for event in (*training_events(), MembersAwaited(200, [MARKUP], "pace", 1.0)):
                    self._events.write(event)
                await line.begun.wait()
                await line.end.wait()
                return True

        def tapped(transport: Any, peer: str, lane: Any, payload: Any) -> bool:
            sender = next(name for name, node in self.nodes.items() if node._transport is transport)
            self.sent[sender].append([bytes(part) for part in payload])
            return send(transport, peer, lane, payload)

        monkeypatch.setattr(process, "workers_of", Workers)
        monkeypatch.setattr(process, "keep_freed_buffers", lambda: None)
        monkeypatch.setattr(ZeroMQTransport, "send", tapped)
        monkeypatch.setattr(cards, "MIN_INTERVAL_S", 0.05)
        monkeypatch.setattr(cards, "INTERVAL_PER_MEMBER_S", 0.0)
        for name in NAMES:
            IDENTITIES[name].save(folder / f"{name}.key")

    @contextlib.asynccontextmanager
    async def running(self, **cards_of: CardsConfig) -> AsyncIterator[None]:
        addresses = {name: f"tcp://127.0.0.1:{port}" for name, port in zip(NAMES, self._ports, strict=True)}
        peers = [
            PeerConfig(name=name, public_identity=str(KEYS[name]), address=addresses[name]) for name in NAMES
        ]
        self.begun, self.end, self.nodes = asyncio.Barrier(len(NAMES) + 1), asyncio.Event(), {}
        for name in NAMES:
            config = NodeConfig(
                name=name,
                listen=addresses[name],
                peers=tuple(peer for peer in peers if peer.name != name),
                members=NAMES,
                topology="line:3",
                cards=cards_of.get(name),
                metrics_port=self.page_port if name == "berlin" else None,
            )
            self.nodes[name] = Node(config, base_folder=self.folder, features=FEATURES)
        async with asyncio.timeout(2 * GENEROUS_S), asyncio.TaskGroup() as tasks:
            for node in self.nodes.values():
                tasks.create_task(node.run())
            await self.begun.wait()
            yield
            self.end.set()

    def status(self, *flags: str) -> str:
        with contextlib.redirect_stdout(io.StringIO()) as out:
            assert main(["status", str(self.folder / "runs/run-berlin"), "--all", *flags]) == 0
        return out.getvalue()

    async def until_card(self, name: str, holds: Callable[[Any], Any]) -> None:
        """Until berlin's card of `name` is as wanted."""
        while not holds(json.loads(self.status("--json"))["members"][name]["card"]):  # noqa: ASYNC110
            await asyncio.sleep(0.1)

    async def get(self, host: str) -> str:
        reader, writer = await asyncio.open_connection("127.0.0.1", self.page_port)
        writer.write(f"GET / HTTP/1.1\r\nHost: {host}\r\nUser-Agent: Mozilla/5.0\r\n\r\n".encode())
        answer = await reader.read()
        writer.close()
        await writer.wait_closed()
        return answer.decode()

    def figures_sent_by(self, name: str) -> set[float]:
        """Those that are anywhere in its messages, as text or as numbers, except in the cards of others."""
        own = [
            b"".join(payload)
            for payload in self.sent[name]
            if not (isinstance(message := decode_message(payload), Statement) and message.signer != name)
        ]
        assert own
        forms = {
            x: [str(x).encode(), *(struct.pack(kind, x) for kind in ("<d", ">d", "<f", ">f"))]
            for x in FIGURES
        }
        return {x for x, of in forms.items() if any(form in sent for form in of for sent in own)}


@pytest.fixture
def line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Line:
    monkeypatch.setattr("p2pcodistill.cli.node._importing_quickly", contextlib.nullcontext)
    return Line(tmp_path, monkeypatch)


async def test_a_member_with_cards_off_passes_on_those_of_others_and_sends_no_figure(line: Line) -> None:
    async with line.running(lima=ALL):
        await line.until_card(
            "lima", lambda card: card and card["gain"] and card["links"] and card["waiting"]
        )
        page, told = await line.get(f"localhost:{line.page_port}"), line.status()
        assert (await line.get("elsewhere.example")).startswith("HTTP/1.1 403")
    assert "Content-Security-Policy: default-src 'none'" in page and "better: berlin, lima" in page
    assert "&lt;img" in page and "<img" not in page and "\x1b" not in page + told
    assert "tokyo: connected, no card" in told and "lima: blocked" in told
    assert "gain     better: log loss 0.432 against 0.568 alone" in told
    assert line.figures_sent_by("tokyo") == line.figures_sent_by("berlin") == set()
    assert line.figures_sent_by("lima") == {0.7123, 0.4321, 0.8642, 0.5678}, "the search finds what is there"
    statements = [each for sent in line.sent["tokyo"] if isinstance(each := decode_message(sent), Statement)]
    assert {(each.topic, each.signer) for each in statements} == {(TOPIC_NAME, "lima")}

    async with line.running():  # lima has switched its cards off
        await line.until_card("lima", lambda card: card is None)


@pytest.mark.skipif(shutil.which("chromium") is None, reason="needs chromium")
async def test_a_browser_shows_the_page_and_the_text_of_peers_stays_text(line: Line, tmp_path: Path) -> None:
    flags = [
        "--headless",
        "--no-sandbox",
        "--disable-gpu",
        "--disable-background-networking",
        "--no-proxy-server",
    ]
    flags += [
        "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
        f"--user-data-dir={tmp_path / 'browser'}",
    ]
    command = ["chromium", *flags, "--dump-dom", f"http://127.0.0.1:{line.page_port}/"]
    async with line.running(lima=ALL):
        await line.until_card("lima", lambda card: card and card["waiting"] and card["links"])
        shown = await asyncio.to_thread(
            subprocess.run, command, capture_output=True, text=True, timeout=GENEROUS_S
        )
    assert shown.stdout.count("<polyline") == shown.stdout.count('<line class="link"') == 2
    assert shown.stdout.count("waits for &lt;img src=x") == 2
    assert "<img" not in shown.stdout and "<script" not in shown.stdout
