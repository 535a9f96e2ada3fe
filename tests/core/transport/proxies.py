"""Small proxies on loopback, written from the RFCs. They only ever connect to loopback, whatever host they are asked for."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import ipaddress
import ssl
from typing import Self

from p2pcodistill.core.config.proxy import Proxy

USER, PASSWORD = "WARD\\nurse", "s3cr@t: pä/ss"


class SmallProxy:
    """Speaks `scheme`. `answer`, if set, is what it says to any request before it hangs up."""

    def __init__(
        self, scheme: str, *, password: str | None = None, tls: ssl.SSLContext | None = None
    ) -> None:
        self.scheme, self.password, self.port = scheme, password, 0
        self.forbids = False
        self.max_connections = 1000
        self.answer: bytes | None = None
        self.asked: list[tuple[str, int]] = []
        self.num_refused_logins = 0
        self.carried = bytearray()
        """All that went through its tunnels."""
        self._tls = tls
        self._serving: set[asyncio.Task[None]] = set()

    def seen_by_site(self, password: str | None = None) -> Proxy:
        user = None if password is None else USER
        return Proxy(self.scheme, "127.0.0.1", self.port, user, password or "")

    async def start(self) -> Self:
        """Listen, on the same port as before."""
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", self.port, ssl=self._tls)
        self.port = self._server.sockets[0].getsockname()[1]
        return self

    async def stop(self, *_: object) -> None:
        """Break all tunnels."""
        # A server that is closed leaves a connection open that it has only just accepted, and the warning about that would
        # fail whichever test runs when it is collected. So stop accepting first, and let those reach `_accept`.
        for listener in self._server.sockets:
            asyncio.get_running_loop().remove_reader(listener.fileno())
        for _ in range(5):
            await asyncio.sleep(0)
        self._server.close()
        for task in self._serving:
            task.cancel()
        await asyncio.gather(*self._serving, return_exceptions=True)
        await asyncio.sleep(0)

    __aenter__, __aexit__ = start, stop

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(self._serve(reader, writer))
        self._serving.add(task)
        task.add_done_callback(lambda _: writer.transport.abort())

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError, EOFError):
            if self.answer is not None:
                await reader.read(1000)
                writer.write(self.answer)
                await writer.drain()
                return
            is_socks = self.scheme == "socks5"
            target = await (self._hear_socks if is_socks else self._hear_http)(reader, writer)
            if target is None:
                self.num_refused_logins += 1
                return
            self.asked.append(target)
            if self.forbids or sum(not task.done() for task in self._serving) > self.max_connections:
                writer.write(_socks_reply(2) if is_socks else b"HTTP/1.1 403 Access violation\r\n\r\n")
                return
            try:
                far_reader, far_writer = await asyncio.open_connection("127.0.0.1", target[1])
            except OSError:
                writer.write(_socks_reply(5) if is_socks else b"HTTP/1.1 503 Unable to connect\r\n\r\n")
                return
            try:
                # The peer's first bytes come in one packet with the answer, as they may from a real proxy.
                granted = (
                    _socks_reply(0) if is_socks else b"HTTP/1.0 200 Connection established\r\nVia: x\r\n\r\n"
                )
                writer.write(granted + await far_reader.read(1))
                await asyncio.gather(self._carry(reader, far_writer), self._carry(far_reader, writer))
            finally:
                far_writer.transport.abort()

    async def _carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            while (data := await reader.read(1 << 16)) and not writer.is_closing():
                self.carried += data
                writer.write(data)
                await writer.drain()
        writer.close()

    async def _hear_http(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> tuple[str, int] | None:
        request, *headers = (await reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")
        login = base64.b64encode(f"{USER}:{self.password}".encode()).decode()
        if self.password is not None and f"Proxy-Authorization: Basic {login}" not in headers:
            echo = " ".join(headers).encode()
            writer.write(b"HTTP/1.1 407 No " + echo + b'\r\nProxy-Authenticate: Basic realm="ward"\r\n\r\n')
            return None
        method, target, _ = request.split(" ")
        assert method == "CONNECT" and f"Host: {target}" in headers
        host, _, port = target.rpartition(":")
        return host.strip("[]"), int(port)

    async def _hear_socks(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> tuple[str, int] | None:
        async def counted() -> bytes:
            return await reader.readexactly((await reader.readexactly(1))[0])

        assert await reader.readexactly(1) == b"\x05"
        wanted = 0 if self.password is None else 2
        if wanted not in await counted():
            writer.write(b"\x05\xff")
            return None
        writer.write(bytes([5, wanted]))
        if self.password is not None:
            assert await reader.readexactly(1) == b"\x01"
            is_known = (await counted(), await counted()) == (USER.encode(), self.password.encode())
            writer.write(bytes([1, not is_known]))
            if not is_known:
                return None
        *start, kind = await reader.readexactly(4)
        assert start == [5, 1, 0]
        if kind == 3:
            host = (await counted()).decode()
        else:
            host = str(ipaddress.ip_address(await reader.readexactly({1: 4, 4: 16}[kind])))
        return host, int.from_bytes(await reader.readexactly(2))


def _socks_reply(code: int) -> bytes:
    return bytes([5, code, 0, 3, 5]) + b"proxy" + bytes(2)
