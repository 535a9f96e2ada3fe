"""Dialling through proxies: what arrives, what is said when it does not work, and what is never said."""

from __future__ import annotations

import asyncio
import base64
import datetime
import ipaddress
import itertools
import math
import random
import ssl
from dataclasses import replace
from pathlib import Path

import pytest
from core.transport.proxies import PASSWORD, USER, SmallProxy
from core.transport.zeromq_sites import ANYWHERE, HIGH, LOW, TIMING, expect, next_of, open_site
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from helpers.ports import free_ports

from p2pcodistill.core.config.proxy import Proxy
from p2pcodistill.core.transport.bandwidth import Lane
from p2pcodistill.core.transport.base import Closed, Opened, Received, Rejected, split_address
from p2pcodistill.core.transport.dialling import PeerEndpoint
from p2pcodistill.core.transport.sockets import Timing
from p2pcodistill.core.transport.tunnels import MAX_HEAD_BYTES, Tunnels
from p2pcodistill.core.transport.zeromq import ZeroMQTransport
from p2pcodistill.errors import ProxyError, UnansweredError

pytestmark = pytest.mark.usefixtures("nothing_left_behind")
both_kinds = pytest.mark.parametrize("scheme", ["http", "socks5"])


async def open_pair(
    transports: list[ZeroMQTransport], proxy: Proxy, host: str = "127.0.0.1", timing: Timing = TIMING
) -> tuple[ZeroMQTransport, ZeroMQTransport]:
    """`ward` dials `hub` through the proxy."""
    hub = await open_site(transports, HIGH, ward=PeerEndpoint(LOW.public))
    endpoint = PeerEndpoint(HIGH.public, hub.listen_address.replace("127.0.0.1", host))
    ward = ZeroMQTransport(LOW, ANYWHERE, {"hub": endpoint}, timing=timing, proxy=proxy)
    await ward.open()
    transports.append(ward)
    return ward, hub


async def try_tunnel(tunnels: Tunnels, address: str = "tcp://hub.invalid:5600") -> None:
    async with tunnels.open("hub", address):
        pass


def closed_port() -> int:
    return free_ports(1)[0]


@both_kinds
@pytest.mark.parametrize("host", ["hub.invalid", "127.0.0.1", "[::1]"])
async def test_payloads_travel_encrypted_through_a_proxy_that_looks_up_the_name(
    transports, scheme, host, monkeypatch
):
    # On a busy machine, loopback can look like a long link, which would get further tunnels.
    monkeypatch.setattr("p2pcodistill.core.transport.streams.LONG_ROUND_TRIP_S", math.inf)
    async with SmallProxy(scheme, password=PASSWORD) as proxy:
        ward, hub = await open_pair(transports, proxy.seen_by_site(PASSWORD), host)
        assert (await expect(ward, Opened), await expect(hub, Opened)) == (Opened("hub"), Opened("ward"))
        chunk = random.Random(0).randbytes(3 << 20)
        for sender, receiver, name in ((ward, hub, "hub"), (hub, ward, "ward")):
            for lane in Lane:
                assert sender.send(name, lane, [chunk])
                assert bytes((await expect(receiver, Received)).payload[0]) == chunk
        assert proxy.asked == 2 * [(host.strip("[]"), split_address(hub.listen_address)[1])]
        assert len(proxy.carried) > 4 * len(chunk) and chunk[:32] not in proxy.carried


async def test_last_words_get_through_before_the_tunnel_is_closed(transports):
    async with SmallProxy("http") as proxy:
        ward, hub = await open_pair(transports, proxy.seen_by_site(), timing=replace(TIMING, flush_s=10.0))
        await expect(ward, Opened), await expect(hub, Opened)
        ward.send("hub", Lane.CONTROL, [b"finished"])
        await ward.close()
        assert (await expect(hub, Received)).payload == (b"finished",)
        assert await expect(hub, Closed) == Closed("ward", "ward closed the connection")


@both_kinds
async def test_the_session_comes_back_with_the_proxy(transports, scheme):
    async with SmallProxy(scheme) as proxy:
        ward, hub = await open_pair(transports, proxy.seen_by_site())
        await expect(ward, Opened), await expect(hub, Opened)
        await proxy.stop()
        await next_of(ward, Closed)
        told = await next_of(ward, Rejected)
        assert (told.peer, told.reason) == ("hub", "proxy") and "cannot connect to the proxy" in told.why
        await proxy.start()
        await next_of(ward, Opened)
        assert ward.send("hub", Lane.CONTROL, [b"again"])
        assert (await next_of(hub, Received)).payload == (b"again",)


async def test_a_host_in_no_proxy_is_dialled_directly(transports):
    async with SmallProxy("http") as proxy:
        ward, _ = await open_pair(transports, replace(proxy.seen_by_site(), no_proxy=("127.0.0.0/8",)))
        await expect(ward, Opened)
        assert proxy.asked == []


async def test_a_peer_that_the_proxy_cannot_reach_is_absent_and_no_refusal_of_the_proxy(transports):
    async with SmallProxy("http") as proxy:
        peers = {"hub": PeerEndpoint(HIGH.public, f"tcp://127.0.0.1:{closed_port()}")}
        timing = replace(TIMING, unanswered_s=0.05)
        transports.append(
            ward := ZeroMQTransport(LOW, ANYWHERE, peers, timing=timing, proxy=proxy.seen_by_site())
        )
        await ward.open()
        told = await expect(ward, Rejected)
        await ward.close()
    assert told.reason == "unanswered" and told.why.startswith("hub ") and "proxy http://" in told.why


@both_kinds
@pytest.mark.parametrize(
    ("password", "why"),
    [
        (None, "wants .* password"),
        ("mistyped", "refuses .* password"),
        (f"{PASSWORD} ", "spaces .* password"),
        (PASSWORD, "refuses .* tcp://hub.invalid:5600 .* port 443"),
    ],
)
async def test_a_refusal_says_what_to_do_and_never_the_password(scheme, password, why):
    async with SmallProxy(scheme, password=PASSWORD) as proxy:
        proxy.forbids = True
        seen = proxy.seen_by_site(password)
        with pytest.raises(ProxyError, match=why) as raised:
            await try_tunnel(Tunnels(seen, TIMING))
    told = f"{raised.value} {seen} {seen!r}"
    assert str(password) not in told.replace("=None", "")
    assert base64.b64encode(f"{USER}:{password}".encode()).decode() not in told


async def test_interim_answers_of_a_proxy_are_passed_over():
    interim = b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early Hints\r\nProxy-Authenticate: NTLM\r\n\r\n"
    async with SmallProxy("http") as proxy:
        proxy.answer = interim + b"HTTP/1.1 200 OK\r\n\r\n"
        await try_tunnel(Tunnels(proxy.seen_by_site(), TIMING))
        for answer, why in [
            (interim + b"HTTP/1.1 407 Who\r\n\r\n", "wants .* password"),
            (interim + b"HTTP/1.1 403 No\r\n\r\n", "403 Forbidden"),
            (b"HTTP/1.1 101 Switching\r\n\r\nHTTP/1.1 200 OK\r\n\r\n", "does not answer as"),
            (interim * (MAX_HEAD_BYTES // 50) + b"HTTP/1.1 200 OK\r\n\r\n", "does not answer as"),
        ]:
            proxy.answer = answer
            with pytest.raises(ProxyError, match=why):
                await try_tunnel(Tunnels(proxy.seen_by_site(), TIMING))


@both_kinds
async def test_a_wrong_password_costs_one_attempt_and_a_corrected_one_is_used_at_once(scheme, tmp_path):
    file = tmp_path / "proxy.password"
    file.write_text("mistyped\n")
    async with SmallProxy(scheme, password=PASSWORD) as proxy:
        seen = replace(proxy.seen_by_site(""), password_file=file)
        tunnels = Tunnels(seen, replace(TIMING, password_pause_s=900.0))
        outcomes = await asyncio.gather(*(try_tunnel(tunnels) for _ in range(5)), return_exceptions=True)
        assert all(str(outcome).endswith(f"check {file}") for outcome in outcomes)
        assert proxy.num_refused_logins == 1
        file.write_text(PASSWORD, encoding="utf-8")
        with pytest.raises(UnansweredError):
            await try_tunnel(tunnels, f"tcp://127.0.0.1:{closed_port()}")


async def test_a_refused_password_is_tried_again_after_the_pause():
    async with SmallProxy("http", password="not yet") as proxy:
        tunnels = Tunnels(proxy.seen_by_site(PASSWORD), replace(TIMING, password_pause_s=0.0))
        with pytest.raises(ProxyError):
            await try_tunnel(tunnels)
        proxy.password = PASSWORD
        with pytest.raises(UnansweredError):
            await try_tunnel(tunnels, f"tcp://127.0.0.1:{closed_port()}")


@pytest.mark.parametrize(
    ("scheme", "answer", "why"),
    [
        ("http", b"", "hangs up.* HTTP proxy"),
        ("http", b"SSH-2.0-OpenSSH\r\n", "does not answer as an HTTP proxy"),
        ("http", b"HTTP/1.1 200 OK\r\n" + b"a: b\r\n" * (MAX_HEAD_BYTES // 5) + b"\r\n", "as an HTTP proxy"),
        ("http", b"HTTP/1.1 405 \x1b[31m\n\n", r"refuses to connect .* \(405 Method Not Allowed\)"),
        ("http", b"HTTP/1.1 407 x\r\nproxy-authenticate: NTLM\r\n\r\n", "another login than Basic"),
        ("socks5", b"HTTP/1.1 400 Bad Request\r\n\r\n", "does not answer as a SOCKS5 proxy"),
    ],
    ids=["nothing", "ssh", "endless", "escapes", "ntlm", "http for socks"],
)
async def test_other_answers_are_explained(scheme, answer, why):
    async with SmallProxy(scheme) as proxy:
        proxy.answer = answer
        with pytest.raises(ProxyError, match=why):
            await try_tunnel(Tunnels(proxy.seen_by_site(), TIMING))


async def test_socks_spoken_to_an_http_proxy_is_not_blamed_on_the_peer():
    async with SmallProxy("http") as proxy:
        mistaken = replace(proxy.seen_by_site(), scheme="socks5")
        with pytest.raises(ProxyError, match=r"`proxy`|cannot connect"):
            await try_tunnel(Tunnels(mistaken, replace(TIMING, proxy_timeout_s=0.2)))


@both_kinds
async def test_any_answer_is_a_tunnel_or_one_printable_line(scheme):
    good = (
        b"HTTP/1.1 200 OK\r\nVia: x\r\n\r\n" if scheme == "http" else bytes([5, 0, 5, 0, 0, 3, 1, 97, 0, 0])
    )
    told = set()
    async with SmallProxy(scheme) as proxy:
        for place, damage in itertools.product(
            range(len(good)), [b"", b"\x02", b"\x04", b"5", b"\n", b"\xff"]
        ):
            proxy.answer = good[:place] + damage + good[place + 1 :]
            try:
                await try_tunnel(Tunnels(proxy.seen_by_site(), TIMING))
            except (ProxyError, UnansweredError) as error:
                told.add(str(error))
    assert len(told) > 1 and all(line.isprintable() for line in told)


def write_certificate(path: Path) -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "proxy")])
    now, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(days=1)
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), 1, now - day, now + day)
        .add_extension(
            x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))]), False
        )
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    path.write_bytes(certificate.public_bytes(pem) + secret)


async def test_a_proxy_that_speaks_tls_gets_the_password_only_if_it_is_trusted(
    transports, tmp_path, monkeypatch
):
    write_certificate(file := tmp_path / "proxy.pem")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(file)
    async with SmallProxy("https", password=PASSWORD, tls=tls) as proxy:
        with pytest.raises(ProxyError, match=r"is not trusted .* SSL_CERT_FILE"):
            await try_tunnel(Tunnels(proxy.seen_by_site(PASSWORD), TIMING))
        assert proxy.asked == []
        monkeypatch.setenv("SSL_CERT_FILE", str(file))
        ward, _ = await open_pair(transports, proxy.seen_by_site(PASSWORD))
        await expect(ward, Opened)
