"""Makes outgoing connections (*dials*), and reconnects, so that there is a channel to every peer whose address is known.

A dial is two DEALER sockets, one for control messages and one for bulk data, so that bulk has a TCP connection of its
own, and later one for each further stream (`streams`). CURVE proves that we have reached the key that we expect, and
libzmq's monitors report the state of the connections. Behind a proxy, each has a tunnel of its own. A neighbour that
cannot be reached directly is dialled through a relay, in a circuit (`circuits`), which has no further streams.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
import time
from collections.abc import Mapping
from contextlib import AsyncExitStack, ExitStack
from dataclasses import dataclass

import zmq
import zmq.asyncio
from zmq.utils import z85
from zmq.utils.monitor import parse_monitor_message

from p2pcodistill.core.files import limits as open_files
from p2pcodistill.core.identity import Identity, PublicIdentity
from p2pcodistill.core.transport import wire
from p2pcodistill.core.transport.bandwidth import Lane
from p2pcodistill.core.transport.base import RefusalCause, Rejected, split_address
from p2pcodistill.core.transport.channels import Channel
from p2pcodistill.core.transport.lanes import Lanes
from p2pcodistill.core.transport.rate_limit import TokenBucket
from p2pcodistill.core.transport.sockets import (
    ConnectionHandle,
    Timing,
    has_arrivals,
    make_socket,
    monitor_socket,
    resolve_address,
    send_now,
)
from p2pcodistill.core.transport.splicing.circuits import Circuits
from p2pcodistill.core.transport.tunnels import Tunnels
from p2pcodistill.errors import OversizedError, ProxyError, UnansweredError, UnknownPeerError, UnresolvedError

LAST_WORDS_S = 0.05
"""How long to read what arrived before both connections broke; extended while there is more."""
_NEVER_MS = 3_600_000
"""No reconnecting: a channel ends with its connections. (-1, or `immediate`, would discard what is still unread.)"""
_MAX_STREAMS_PER_S = 0.2
_MAX_BURST_STREAMS = 100.0
"""Further streams to one peer, which takes too many connections for an attack."""
_MAX_STREAM_REDIAL_S = 600.0
_MAX_UNREAD: dict[int, int] = {Lane.CONTROL: 4, Lane.BULK: 6}
"""Messages that libzmq queues, and one for each further stream. Together with those that are being read, a whole dial
holds as many as two connections with `sockets.MAX_QUEUED_RECEIVES`."""
_ENDS = zmq.EVENT_CLOSED | zmq.EVENT_CONNECT_RETRIED | zmq.EVENT_DISCONNECTED


@dataclass(frozen=True, slots=True)
class PeerEndpoint:
    """A peer's keys, and where it listens: `address` is None for a peer that dials us."""

    public: PublicIdentity
    address: str | None = None


class Backoff:
    """The waits between dials: exponential back-off with full jitter, drawn by `rng`.

    Sites that lost each other at the same moment (because a router restarted) must not all come back at the same moment. So
    each site waits for a time drawn uniformly between zero and a cap, which doubles with every failure from `min_s` to
    `max_s`. (Of the variants that AWS's article on back-off compares, "full jitter" costs the least work.)
    """

    def __init__(self, min_s: float, max_s: float, rng: random.Random) -> None:
        self._min_s, self._max_s, self._rng = min_s, max_s, rng
        self._cap_s = min_s

    def reset(self) -> None:
        """An attempt succeeded."""
        self._cap_s = self._min_s

    def next_s(self) -> float:
        """How long to wait now."""
        wait_s = self._rng.uniform(0.0, self._cap_s)
        self._cap_s = min(2 * self._cap_s, self._max_s)
        return wait_s


class _Dial:
    """One attempt to reach a peer at an address.

    `over` is set once its channel has been dropped, `broken` for each lane whose connection is gone. `refusal` explains to
    the user why the connection was turned down, if it was. For a dial that `is_spliced`, the address names the relay.
    """

    def __init__(self, channel: Channel, over: asyncio.Event, address: str, *, is_spliced: bool) -> None:
        self.channel, self.over, self.address, self.is_spliced = channel, over, address, is_spliced
        self.dealers: dict[Lane, zmq.asyncio.Socket] = {}
        self.broken = {lane: asyncio.Event() for lane in Lane}
        self.refusal: Rejected | None = None

    def note_refusal(self, why: str, cause: RefusalCause | None = None) -> str:
        """Record that the connection was turned down, and return `why`."""
        self.refusal = Rejected(self.channel.peer, UnknownPeerError.reason, why, cause=cause)
        return why


class _Refusals:
    """Reports why dials of `peer` are turned down, the second time: a peer that is just shutting down is not refusing us.

    Attempts that nobody answers in between do not count: a name may have several addresses, of which the peer listens on
    one.
    """

    def __init__(self, lanes: Lanes, peer: str) -> None:
        self._lanes, self._peer = lanes, peer
        self._last: Rejected | None = None
        self._told: Rejected | None = None

    def note(self, refusal: Rejected | None, *, is_complete: bool) -> None:
        if refusal is not None:
            if refusal == self._last != self._told:
                self._lanes.refuse(self._peer, refusal.reason, refusal.why, refusal.cause)
                self._told = refusal
            self._last = refusal
        elif is_complete:
            self._last = self._told = None


class Dialler:
    """Dials those peers in `endpoints`, which may change, that are not denied."""

    def __init__(
        self,
        identity: Identity,
        endpoints: Mapping[str, PeerEndpoint],
        lanes: Lanes,
        timing: Timing,
        rng: random.Random,
        tunnels: Tunnels | None = None,
    ) -> None:
        """`rng` draws how long to wait between dials. `tunnels` lead through the site's proxy, if it has one."""
        self._tunnels = tunnels
        self._identity, self._endpoints = identity, endpoints
        self._lanes = lanes
        self._timing, self._rng = timing, rng
        self._change = {name: asyncio.Event() for name in endpoints}
        self._new_streams = {name: TokenBucket(_MAX_STREAMS_PER_S, _MAX_BURST_STREAMS) for name in endpoints}
        self._obstacles: dict[str, tuple[int, str]] = {}
        """How many tunnels were open when one failed, and why."""

    def note_change(self, peer: str) -> None:
        """The address of `peer` has changed, or whether `peer` is denied."""
        self._change[peer].set()

    async def keep_dialling(self, context: zmq.asyncio.Context, peer: str) -> None:
        """Keep a channel to `peer`, one dial after the other, while it has an address and is not denied."""
        backoff = Backoff(self._timing.min_redial_s, self._timing.max_redial_s, self._rng)
        refusals = _Refusals(self._lanes, peer)
        # Since when nobody has answered; None once that has been reported.
        silent_s: float | None = time.monotonic()
        for attempt in itertools.count():
            while (address := self._endpoints[peer].address) is None or peer in self._lanes.denied:
                self._change[peer].clear()
                await self._change[peer].wait()
            is_complete = is_steady = False
            refusal = None
            silence = (
                f"nobody answers at {address}: is {peer} running, and does its firewall let this site in?"
            )
            try:
                async with AsyncExitStack() as tunnels:
                    targets = await self._find_targets(tunnels, peer, address, attempt)
                    dialled_s = time.monotonic()
                    is_complete, refusal = await self._dial(context, peer, address, targets)
                    # Otherwise a link that breaks at once would be dialled without a pause, and look like an attack.
                    is_steady = is_complete and time.monotonic() - dialled_s >= self._timing.steady_s
            except (ProxyError, UnresolvedError) as error:
                refusal = Rejected(peer, error.reason, str(error))
            except UnansweredError as error:
                silence = str(error)
            refusals.note(refusal, is_complete=is_complete)
            if is_steady or refusal is not None or self._lanes.peers[peer].in_use is not None:
                silent_s = time.monotonic()
            elif silent_s is not None and time.monotonic() - silent_s >= self._timing.unanswered_s:
                self._lanes.refuse(peer, UnansweredError.reason, f"{silence} Still trying")
                silent_s = None
            if is_complete:
                self._obstacles.pop(peer, None)
            if is_steady:
                backoff.reset()
            await asyncio.sleep(backoff.next_s())

    async def keep_splicing(self, context: zmq.asyncio.Context, peer: str, circuits: Circuits) -> None:
        """Keep a channel to `peer` through one of the relays, for as long as there is no direct one.

        Only the side with the lower key, which picks the session's channel, dials through relays. So it knows that every
        incoming connection is direct.
        """
        timing, channels = self._timing, self._lanes.peers[peer]
        backoff = Backoff(timing.splice_after_s, timing.max_redial_s, self._rng)
        refusals = _Refusals(self._lanes, peer)
        order: list[str] = []
        wait_s = 0.0
        while True:
            await asyncio.sleep(max(wait_s, timing.splice_after_s))
            order = [relay for relay in dict.fromkeys((*order, *circuits.relays)) if relay in circuits.relays]
            wait_s = 0.0
            for relay in list(order):
                is_needed = channels.picks and not any(channel.greeted for channel in channels.channels)
                if not is_needed or peer in self._lanes.denied or relay not in circuits.relays:
                    break
                with contextlib.suppress(UnansweredError, OSError):  # the latter: no open files are left
                    async with circuits.open(relay, peer) as (circuit_id, targets):
                        order.append(order.pop(order.index(relay)))  # if this fails, the others come first
                        dialled_s = time.monotonic()
                        is_complete, refusal = await self._dial(
                            context, peer, f"the relay {relay}", targets, circuit_id
                        )
                    refusals.note(refusal, is_complete=is_complete)
                    if is_complete and time.monotonic() - dialled_s >= timing.steady_s:
                        break
            else:
                if order:
                    wait_s = backoff.next_s()
                    continue
            backoff.reset()

    async def _give_way(self, channel: Channel) -> None:
        """Drop `channel`, which runs through a relay, once there is a direct one."""
        others = self._lanes.peers[channel.peer].channels
        has_direct = False
        while not has_direct:
            await asyncio.sleep(self._timing.splice_after_s)
            has_direct = any(other is not channel and other.complete and not other.broken for other in others)
        self._lanes.lose(channel, f"there is a direct link with {channel.peer} now")

    def _tunnels_to(self, address: str) -> Tunnels | None:
        return self._tunnels if self._tunnels is not None and self._tunnels.is_for(address) else None

    async def _find_targets(
        self, opened: AsyncExitStack, peer: str, address: str, attempt: int
    ) -> dict[Lane, str]:
        """What libzmq has to connect to for each lane. Raises UnresolvedError, or what `Tunnels.open` does."""
        if (tunnels := self._tunnels_to(address)) is not None:
            try:
                return {lane: await opened.enter_async_context(tunnels.open(peer, address)) for lane in Lane}
            except (ProxyError, UnansweredError) as error:
                if self._obstacles.get(peer) != (obstacle := (tunnels.num_open, str(error))):
                    self._obstacles[peer] = obstacle
                    await self._make_room(tunnels)
                raise
        target = await resolve_address(address, attempt)
        if target is None:
            raise UnresolvedError(
                f"the host name {split_address(address)[0]!r} of {peer} does not resolve: check the address of {peer} and "
                "this machine's name server"
            )
        return dict.fromkeys(Lane, target)

    async def _make_room(self, tunnels: Tunnels) -> None:
        """If further streams have used up what the proxy allows, share that evenly among the peers from now on."""
        lanes = self._lanes
        addresses = {
            name: each.address
            for name, each in self._endpoints.items()
            if each.address and tunnels.is_for(each.address) and name not in lanes.denied
        }
        channels = [each for name in addresses for each in lanes.peers[name].channels if each.dialled]
        widest = max(channels, key=lambda channel: len(channel.routes), default=None)
        if widest is None or len(widest.routes) <= len(Lane):
            return
        if not await tunnels.is_full(widest.peer, addresses[widest.peer]):
            return
        heard_s = widest.heard_s  # if that peer is not heard again, it was an outage
        while widest.heard_s == heard_s:
            await asyncio.sleep(self._timing.keep_alive_s)
            if widest.broken or widest is not lanes.peers[widest.peer].in_use:
                return
        num_tunnels = min(tunnels.num_open // len(addresses), len(widest.routes) - 1)
        lanes.max_streams = min(lanes.max_streams, max(1, num_tunnels - 1))  # one is the control lane
        why = f"the proxy {tunnels.proxy} allows this site only {tunnels.num_open} connections"
        remedy = (
            f"set max_streams = {lanes.max_streams}, as the node does until it restarts, or have more allowed"
        )
        lanes.refuse(None, ProxyError.reason, f"{why}: {remedy}")
        for channel in channels:
            if channel.streams.num_wanted > lanes.max_streams:  # streams only end with their channel
                lanes.lose(channel, why)
            elif channel.streams.max_streams is not None:
                channel.streams.max_streams = min(channel.streams.max_streams, lanes.max_streams)

    async def _dial(
        self,
        context: zmq.asyncio.Context,
        peer: str,
        address: str,
        targets: Mapping[Lane, str],
        circuit_id: bytes | None = None,
    ) -> tuple[bool, Rejected | None]:
        """Dial both lanes and serve them until the channel is dropped. Returns whether it was complete, and any refusal."""
        if self._lanes.is_closing or peer in self._lanes.denied:  # perhaps since the name was looked up
            return False, None
        with ExitStack() as resources:
            dial = _Dial(*self._lanes.dial(peer, circuit_id), address, is_spliced=circuit_id is not None)
            async with asyncio.TaskGroup() as tasks:
                try:
                    if dial.is_spliced:
                        beside = self._give_way(dial.channel)
                    else:
                        beside = self._add_streams(context, dial, targets[Lane.BULK])
                    workers = [tasks.create_task(self._outlive(dial)), tasks.create_task(beside)]
                    for lane, target in targets.items():
                        dealer = dial.dealers[lane] = self._make_dealer(
                            resources, context, peer, lane, target
                        )
                        monitor = monitor_socket(resources, dealer, zmq.EVENT_ALL)
                        workers.append(tasks.create_task(self._watch(dial, lane, monitor)))
                        workers.append(
                            tasks.create_task(self._lanes.read_dialled(dial.channel, lane, dealer))
                        )
                        dealer.connect(target)
                    await dial.over.wait()
                except zmq.ZMQError as error:
                    if not open_files.are_used_up(error.errno):
                        raise
                    why = f"no open files are left to connect to {peer}: strangers may hold them (see `ulimit -Hn`)"
                    self._lanes.refuse(None, OversizedError.reason, why)
                finally:  # also when the transport closes or fails: nobody may use these sockets any more
                    self._lanes.lose(dial.channel, "this site is closing")
                for worker in workers:
                    worker.cancel()
        if dial.refusal is None and dial.channel.was_turned_away:
            dial.note_refusal(
                f"{peer} at {address} turns this site away: does another process hold this site's key, or does {peer} run "
                "another release? Its log says more"
            )
        return dial.channel.complete, dial.refusal

    def _make_dealer(
        self, resources: ExitStack, context: zmq.asyncio.Context, peer: str, number: int, target: str
    ) -> zmq.asyncio.Socket:
        dealer = make_socket(resources, context, zmq.DEALER, self._identity, self._timing, target)
        dealer.curve_serverkey = z85.encode(self._endpoints[peer].public.curve_key)
        dealer.reconnect_ivl = _NEVER_MS
        dealer.rcvhwm = _MAX_UNREAD.get(number, 1)
        if number != Lane.CONTROL:
            dealer.linger = 0
        return dealer

    async def _add_streams(self, context: zmq.asyncio.Context, dial: _Dial, target: str) -> None:
        """Connect as many streams as either side wants, until cancelled."""
        wants_streams = self._lanes.wants_streams[dial.channel.peer]
        async with asyncio.TaskGroup() as tasks:
            for number in itertools.count(Lane.BULK + 1):
                while dial.channel.streams.num_wanted < number:
                    wants_streams.clear()
                    await wants_streams.wait()
                tasks.create_task(self._keep_stream(context, dial, number, target))

    async def _keep_stream(self, context: zmq.asyncio.Context, dial: _Dial, number: int, target: str) -> None:
        """Dial a further stream until it has joined. The channel does without it meanwhile: a proxy or a firewall may
        allow only a few connections."""
        peer = dial.channel.peer
        backoff = Backoff(self._timing.max_redial_s, _MAX_STREAM_REDIAL_S, self._rng)
        while not dial.channel.broken:
            if self._new_streams[peer].take(time.monotonic()):
                try:
                    async with AsyncExitStack() as opened:
                        if (tunnels := self._tunnels_to(dial.address)) is not None:
                            target = await opened.enter_async_context(tunnels.open(peer, dial.address))
                        await self._serve_stream(context, dial.channel, number, target)
                except ProxyError, UnansweredError:
                    pass
                except zmq.ZMQError as error:
                    if not open_files.are_used_up(error.errno):
                        raise
            await asyncio.sleep(backoff.next_s())

    async def _serve_stream(
        self, context: zmq.asyncio.Context, channel: Channel, number: int, target: str
    ) -> None:
        """Read a further stream until its connection ends. If it had joined, the channel ends with it, so that both sides
        know that payloads may be lost."""
        with ExitStack() as resources:
            dealer = self._make_dealer(resources, context, channel.peer, number, target)
            monitor = monitor_socket(resources, dealer, _ENDS)
            dealer.connect(target)
            send_now(ConnectionHandle(dealer), [wire.encode_join(wire.StreamJoin(number, channel.id))])
            try:
                async with asyncio.TaskGroup() as tasks:
                    reading = tasks.create_task(self._lanes.read_dialled(channel, number, dealer))
                    await monitor.recv_multipart()
                    reading.cancel()
            finally:
                if number in channel.routes:
                    channel.broken = channel.broken or f"the connection with {channel.peer} broke"

    async def _watch(self, dial: _Dial, lane: Lane, monitor: zmq.asyncio.Socket) -> None:
        channel, peer = dial.channel, dial.channel.peer
        # libzmq reports a handshake that has timed out like one that the peer has ended because of a wrong key.
        timed_out_s = time.monotonic() + 0.9 * self._timing.silence_timeout_s
        is_tunnelled = not dial.is_spliced and self._tunnels_to(dial.address)
        while True:
            match parse_monitor_message(await monitor.recv_multipart())["event"]:
                case zmq.EVENT_HANDSHAKE_SUCCEEDED:
                    channel.routes[lane] = ConnectionHandle(dial.dealers[lane])
                    self._lanes.greet(channel, lane)
                case zmq.EVENT_HANDSHAKE_FAILED_AUTH:
                    why = (
                        f"{peer} at {dial.address} does not know our key: compare the public identity listed there "
                        f"with this site's, {self._identity.public.abridged}"
                    )
                    self._lanes.lose(channel, dial.note_refusal(why, RefusalCause.OWN_KEY_UNKNOWN))
                case zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL if (
                    not is_tunnelled and time.monotonic() >= timed_out_s
                ):
                    self._lanes.lose(channel, f"nobody answers at {dial.address}")
                case zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL:
                    others = (
                        " (a frozen node seems to hang up, too, and so does a proxy that only lets TLS pass)"
                    )
                    why = (
                        f"{dial.address} hangs up at once: compare the public identity listed here for {peer}, "
                        f"{self._endpoints[peer].public.abridged}, with what `p2pcodistill keygen {peer}` prints "
                        f"there{others if is_tunnelled else ''}"
                    )
                    self._lanes.lose(channel, dial.note_refusal(why))
                case zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL:
                    why = f"{dial.address} answers, but not as {peer}: check the address"
                    self._lanes.lose(channel, dial.note_refusal(why))
                case zmq.EVENT_CLOSED:
                    self._lanes.lose(channel, f"nobody answers at {dial.address}")
                case zmq.EVENT_CONNECT_RETRIED if not dial.broken[lane].is_set():
                    # Nothing else is reported if the system had no socket left. The retry would come after `_NEVER_MS`.
                    self._lanes.lose(channel, f"cannot connect to {dial.address}")
                case zmq.EVENT_DISCONNECTED:
                    channel.broken = channel.broken or f"the connection with {peer} broke"
                    dial.broken[lane].set()

    async def _outlive(self, dial: _Dial) -> None:
        """Once both connections are gone, drop the channel as soon as everything that has arrived is read."""
        for broken in dial.broken.values():
            await broken.wait()
        is_read = False
        while not is_read:
            await asyncio.sleep(LAST_WORDS_S)
            is_read = not any(has_arrivals(dealer) for dealer in dial.dealers.values())
        assert dial.channel.broken is not None, "set when the first of them broke"
        self._lanes.lose(dial.channel, dial.channel.broken)
