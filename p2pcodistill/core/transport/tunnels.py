"""Connections through a proxy: HTTP `CONNECT` (RFC 9110, with the Basic scheme of RFC 7617) and SOCKS5 (RFC 1928, 1929).

libzmq does not support `CONNECT`, cannot be handed a connection, and would not report why a proxy refuses. So a tunnel is
opened here, libzmq dials a port on loopback that takes one connection, and bytes are copied between the two. CURVE still
runs from end to end. The proxy looks up the peer's name, which machines behind one often cannot.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import ipaddress
import math
import os
import re
import socket
import ssl
import time
from collections.abc import AsyncIterator
from http import HTTPStatus

from p2pcodistill.core.config.proxy import Proxy, host_and_port
from p2pcodistill.core.transport import tcp
from p2pcodistill.core.transport.base import is_ip_literal, join_address, split_address
from p2pcodistill.core.transport.bottleneck import LONG_ROUND_TRIP_S
from p2pcodistill.core.transport.sockets import Timing, accept_one, resolve_address
from p2pcodistill.errors import ConfigError, ProxyError, UnansweredError

MAX_HEAD_BYTES = 64 << 10
MAX_PASSWORD_PAUSE_S = 900.0
_BUFFER_BYTES = 256 << 10
_STATUS_LINE = re.compile(rb"HTTP/1\.[01] ([0-9]{3})\b")
_PHRASES = {status.value: f"{status.value} {status.phrase}" for status in HTTPStatus}
"""The proxy's own words are never shown: they may repeat the request, with the password."""
_NO_LOGIN, _PASSWORD = 0, 2
_IPV4, _NAME, _IPV6 = 1, 3, 4
_SOCKS_UNREACHED = {
    1: "general failure",
    3: "network unreachable",
    4: "host unreachable",
    5: "connection refused",
    6: "timed out",
}

_Credentials = tuple[bytes, bytes] | None
_Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class _LoginError(ProxyError):
    """The proxy does not accept the user and password, or their absence."""


class Tunnels:
    """Opens tunnels through `proxy`.

    A password that was refused is tried again only after a pause, which grows: a few wrong ones lock an account in many
    organisations. Another password is tried at once.
    """

    def __init__(self, proxy: Proxy, timing: Timing) -> None:
        self.proxy, self._timing = proxy, timing
        self.num_open = 0
        self._logging_in = asyncio.Lock()
        self._accepted: _Credentials = None
        self._refused: tuple[_Credentials, str] = None, ""
        self._pause_s, self._paused_until_s = 0.0, -math.inf
        self._num_failures = 0
        self._tls = ssl.create_default_context() if proxy.scheme == "https" else None

    def is_for(self, address: str) -> bool:
        """Whether `address` is dialled through the proxy."""
        return self.proxy.is_for(*split_address(address))

    @contextlib.asynccontextmanager
    async def open(self, peer: str, address: str) -> AsyncIterator[str]:
        """A tunnel to `peer` at `address`; gives the address on loopback that leads there.

        Raises ProxyError if the proxy is the obstacle, and UnansweredError if it cannot reach the peer.
        """
        far_reader, far_writer = await self._connect(peer, address)
        self.num_open += 1
        try:
            with _listen_on_loopback() as entrance:
                entered = asyncio.Event()
                copying = asyncio.create_task(_copy(entrance, entered, far_reader, far_writer))
                try:
                    yield f"tcp://127.0.0.1:{entrance.getsockname()[1]}"
                finally:
                    try:
                        if entered.is_set():  # last words are still on their way
                            await asyncio.wait([copying], timeout=self._timing.flush_s)
                    finally:
                        copying.cancel()
                        await asyncio.wait([copying])
        finally:
            self.num_open -= 1
            far_writer.transport.abort()

    async def is_full(self, peer: str, address: str) -> bool:
        """Whether the proxy refuses one more tunnel to a peer to which it has some. Its answers do not distinguish a limit
        on connections from a forbidden or absent host."""
        try:
            async with self.open(peer, address):
                return False
        except (ProxyError, UnansweredError) as error:
            return not isinstance(error, _LoginError)

    async def _connect(self, peer: str, address: str) -> _Streams:
        try:
            credentials = self.proxy.credentials()
        except ConfigError as error:
            raise _LoginError(str(error)) from None
        if credentials is not None and credentials != self._accepted:
            async with self._logging_in:  # or each peer would cost an attempt
                if credentials != self._accepted:
                    return await self._log_in(peer, address, credentials)
        try:
            return await self._ask(peer, address, credentials)
        except _LoginError:
            self._accepted = None
            raise

    async def _log_in(self, peer: str, address: str, credentials: _Credentials) -> _Streams:
        refused, why = self._refused
        if credentials != refused:
            self._pause_s = 0.0
        elif time.monotonic() < self._paused_until_s:
            raise _LoginError(why)
        try:
            streams = await self._ask(peer, address, credentials)
        except _LoginError as error:
            self._refused = credentials, str(error)
            self._pause_s = min(4 * self._pause_s or self._timing.password_pause_s, MAX_PASSWORD_PAUSE_S)
            self._paused_until_s = time.monotonic() + self._pause_s
            raise
        except UnansweredError:  # the proxy has tried
            self._accepted = credentials
            raise
        self._accepted, self._pause_s = credentials, 0.0
        return streams

    async def _ask(self, peer: str, address: str, credentials: _Credentials) -> _Streams:
        reader, writer = await self._reach_proxy()
        if not writer.is_closing():
            tcp.prefer_bbr(writer.get_extra_info("socket").fileno(), LONG_ROUND_TRIP_S)
        request = _Request(self.proxy, credentials, peer, address, reader, writer)
        timeout_s = self._timing.proxy_timeout_s
        with contextlib.ExitStack() as on_failure:
            on_failure.callback(writer.transport.abort)
            try:
                async with asyncio.timeout(timeout_s):
                    await (request.socks5() if self.proxy.scheme == "socks5" else request.http())
            except TimeoutError:
                if not request.is_made:  # an HTTP proxy waits in silence for the end of a SOCKS greeting
                    raise request.not_understood() from None
                raise request.unreached(f"no answer within {timeout_s:g} s") from None
            except OSError, EOFError, asyncio.LimitOverrunError:
                raise request.not_understood() from None
            on_failure.pop_all()
        return reader, writer

    async def _reach_proxy(self) -> _Streams:
        proxy = self.proxy
        try:
            async with asyncio.timeout(self._timing.proxy_timeout_s):
                # If the name has several addresses, the one that works is kept.
                target = await resolve_address(join_address(proxy.host, proxy.port), self._num_failures)
                if target is not None:
                    return await asyncio.open_connection(
                        *split_address(target),
                        limit=_BUFFER_BYTES,
                        ssl=self._tls,
                        server_hostname=proxy.host if self._tls else None,
                    )
            why = "its name does not resolve"
        except ssl.SSLCertVerificationError as error:
            raise ProxyError(
                f"the certificate of the proxy {proxy} is not trusted ({error.verify_message}): name the file of your "
                "organisation's authority in the variable SSL_CERT_FILE"
            ) from None
        except ssl.SSLError:
            raise ProxyError(f"the proxy {proxy} does not speak TLS: most take http:// in the URL") from None
        except OSError as error:
            why = os.strerror(error.errno) if error.errno else "no answer"
        self._num_failures += 1
        raise ProxyError(
            f"cannot connect to the proxy {proxy} ({why}): check `proxy`, and that the proxy is running"
        )


class _Request:
    """Asks a proxy for one tunnel, and reads no further than its answer: the peer speaks first."""

    def __init__(
        self,
        proxy: Proxy,
        credentials: _Credentials,
        peer: str,
        address: str,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> None:
        self._proxy, self._credentials = proxy, credentials
        self._peer, self._address = peer, address
        self._host, self._port = split_address(address)
        self._reader, self._writer = reader, writer
        self.is_made = False
        """Whether the proxy has been sent the target."""

    async def http(self) -> None:
        target = host_and_port(self._host, self._port)
        lines = [f"CONNECT {target} HTTP/1.1", f"Host: {target}", "User-Agent: p2pcodistill"]
        if self._credentials is not None:
            lines.append(
                f"Proxy-Authorization: Basic {base64.b64encode(b':'.join(self._credentials)).decode()}"
            )
        self._writer.write("\r\n".join([*lines, "", ""]).encode())
        self.is_made = True
        status, head = await self._final_answer()
        answer = _PHRASES.get(status, str(status))
        if status in (HTTPStatus.PROXY_AUTHENTICATION_REQUIRED, HTTPStatus.UNAUTHORIZED):
            offers = re.findall(rb"(?im)^proxy-authenticate:(.*)", head)
            if offers and not re.search(rb"(?i)\bbasic\b", b" ".join(offers)):
                raise _LoginError(
                    f"the proxy {self._proxy} wants another login than Basic, such as NTLM or Kerberos: run a local proxy "
                    "that logs in for you, such as cntlm or px, and give `proxy` its URL"
                )
            raise self._login_refused(answer)
        if status >= 500 and status != HTTPStatus.NOT_IMPLEMENTED:
            raise self.unreached(answer)
        if status // 100 != 2:
            raise self._forbidden(answer)

    async def _final_answer(self) -> tuple[int, bytes]:
        """The status and the head of the first answer that is not an interim one (1xx), of which any number may come first.
        After 101, the proxy would speak another protocol."""
        num_bytes_left = MAX_HEAD_BYTES
        while True:
            if await self._reader.readexactly(5) != b"HTTP/":
                raise self.not_understood()
            head = bytearray(b"HTTP/")
            while not head.endswith((b"\n\r\n", b"\n\n")):
                head += await self._reader.readuntil(b"\n")
                if len(head) > num_bytes_left:
                    raise self.not_understood()
            found = _STATUS_LINE.match(head)
            if found is None or (status := int(found[1])) == HTTPStatus.SWITCHING_PROTOCOLS:
                raise self.not_understood()
            if status // 100 != 1:
                return status, bytes(head)
            num_bytes_left -= len(head)

    async def socks5(self) -> None:
        read, write = self._reader.readexactly, self._writer.write
        methods = [_NO_LOGIN] if self._credentials is None else [_NO_LOGIN, _PASSWORD]
        write(bytes([5, len(methods), *methods]))
        version, method = await read(2)
        if version != 5:
            raise self.not_understood()
        if method not in methods:
            raise self._login_refused("no acceptable method")
        if method == _PASSWORD and self._credentials is not None:
            write(b"\x01" + b"".join(bytes([len(part)]) + part for part in self._credentials))
            if (await read(2))[1] != 0:
                raise self._login_refused("login failed")
        if is_ip_literal(self._host):
            packed = ipaddress.ip_address(self._host).packed
            host = bytes([_IPV4 if len(packed) == 4 else _IPV6]) + packed
        else:
            host = bytes([_NAME, len(self._host)]) + self._host.encode()
        write(b"\x05\x01\x00" + host + self._port.to_bytes(2))
        self.is_made = True
        version, reply, _, kind = await read(4)
        if reply in _SOCKS_UNREACHED:
            raise self.unreached(_SOCKS_UNREACHED[reply])
        if reply != 0:
            raise self._forbidden("not allowed by its rules" if reply == 2 else f"reply {reply}")
        if version != 5 or kind not in (_IPV4, _NAME, _IPV6):
            raise self.not_understood()
        num_host_bytes = (await read(1))[0] if kind == _NAME else 4 if kind == _IPV4 else 16
        await read(num_host_bytes + 2)  # where the proxy has connected from

    def unreached(self, answer: str) -> UnansweredError:
        return UnansweredError(
            f"{self._peer} does not answer the proxy {self._proxy} at {self._address} ({answer}): is {self._peer} running "
            "there, and does its firewall let the proxy in?"
        )

    def not_understood(self) -> ProxyError:
        kind = "a SOCKS5" if self._proxy.scheme == "socks5" else "an HTTP"
        return ProxyError(
            f"{self._proxy} hangs up, or does not answer as {kind} proxy does: check the scheme and the port in `proxy`, "
            "and that this machine may use the proxy"
        )

    def _forbidden(self, answer: str) -> ProxyError:
        remedy = (
            "" if self._port == 443 else f", or let {self._peer} listen on port 443, which most proxies allow"
        )
        return ProxyError(
            f"the proxy {self._proxy} refuses to connect to {self._peer} at {self._address} ({answer}): ask its "
            f"administrator to allow this host and port, with two connections for each peer{remedy}"
        )

    def _login_refused(self, answer: str) -> _LoginError:
        if self._credentials is None:
            return _LoginError(
                f"the proxy {self._proxy} wants a user and a password ({answer}): write USER@ before its host in `proxy`, "
                "and set proxy_password_file"
            )
        where = self._proxy.password_file or "proxy_password_file, or the variable that names the proxy"
        password = self._credentials[1]
        spaces = (
            "" if password == password.strip() else ", where spaces around the password count as part of it"
        )
        return _LoginError(
            f"the proxy {self._proxy} refuses the user or the password ({answer}): check {where}{spaces}"
        )


def _listen_on_loopback() -> socket.socket:
    try:
        return socket.create_server(("127.0.0.1", 0))
    except OSError as error:
        raise ProxyError(
            f"cannot listen on 127.0.0.1 for a tunnel through the proxy ({error.strerror})"
        ) from None


async def _copy(
    entrance: socket.socket,
    entered: asyncio.Event,
    far_reader: asyncio.StreamReader,
    far_writer: asyncio.StreamWriter,
) -> None:
    """Take one connection at `entrance`, and copy both ways until it ends. The end of the far one is passed on to it."""
    loop = asyncio.get_running_loop()
    with contextlib.suppress(OSError), await accept_one(entrance) as near:
        entered.set()
        near.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        receiving = asyncio.create_task(_copy_inwards(far_reader, near))
        try:
            while data := await loop.sock_recv(near, _BUFFER_BYTES):
                # What has arrived is still passed on when nothing can be sent any more.
                with contextlib.suppress(OSError):
                    if not far_writer.is_closing():
                        far_writer.write(data)
                        await far_writer.drain()
                await asyncio.sleep(0)  # neither call waits while there is data and room
        finally:
            receiving.cancel()
            await asyncio.wait([receiving])


async def _copy_inwards(far_reader: asyncio.StreamReader, near: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := await far_reader.read(_BUFFER_BYTES):
            await asyncio.get_running_loop().sock_sendall(near, data)
    with contextlib.suppress(OSError):
        near.shutdown(socket.SHUT_WR)
