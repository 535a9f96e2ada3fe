"""Answers HTTP requests about the node on a port of its own: `/metrics` for Prometheus, `/ready` for whatever starts it."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import socket
import time
from collections.abc import Callable
from http import HTTPStatus
from pathlib import Path

import p2pcodistill
from p2pcodistill.config.site import NodeConfig
from p2pcodistill.errors import AddressError
from p2pcodistill.node.prometheus import metrics_of, render
from p2pcodistill.telemetry.state.site import ENDED, SiteState
from p2pcodistill.transport.base import is_ip_literal
from p2pcodistill.transport.sockets import explain_bind_error

REQUEST_TIMEOUT_S = 10.0
MAX_LINE_BYTES = 8 << 10
MAX_HEADERS = 100
MAX_CONNECTIONS = 16

_METRICS = "text/plain; version=0.0.4; charset=utf-8"
_TEXT = "text/plain; charset=utf-8"


def open_metrics(config: NodeConfig, state: SiteState, run_folder: Path) -> MetricsServer | None:
    """The server that `config` asks for, if any. It tells of `state` as it is at each request. Raises AddressError."""
    if config.metrics_port is None:
        return None

    def metrics() -> str:
        try:
            free_bytes = shutil.disk_usage(run_folder).free
        except OSError:  # the disk does not answer, which must not hide everything else
            free_bytes = None
        version = p2pcodistill.__version__
        return render(
            metrics_of(state, run=config.run, version=version, now_s=time.time(), free_bytes=free_bytes)
        )

    def readiness() -> tuple[bool, str]:
        return state.state not in ("stopping", *ENDED), state.state

    return MetricsServer(config.metrics_host, config.metrics_port, metrics=metrics, readiness=readiness)


class MetricsServer:
    """Listens on `host` and `port`. `metrics` and `readiness` are called for each request: the latter returns whether the
    site is ready, and a word that says what it is doing."""

    def __init__(
        self, host: str, port: int, *, metrics: Callable[[], str], readiness: Callable[[], tuple[bool, str]]
    ) -> None:
        """Listen at once, so that a port in use keeps the node from starting. Raises AddressError."""
        self._metrics, self._readiness = metrics, readiness
        self._num_connections = 0
        family = socket.AF_INET6 if is_ip_literal(host) and ":" in host else socket.AF_INET
        try:
            self._socket = socket.create_server((host, port), family=family)
        except OSError as error:
            where = f"tcp://[{host}]:{port}" if ":" in host else f"tcp://{host}:{port}"
            raise AddressError(f"metrics: {explain_bind_error(where, error)}") from None
        self.port: int = self._socket.getsockname()[1]

    def close(self) -> None:
        """Stop listening."""
        self._socket.close()

    async def run(self) -> None:
        """Answer requests until cancelled."""
        async with asyncio.TaskGroup() as tasks:

            def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
                tasks.create_task(self._serve(reader, writer))

            server = await asyncio.start_server(accept, sock=self._socket, limit=MAX_LINE_BYTES)
            async with server:
                await server.serve_forever()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._num_connections += 1
        try:
            if self._num_connections <= MAX_CONNECTIONS:
                # A client that is slow, talks too much or hangs up gets no answer.
                with contextlib.suppress(TimeoutError, ValueError, OSError):
                    async with asyncio.timeout(REQUEST_TIMEOUT_S):
                        writer.write(self._answer(await _read_request(reader)))
                        await writer.drain()
        finally:
            self._num_connections -= 1
            writer.close()

    def _answer(self, request: str) -> bytes:
        method, _, rest = request.partition(" ")
        path = rest.partition(" ")[0].partition("?")[0]
        kind, allow = _TEXT, ""
        if method not in ("GET", "HEAD"):
            status, body = HTTPStatus.METHOD_NOT_ALLOWED, "only GET and HEAD are answered here\n"
            allow = "Allow: GET, HEAD\r\n"  # which RFC 9110 requires of a 405
        elif path == "/metrics":
            status, body, kind = HTTPStatus.OK, self._metrics(), _METRICS
        elif path == "/ready":
            is_ready, word = self._readiness()
            status, body = HTTPStatus.OK if is_ready else HTTPStatus.SERVICE_UNAVAILABLE, f"{word}\n"
        else:
            status, body = HTTPStatus.NOT_FOUND, "there are /metrics and /ready\n"
        content = body.encode()
        head = (
            f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Type: {kind}\r\nContent-Length: {len(content)}\r\n"
            f"{allow}Connection: close\r\n\r\n"
        )
        return head.encode() + (b"" if method == "HEAD" else content)


async def _read_request(reader: asyncio.StreamReader) -> str:
    """The first line of a request, once all its headers have been read. Raises ValueError if it is too long."""
    first = await reader.readline()
    for _ in range(MAX_HEADERS):
        if not (await reader.readline()).strip():
            return first.decode("latin-1")
    raise ValueError("too many headers")
