"""The node's HTTP server, on a port of its own: `/` is a status page, `/metrics` is for Prometheus, and `/ready` is a
readiness probe."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import socket
import time
from collections.abc import Callable
from http import HTTPStatus
from pathlib import Path
from urllib.parse import urlsplit

import p2pcodistill
from p2pcodistill.core.config.site import CoreConfig
from p2pcodistill.core.node.prometheus import metrics_of, render
from p2pcodistill.core.telemetry.state.site import ENDED, CoreState
from p2pcodistill.core.transport.base import is_ip_literal, join_address
from p2pcodistill.core.transport.sockets import explain_bind_error
from p2pcodistill.errors import AddressError

REQUEST_TIMEOUT_S = 10.0
MAX_LINE_BYTES = 8 << 10
MAX_HEADERS = 100
MAX_CONNECTIONS = 16

_PRIVATE_DOMAINS = (".localhost", ".local", ".internal", ".home.arpa", ".svc")
"""Nobody can register a name in these."""
_METRICS = "text/plain; version=0.0.4; charset=utf-8"
_TEXT = "text/plain; charset=utf-8"
_HTML = "text/html; charset=utf-8"
_CONFINED = (
    "Content-Security-Policy: default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'\r\n"
    "X-Content-Type-Options: nosniff\r\nCache-Control: no-store\r\n"
)


class MetricsServer:
    """Serves `state` as it is at each request, at the `metrics_port` of `config`. `page` makes what is served at `/`."""

    def __init__(
        self, config: CoreConfig, state: CoreState, run_folder: Path, page: Callable[[], str | None]
    ) -> None:
        """Listen at once, so that a port in use keeps the node from starting. Raises AddressError."""
        self._run, self._state, self._run_folder, self._page = config.run, state, run_folder, page
        host, port = config.metrics_host, config.metrics_port or 0
        self._names = {
            host.lower(),
            socket.gethostname().lower(),
            urlsplit(config.public_address or "").hostname,
        }
        """These are known to be this machine's."""
        self._num_connections = 0
        family = socket.AF_INET6 if is_ip_literal(host) and ":" in host else socket.AF_INET
        try:
            self._socket = socket.create_server((host, port), family=family)
        except OSError as error:
            raise AddressError(f"metrics: {explain_bind_error(join_address(host, port), error)}") from None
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
                        writer.write(self._answer(*await _read_request(reader)))
                        await writer.drain()
        finally:
            self._num_connections -= 1
            writer.close()

    def _may_be_rebound(self, headers: dict[str, str]) -> bool:
        """Whether a web site may be asking through the user's browser, by letting its own name resolve to this machine.

        Other programs may use any name. A site can change what its scripts send as User-Agent, but
        browsers always add Accept-Language.
        """
        host = urlsplit(f"//{headers.get('host', '')}").hostname or ""
        if "." not in host or is_ip_literal(host) or host in self._names or host.endswith(_PRIVATE_DOMAINS):
            return False
        return "accept-language" in headers or headers.get("user-agent", "").startswith("Mozilla/")

    def _metrics(self) -> str:
        try:
            free_bytes = shutil.disk_usage(self._run_folder).free
        except OSError:  # the disk does not answer, which must not hide everything else
            free_bytes = None
        version = p2pcodistill.__version__
        return render(
            metrics_of(self._state, run=self._run, version=version, now_s=time.time(), free_bytes=free_bytes)
        )

    def _answer(self, request: str, headers: dict[str, str]) -> bytes:
        method, _, rest = request.partition(" ")
        path = rest.partition(" ")[0].partition("?")[0]
        kind, allow = _TEXT, ""
        if method not in ("GET", "HEAD"):
            status, body = HTTPStatus.METHOD_NOT_ALLOWED, "only GET and HEAD are answered here\n"
            allow = "Allow: GET, HEAD\r\n"  # which RFC 9110 requires of a 405
        elif path == "/" and self._may_be_rebound(headers):
            status = HTTPStatus.FORBIDDEN
            body = "in a browser, open this as localhost or by its IP address, or set metrics_host to this name\n"
        elif path == "/" and (page := self._page()) is not None:
            status, body, kind = HTTPStatus.OK, page, _HTML
        elif path == "/metrics":
            status, body, kind = HTTPStatus.OK, self._metrics(), _METRICS
        elif path == "/ready":
            is_ready, body = self._state.state not in ("stopping", *ENDED), f"{self._state.state}\n"
            status = HTTPStatus.OK if is_ready else HTTPStatus.SERVICE_UNAVAILABLE
        else:
            status, body = HTTPStatus.NOT_FOUND, "there are /, /metrics and /ready\n"
        content = body.encode()
        head = (
            f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Type: {kind}\r\nContent-Length: {len(content)}\r\n"
            f"{allow}{_CONFINED}Connection: close\r\n\r\n"
        )
        return head.encode() + (b"" if method == "HEAD" else content)


async def _read_request(reader: asyncio.StreamReader) -> tuple[str, dict[str, str]]:
    """The first line of a request, and its headers by their names in lower case. Raises ValueError if it is too long."""
    first = await reader.readline()
    headers: dict[str, str] = {}
    for _ in range(MAX_HEADERS):
        name, _, value = (await reader.readline()).decode("latin-1").strip().partition(":")
        if not name:
            return first.decode("latin-1"), headers
        headers[name.lower()] = value.strip()
    raise ValueError("too many headers")
