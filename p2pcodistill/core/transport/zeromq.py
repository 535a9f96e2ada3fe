"""The transport between sites: ZeroMQ over TCP, encrypted and authenticated by CURVE on both sides.

A transport listens on one ROUTER socket, and dials the peers whose addresses are known (`dialling`). libzmq asks an
allow-list about every connection (ZAP), which admits only members' keys. The sender of a message is the key that was
admitted (`User-Id` in the metadata of each frame), whatever routing id or greeting comes with it.

Members that cannot connect run the same connection through a relay: `circuits` has their side, and `splicer` the relay's.

`channels` decides which channel carries the session, and `lanes` sends and receives; this module has the listening socket
and the asyncio tasks. libzmq refuses frames over the cap before it allocates them, but collects all frames of a message
before it hands them over: a *member* could fill memory with an endless one. Non-members do not get that far.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import sys
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass

import zmq
import zmq.asyncio
from zmq.utils import z85
from zmq.utils.monitor import parse_monitor_message

from p2pcodistill.core.checkpoint.cores import usable_cores
from p2pcodistill.core.config.proxy import Proxy
from p2pcodistill.core.files import limits as open_files
from p2pcodistill.core.identity import Identity, PublicIdentity
from p2pcodistill.core.transport.bandwidth import Lane
from p2pcodistill.core.transport.base import (
    Traffic,
    TransportEvent,
    UnknownKey,
    check_address,
    check_sendable,
)
from p2pcodistill.core.transport.dialling import Dialler, PeerEndpoint
from p2pcodistill.core.transport.inbox import ReceiveQueue
from p2pcodistill.core.transport.lanes import LEAVE_WITHIN_S, Lanes, revoked
from p2pcodistill.core.transport.rate_limit import TokenBucket
from p2pcodistill.core.transport.refusals import RefusalLog
from p2pcodistill.core.transport.shaper import UploadCaps
from p2pcodistill.core.transport.sockets import (
    Timing,
    answer_zap,
    bind_socket,
    make_socket,
    monitor_socket,
    open_zap,
    scramble_routing_ids,
)
from p2pcodistill.core.transport.splicing.circuits import Circuits
from p2pcodistill.core.transport.splicing.splicer import Splicer
from p2pcodistill.core.transport.streams import MAX_STREAMS
from p2pcodistill.core.transport.tunnels import Tunnels
from p2pcodistill.errors import (
    AddressError,
    MalformedError,
    OversizedError,
    QuarantinedError,
    RevokedError,
    UnknownPeerError,
)

MAX_INBOX_BYTES = 8 << 20
_SOCKETS_PER_PEER = 6 * (MAX_STREAMS + 3)
"""One for each connection of a direct dial and of one through a relay, each with two for its monitor, while those of the
last dial may still be closing."""
_SPARE_FILES = 128
_FILES_PER_PEER = 4
"""The two lanes that it dials, and two frames."""
_FILES_PER_DIAL = 4 if sys.platform == "linux" else 7
"""A dialled connection, its socket's mailbox, and the two of its monitor. Without `eventfd`, a mailbox is a socket pair."""
_FILES_PER_TUNNEL = 2
_BULK_KEEP_ALIVE_TICKS = 8
"""The control lane shows that a site lives. Idle bulk connections only have to be remembered by proxies."""
_GOODBYE_POLL_S = 0.005
_MAX_IO_THREADS = 4
"""They encrypt, each for its share of the connections. More would outrun the one thread that hashes and stores."""
MAX_CONNECTIONS_PER_S = 2.0
MAX_BURST_CONNECTIONS = 1000.0
"""From each peer: more than an honest one makes if its link keeps breaking. Each connection takes an open file, and libzmq
does not close those that stay silent."""


@dataclass(frozen=True, slots=True)
class RelayRoutes:
    """The `neighbours` are dialled through these `relays` while there is no direct link. Any peer may dial this site
    through them."""

    relays: Collection[str] = ()
    neighbours: Collection[str] = ()


def check_addresses(listen: str, peers: Mapping[str, PeerEndpoint]) -> None:
    """Raise AddressError unless one can listen on `listen` and dial all peers, as far as their addresses show."""
    check_address(listen, listen=True)
    for name, peer in peers.items():
        if peer.address is not None:
            try:
                check_address(peer.address, listen=False)
            except AddressError as error:
                raise AddressError(f"the address of {name}: {error}") from None


class ZeroMQTransport:
    """The `Transport` that connects this site with `peers` (name -> endpoint), listening on `listen`.

    The constructor raises AddressError if an address is invalid. `listen_address` is the address that is listened on, with
    the real port once open.
    """

    def __init__(
        self,
        identity: Identity,
        listen: str,
        peers: Mapping[str, PeerEndpoint],
        *,
        timing: Timing | None = None,
        rng: random.Random | None = None,
        denied: Collection[str] = (),
        run: str = "",
        proxy: Proxy | None = None,
        detours: RelayRoutes | None = None,
        max_streams: int = MAX_STREAMS,
    ) -> None:
        """`rng` draws how long to wait between dials. `denied` are the peers to `deny` from the start. If `run` is given, a
        peer's process in another run cannot take the place of its process in this one. Peers are dialled through `proxy`."""
        check_addresses(listen, peers)
        self.listen_address = listen
        self._identity = identity
        self._endpoints = dict(peers)
        self._timing = timing or Timing()
        self._inbox = ReceiveQueue(MAX_INBOX_BYTES)
        self._refusals = RefusalLog(self._inbox.put, self._timing.refusal_interval_s)
        keys = {name: peer.public for name, peer in peers.items()}
        self._detours = detours = detours or RelayRoutes()
        self._lanes = Lanes(
            identity, keys, self._inbox, self._refusals, denied=denied, run=run, relays=detours.relays
        )
        self._lanes.max_streams = max_streams
        self._circuits = None
        if detours.relays:
            self._circuits = Circuits(self._lanes, detours.relays, lambda: self.listen_address, self._timing)
        self._lanes.cell_handler = self._circuits
        self.tunnels = None if proxy is None else Tunnels(proxy, self._timing)
        """What leads through the proxy."""
        self._dialler = Dialler(
            identity, self._endpoints, self._lanes, self._timing, rng or random.Random(), self.tunnels
        )
        self._admissions: defaultdict[str, TokenBucket] = defaultdict(
            lambda: TokenBucket(MAX_CONNECTIONS_PER_S, MAX_BURST_CONNECTIONS)
        )
        self._resources = ExitStack()
        self._runner: asyncio.Task[None] | None = None

    def serve_as_relay(self, caps: UploadCaps, is_serving: Callable[[], bool] = lambda: False) -> None:
        """Splice the connections of peers with each other, within `caps`. Call this before `open`.

        `is_serving` returns whether uploads of the node's own wait for the same caps.
        """
        self._lanes.cell_handler = Splicer(self._lanes, caps, is_serving)

    def _fit_streams(self, max_files: int) -> int:
        """How many streams all neighbours can have at once with so many open files. Warns if not even one may fit."""
        dialled = {name for name, peer in self._endpoints.items() if peer.address is not None}
        linked = dialled.union(self._detours.neighbours)
        if self._circuits is not None:
            dialled = linked
        num_dial_files = _FILES_PER_DIAL * len(dialled)
        if self.tunnels is not None or self._circuits is not None:
            num_dial_files += _FILES_PER_TUNNEL * len(dialled)
        num_files = _SPARE_FILES + _FILES_PER_PEER * len(linked) + len(Lane) * num_dial_files
        if num_files > max_files:
            why = (
                f"the links of this node need about {num_files} open files, but it may only have {max_files}: raise "
                "`ulimit -Hn`, or LimitNOFILE for a service, or take a topology with fewer neighbours"
            )
            self._lanes.refuse(None, OversizedError.reason, why)
            return 1
        num_stream_files = num_dial_files + len(linked - dialled)
        return min(1 + (max_files - num_files) // max(1, num_stream_files), self._lanes.max_streams)

    # --- the Protocol ----------------------------------------------------------------------------------------------

    async def open(self) -> None:
        """Listen and begin to dial. Raises AddressError if the address cannot be listened on."""
        self._lanes.max_streams = self._fit_streams(open_files.raise_limit())
        with ExitStack() as resources:
            context = zmq.asyncio.Context(io_threads=min(max(1, usable_cores() // 2), _MAX_IO_THREADS))
            resources.callback(context.term)
            num_sockets = context.get(zmq.MAX_SOCKETS) + _SOCKETS_PER_PEER * len(self._endpoints)
            context.set(zmq.MAX_SOCKETS, min(num_sockets, context.get(zmq.SOCKET_LIMIT)))
            scramble_routing_ids()
            zap = open_zap(resources, context)  # before the address: without ZAP libzmq admits everybody
            router = make_socket(
                resources, context, zmq.ROUTER, self._identity, self._timing, self.listen_address
            )
            router.curve_server = True
            router.zap_domain = b"p2pcodistill"
            router.router_mandatory = True
            monitor = monitor_socket(resources, router, zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL)
            self.listen_address = bind_socket(router, self.listen_address)
            self._runner = asyncio.create_task(
                self._run(context, zap, router, monitor), name="zeromq-transport"
            )
            self._resources = resources.pop_all()

    async def receive(self) -> TransportEvent:
        """See `Transport.receive`."""
        return await self._inbox.get()

    def send(self, peer: str, lane: Lane, payload: Sequence[bytes]) -> bool:
        """See `Transport.send`."""
        channel = self._lanes.peers[peer].in_use
        check_sendable(lane, payload)
        if channel is None or self._inbox.has_news_of(peer):
            return False
        return self._lanes.put_payload(channel, lane, payload)

    def traffic(self) -> Mapping[str, Traffic]:
        """See `Transport.traffic`."""
        return {peer: self._lanes.traffic_of(peer) for peer in self._lanes.peers}

    def num_bytes_under_way(self, peer: str) -> int:
        """See `Transport.num_bytes_under_way`."""
        return self._lanes.traffic_of(peer).num_bytes_under_way

    async def close(self) -> None:
        """See `Transport.close`. If a peer does not take its last messages, this waits for `LEAVE_WITHIN_S`, and then blocks
        the loop for up to `Timing.flush_s`."""
        self._inbox.fail(RuntimeError("the transport is closed"))
        try:
            if self._runner is not None and not self._runner.done():
                self._lanes.is_closing = True
                if self._circuits is not None:  # the relays still have to pass on the last words
                    members = self._lanes.peers.keys() - self._detours.relays
                    await asyncio.gather(self._leave(members), self._circuits.drain())
                await self._leave(self._lanes.peers)
        finally:
            for peer in self._lanes.peers:
                self.hang_up(peer, "this site is closing")
            if self._runner is not None:
                self._runner.cancel()
                await asyncio.wait([self._runner])
            self._resources.close()

    async def _leave(self, peers: Collection[str]) -> None:
        """Say goodbye, and keep each session's connections until the peer has answered in kind.

        libzmq only lingers until the kernel has the last words. Whatever arrives after that resets the connection, which
        discards what this side's kernel has not delivered, and what the peer's libzmq had no room for.
        """
        leaving = [self._lanes.peers[peer] for peer in peers]
        for channels in leaving:
            for channel in [each for each in channels.channels if each is not channels.in_use]:
                self._lanes.lose(channel, "this site is closing")
            if channels.in_use is not None:
                self._lanes.say_bye(channels.in_use)
        with suppress(TimeoutError):
            async with asyncio.timeout(LEAVE_WITHIN_S):
                while any(each.in_use and not each.in_use.broken for each in leaving):  # noqa: ASYNC110 - a break has no event
                    await asyncio.sleep(_GOODBYE_POLL_S)
        for peer in peers:
            self.hang_up(peer, "this site is closing")

    # --- the list of peers, while open -----------------------------------------------------------------------------

    def deny(self, peer: str) -> None:
        """Take the key of `peer` off the allow-list: it is refused, and its session ends after what it was already sent."""
        self._lanes.denied.add(peer)
        self.hang_up(peer, revoked(peer))

    def hang_up(self, peer: str, why: str) -> None:
        """End the session with `peer` after what it was already sent. Unless it is denied, a new one follows."""
        channels = self._lanes.peers[peer]
        # The one in use goes last: no other takes its place, and the peer stays there until it has read the last words.
        for channel in sorted(channels.channels, key=lambda channel: channel is channels.in_use):
            self._lanes.lose(channel, why)

    def admit(self, peer: str) -> None:
        """Put the key of `peer` on the allow-list again."""
        self._lanes.denied.discard(peer)
        self._dialler.note_change(peer)

    def rekey(self, peer: str, public: PublicIdentity) -> None:
        """`peer`, which is denied, has these keys from now on."""
        self._endpoints[peer] = PeerEndpoint(public, self._endpoints[peer].address)
        self._lanes.rekey(peer, public)

    def move(self, peer: str, address: str | None) -> None:
        """`peer` now listens at `address`, or dials us (None). An existing session continues. Raises AddressError."""
        if address is not None:
            check_address(address, listen=False)
        self._endpoints[peer] = PeerEndpoint(self._endpoints[peer].public, address)
        for channel in list(self._lanes.peers[peer].channels):
            if channel.dialled and not channel.complete:
                self._lanes.lose(channel, f"the address of {peer} has changed")
        self._dialler.note_change(peer)

    # --- tasks -----------------------------------------------------------------------------------------------------

    async def _run(
        self,
        context: zmq.asyncio.Context,
        zap: zmq.asyncio.Socket,
        router: zmq.asyncio.Socket,
        monitor: zmq.asyncio.Socket,
    ) -> None:
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._admit(zap), name="admit")
                tasks.create_task(self._watch_router(monitor), name="watch-router")
                tasks.create_task(self._lanes.read_accepted(router), name="read-router")
                tasks.create_task(self._keep_alive(), name="keep-alive")
                for peer in self._endpoints:
                    tasks.create_task(self._dialler.keep_dialling(context, peer), name=f"dial-{peer}")
                if self._lanes.cell_handler is not None:
                    tasks.create_task(self._lanes.cell_handler.run(), name="circuits")
                if self._circuits is not None:
                    for peer in self._detours.neighbours:
                        splicing = self._dialler.keep_splicing(context, peer, self._circuits)
                        tasks.create_task(splicing, name=f"splice-{peer}")
        except Exception as error:  # whoever waits for an event must learn that none will come
            self._inbox.fail(error)
        finally:
            for channels in self._lanes.peers.values():
                channels.abandon()

    async def _admit(self, zap: zmq.asyncio.Socket) -> None:
        """Answer what libzmq asks about each new connection: is this key on the list?"""
        while True:
            _, request_id, _, address, _, _, key = await zap.recv_multipart()
            user_id = z85.encode(key)
            name = self._lanes.name_of(user_id)
            is_admitted = False
            if name is None:
                stranger = UnknownKey(address.decode(), key)
                why = (
                    f"{stranger.in_words()}: if that is a peer, compare the identity listed here with what "
                    "`p2pcodistill keygen NAME` prints there"
                )
                self._lanes.refuse(None, UnknownPeerError.reason, why, stranger)
            elif name in self._lanes.denied:
                self._lanes.refuse(name, RevokedError.reason, revoked(name))
            elif not self._admissions[name].take(asyncio.get_running_loop().time()):
                why = f"{name} opens more than {60 * MAX_CONNECTIONS_PER_S:.0f} connections a minute"
                self._lanes.refuse(name, QuarantinedError.reason, why)  # not counted: see `sessions.BLAMED`
            else:
                is_admitted = True
            await answer_zap(zap, request_id, user_id if is_admitted else None)
            await asyncio.sleep(0)  # receiving what is already there never yields; others need a turn

    async def _watch_router(self, monitor: zmq.asyncio.Socket) -> None:
        while True:
            failure = parse_monitor_message(await monitor.recv_multipart())["value"]
            if failure == zmq.PROTOCOL_ERROR_ZMTP_CRYPTOGRAPHIC:
                why = (
                    "somebody tried to connect, expecting a key other than ours: if that is a peer, compare the "
                    f"public identity listed there with this site's, {self._identity.public.abridged}"
                )
                self._lanes.refuse(None, UnknownPeerError.reason, why)
            else:
                self._lanes.refuse(
                    None, MalformedError.reason, "somebody tried to connect without encryption"
                )
            await asyncio.sleep(0)  # as in `_admit`

    async def _keep_alive(self) -> None:
        loop, timing = asyncio.get_running_loop(), self._timing
        for tick in itertools.count():
            slept_from_s = loop.time()
            await asyncio.sleep(timing.keep_alive_s)
            now_s = loop.time()
            overslept = now_s - slept_from_s - timing.keep_alive_s > timing.silence_timeout_s / 2
            self._refusals.flush(now_s)
            self._lanes.keep_alive(on_bulk=tick % _BULK_KEEP_ALIVE_TICKS == 0)
            for channels in self._lanes.peers.values():
                if overslept or self._inbox.full:
                    # Nothing was read, so nobody can have been heard: the silence is this process's own.
                    channels.forgive(now_s)
                else:
                    self._lanes.take(channels.expire(now_s, timing.silence_timeout_s))
