"""What a site tells Prometheus, and who asks whether it is ready."""

from __future__ import annotations

import asyncio
import re
import socket
from pathlib import Path

import pytest
from helpers.patience import GENEROUS_S

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.node.http_server import MAX_LINE_BYTES, MetricsServer
from p2pcodistill.core.node.prometheus import metrics_of, render
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import (
    LinkMeasured,
    NodeStarted,
    NodeStopping,
    PeerConnected,
    Refused,
    VersionAnnounced,
)
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.training_events import TeacherSwapped
from p2pcodistill.errors import AddressError

SAMPLE = re.compile(r'(\w+)(?:\{((?:\w+="(?:[^"\\\n]|\\[\\"n])*",?)+)\})? (\S+)')


@pytest.fixture
def state() -> SiteState:
    return SiteState()


def tell(state: SiteState, event: Event, time_s: float = 1000.0) -> None:
    state.update(to_record(event) | {"time_unix_s": time_s})


def samples(text: str) -> dict[str, float]:
    """The values in the text format, by name and labels. Every line has to be a comment or a sample."""
    lines = [line for line in text.splitlines() if not line.startswith("# ")]
    matches = [SAMPLE.fullmatch(line) for line in lines]
    assert all(matches), lines
    return {line.rpartition(" ")[0]: float(line.rpartition(" ")[2]) for line in lines}


def start(state: SiteState) -> None:
    tell(
        state,
        NodeStarted("berlin", "run", "tcp://127.0.0.1:1", 1, ["lima", "tokyo"], 7, ["tokyo"], ["lima"], 0),
    )
    tell(state, PeerConnected("tokyo"))


def test_the_state_has_names_that_do_not_change(state: SiteState) -> None:
    start(state)
    tell(state, LinkMeasured("tokyo", 8.0, None, 20.0, 0, 0))
    tell(state, VersionAnnounced("tokyo", 1, 50, 9))
    tell(state, TeacherSwapped(60, "tokyo", 1, 50))
    tell(state, VersionAnnounced("tokyo", 1, 100, 9), time_s=1050.0)
    tell(state, Refused(None, "unknown-peer", "somebody", 3))

    text = render(metrics_of(state, run='a "run"\\', version="1.0", now_s=1060.0, free_bytes=5))

    told = samples(text)
    assert told['p2pcodistill_info{run="a \\"run\\"\\\\",site="berlin",version="1.0"}'] == 1
    assert told['p2pcodistill_state{state="starting"}'] == 1
    assert told['p2pcodistill_peer_connected{peer="tokyo"}'] == 1
    assert told['p2pcodistill_peer_connected{peer="lima"}'] == 0
    assert told['p2pcodistill_link_upload_bits_per_second{peer="tokyo"}'] == 8e6
    assert told['p2pcodistill_link_round_trip_seconds{peer="tokyo"}'] == 0.02
    assert 'p2pcodistill_link_download_bits_per_second{peer="tokyo"}' not in told, "it is not known"
    assert told['p2pcodistill_teacher_step{teacher="tokyo"}'] == 50
    assert told['p2pcodistill_teacher_staleness_steps{teacher="tokyo"}'] == 50
    assert told['p2pcodistill_teacher_age_seconds{teacher="tokyo"}'] == 60
    assert told['p2pcodistill_refusals_total{reason="unknown-peer"}'] == 3
    assert told["p2pcodistill_disk_free_bytes"] == 5
    assert "# TYPE p2pcodistill_refusals_total counter" in text
    assert "p2pcodistill_loss" not in text


async def ask(port: int, request: bytes) -> str:
    async with asyncio.timeout(GENEROUS_S):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(request)
        answer = await reader.read()
        writer.close()
        await writer.wait_closed()
    return answer.decode()


async def test_requests_are_answered_from_the_present_state(state: SiteState, tmp_path: Path) -> None:
    server = MetricsServer(NodeConfig(name="berlin", metrics_port=0), state, tmp_path, lambda: None)
    running = asyncio.create_task(server.run())
    start(state)
    try:
        answer = await ask(server.port, b"GET /metrics HTTP/1.1\r\nHost: berlin\r\n\r\n")
        head, _, body = answer.partition("\r\n\r\n")
        assert head.startswith("HTTP/1.1 200 OK\r\nContent-Type: text/plain; version=0.0.4")
        assert f"Content-Length: {len(body)}" in head
        assert samples(body)["p2pcodistill_disk_free_bytes"] > 0
        assert (await ask(server.port, b"GET /ready HTTP/1.0\r\n\r\n")).endswith("\r\n\r\nstarting\n")
        tell(state, NodeStopping("SIGTERM"))
        assert (await ask(server.port, b"GET /ready HTTP/1.0\r\n\r\n")).startswith("HTTP/1.1 503 ")
        assert (await ask(server.port, b"GET /other HTTP/1.0\r\n\r\n")).startswith("HTTP/1.1 404 ")
        refusal = await ask(server.port, b"POST /metrics HTTP/1.0\r\n\r\n")
        assert refusal.startswith("HTTP/1.1 405 ") and "\r\nAllow: GET, HEAD\r\n" in refusal
        assert await ask(server.port, b"GET /" + bytes(2 * MAX_LINE_BYTES) + b"\r\n\r\n") == ""
    finally:
        running.cancel()
        await asyncio.wait([running])
        server.close()


async def test_the_page_is_refused_to_browsers_under_a_name_that_a_web_site_could_own(
    state: SiteState, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: "Berlin.example")
    server = MetricsServer(NodeConfig(name="berlin", metrics_port=0), state, tmp_path, lambda: "page")
    running = asyncio.create_task(server.run())

    async def status(path: str, host: str, header: str) -> int:
        request = f"GET {path} HTTP/1.1\r\nHost: {host}:9464\r\n{header}\r\n\r\n"
        return int((await ask(server.port, request.encode())).split()[1])

    try:
        assert await status("/", "berlin.trial", "User-Agent: curl/8.5.0") == 200
        for browser in ("User-Agent: Mozilla/5.0", "User-Agent: curl/8.5.0\r\nAccept-Language: de"):
            assert await status("/", "elsewhere.example", browser) == 403
            for host in (
                "localhost",
                "10.0.0.5",
                "[::1]",
                "berlin",
                "berlin.example",
                "a.b.svc.cluster.local",
            ):
                assert await status("/", host, browser) == 200
            for path in ("/metrics", "/ready"):  # monitors may send the headers of a browser
                assert await status(path, "elsewhere.example", browser) == 200
    finally:
        running.cancel()
        await asyncio.wait([running])
        server.close()


def test_a_port_in_use_is_named(state: SiteState, tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(
            AddressError, match=f"metrics: cannot listen on tcp://127.0.0.1:{port}: the port is in use"
        ):
            MetricsServer(NodeConfig(name="berlin", metrics_port=port), state, tmp_path, lambda: None)
