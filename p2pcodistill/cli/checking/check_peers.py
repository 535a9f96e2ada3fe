"""`--check-peers`: tries the link with each peer as a node would use it, and says what to fix first.

It connects with this site's key and hears the peer's hello, but does not answer it. So for the peer's node, no session ever
begins, and nothing appears on its screen. Two sites that both try their peers hear each other all the same.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum
from typing import TextIO

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.model_digest import digest_model
from p2pcodistill.assembly.plan import SitePlan
from p2pcodistill.core.checkpoint.manifest import MAX_INCARNATION
from p2pcodistill.core.config.proxy import FROM_ENVIRONMENT, proxy_variable
from p2pcodistill.core.gossip.codec import decode_message, encode_message
from p2pcodistill.core.gossip.handshake import Handshake, other_protocol
from p2pcodistill.core.gossip.messages import PROTOCOL_VERSION, Ballast, Hello, Refusal, Terms
from p2pcodistill.core.node.plan import UNKNOWN_MODEL
from p2pcodistill.core.runfolder import is_locked
from p2pcodistill.core.transport.bandwidth import Lane
from p2pcodistill.core.transport.base import Closed, Opened, Received, RefusalCause, Rejected, split_address
from p2pcodistill.core.transport.lanes import CHECK_RUN
from p2pcodistill.core.transport.sockets import Timing, resolve_address
from p2pcodistill.core.transport.tunnels import Tunnels
from p2pcodistill.core.transport.zeromq import ZeroMQTransport
from p2pcodistill.errors import HelloMismatchError, ProxyError, RefusedError, UnansweredError, UnresolvedError

ANSWER_TIMEOUT_S = 8.0
"""How long to wait for a peer. One that dials this site tries at least every five seconds."""
CONNECT_TIMEOUT_S = 5.0
NUM_CONNECTS = 3
"""The shortest of these many round trips counts."""
HELLO_TIMEOUT_S = 2.0
"""A node says hello at once. Who does not is another check, which waits for this one's."""
MEASURE_S = 3.0
BALLAST_BYTES = 64 << 10
_CHECK_MARK = MAX_INCARNATION + 1
"""A check claims to know this incarnation of its peer, which no site can have and no node believes. By that, another check
recognises its hello. Its own incarnation of 0 would not do: a node that waits for its first job has the same."""


class Stage(IntEnum):
    """What has to work first comes first."""

    LISTENING = 0
    PROXY = 1
    RESOLVING = 2
    CONNECTING = 3
    RECOGNISING = 4
    AGREEING = 5
    TRAINING = 6


@dataclass(frozen=True, slots=True, order=True)
class Fault:
    """What to fix. `may_pass`: perhaps it is only too early, as the peer's node has not been started."""

    stage: Stage
    what: str
    may_pass: bool = False


@dataclass(slots=True)
class PeerFindings:
    """What was found out about one peer."""

    peer: str
    facts: list[str] = field(default_factory=list)
    faults: list[Fault] = field(default_factory=list)
    has_round_trip: bool = False

    def note_round_trip(self, round_trip_s: float) -> None:
        """Add the round trip to the facts, unless it has been measured before."""
        if not self.has_round_trip:
            self.has_round_trip = True
            self.facts.append(f"round trip {1000 * round_trip_s:.3g} ms")


@dataclass(slots=True)
class _Heard:
    """What a peer has said so far."""

    is_open: asyncio.Event = field(default_factory=asyncio.Event)
    has_greeted: asyncio.Event = field(default_factory=asyncio.Event)
    has_terms: asyncio.Event = field(default_factory=asyncio.Event)
    hello: Hello | None = None
    relay: str | None = None
    """Through which the connection runs."""
    refusal: Rejected | None = None

    @property
    def is_check(self) -> bool:
        """Whether the peer runs `--check-peers` too, and not its node."""
        return self.hello is not None and self.hello.known_incarnation_of_you == _CHECK_MARK


def try_peers(config: NodeConfig, plan: SitePlan, stream: TextIO) -> int:
    """Try the links with all peers, and tell `stream` about each, then what to fix first. Returns the exit status: 0 if all
    is well, 2 if something needs correcting, 1 if it may only be too early."""
    if is_locked(plan.run_folder):
        print(
            "its peers are not tried while its node is running, which shows their links itself", file=stream
        )
        return 0
    check = PeerCheck(config, plan)
    print(
        f"trying the link with {', '.join(plan.dialled) or 'nobody'}, for some seconds each ...",
        file=stream,
        flush=True,
    )
    findings = asyncio.run(check.run())
    for found in findings:
        print(
            f"{found.peer}: {'; '.join([*found.facts, *(['see below'] if found.faults else [])])}",
            file=stream,
        )
    faults = sorted({*_own_faults(plan, findings), *(fault for found in findings for fault in found.faults)})
    if not faults:
        print("nothing to fix: start the node", file=stream)
        return 0
    print("to fix, in this order:", file=stream)
    for number, fault in enumerate(faults, start=1):
        print(f"  {number}. {fault.what}", file=stream)
    if check.strangers and any(fault.stage is Stage.RECOGNISING or fault.may_pass for fault in faults):
        for told in check.strangers:
            print(f"meanwhile, {told}", file=stream)
    return 1 if all(fault.may_pass for fault in faults) else 2


def _own_faults(plan: SitePlan, findings: Sequence[PeerFindings]) -> list[Fault]:
    faulty = {found.peer for found in findings if found.faults}
    faults = [Fault(Stage.LISTENING, why) for name, why in plan.out_of_reach.items() if name in faulty]
    return faults if plan.burn_in_warning is None else [*faults, Fault(Stage.TRAINING, plan.burn_in_warning)]


class PeerCheck:
    """Tries those peers of a site whose node is not running."""

    def __init__(self, config: NodeConfig, plan: SitePlan) -> None:
        self._plan = plan
        self._refused, self._has_lead = plan.roster.refused, config.consortium is not None
        self._only_relays, self._relay_members = config.only_relays, config.relay_members
        self._peers = [name for name in dict.fromkeys(plan.dialled) if name not in self._refused]
        self._handshake = Handshake(
            run=config.run,
            members=plan.keys,
            topology_digest=plan.topology_digest,
            model_digest=plan.model_digest,
            advice=plan.mismatch_advice,
        )
        # As a process of another run, it takes the place of no node that holds this site's key, wherever that is running.
        self._transport = ZeroMQTransport(
            plan.identity,
            config.listen,
            plan.endpoints,
            timing=Timing(unanswered_s=CONNECT_TIMEOUT_S),
            denied=self._refused,
            run=CHECK_RUN,
            proxy=plan.proxy,
            detours=plan.detours,
            max_streams=config.max_streams,
        )
        self._heard = {name: _Heard() for name in plan.endpoints}
        self._strangers: dict[str, None] = {}

    async def run(self) -> list[PeerFindings]:
        """Try all peers at once, then measure one link after the other. Raises AddressError if the site cannot listen."""
        await self._transport.open()
        listening = asyncio.create_task(self._listen())
        try:
            findings = await asyncio.gather(*map(self._try, self._peers))
            for found in findings:
                heard = self._heard[found.peer]
                is_there = heard.is_open.is_set() or heard.is_check
                if is_there and heard.hello is not None and not other_protocol(found.peer, heard.hello):
                    await self._measure(found)
        finally:
            listening.cancel()
            await asyncio.wait([listening])
            await self._transport.close()
        self._count_on_relays(findings)
        missing = [
            PeerFindings(name, faults=[Fault(Stage.RECOGNISING, f"{name}: {status.in_words}")])
            for name, status in self._refused.items()
        ]
        return [*findings, *missing]

    def _count_on_relays(self, findings: Sequence[PeerFindings]) -> None:
        """It is no fault that there is no way to a neighbour, if a relay is there for that."""
        endpoints = self._plan.endpoints
        relays = [
            found for found in findings if found.peer in self._plan.relays and endpoints[found.peer].address
        ]
        working = [relay for relay in relays if not relay.faults]
        for found in findings:
            if found.peer in self._plan.relays or any(
                fault.stage > Stage.CONNECTING for fault in found.faults
            ):
                continue
            is_hidden = endpoints[found.peer].address is None
            usable = relays if is_hidden else working
            if found.faults and usable and (is_hidden or not found.faults[0].may_pass):
                why = "" if is_hidden else f" ({found.faults[0].what})"
                names = " or ".join(relay.peer for relay in usable)
                found.facts.append(f"no direct link{why}, so both have to connect to {names}")
                found.faults.clear()

    @property
    def strangers(self) -> Sequence[str]:
        """Who tried to connect with a key that is not on the list: perhaps a peer whose key is listed wrongly."""
        return tuple(self._strangers)

    async def _listen(self) -> None:
        while True:
            match await self._transport.receive():
                case Opened(peer, relay):
                    self._heard[peer].relay = relay
                    self._heard[peer].is_open.set()
                case Closed(peer, _):
                    self._heard[peer].is_open.clear()
                case Received(peer, Lane.CONTROL, payload):
                    with contextlib.suppress(RefusedError):
                        self._hear(self._heard[peer], decode_message(payload))
                case Rejected(None, _, why):
                    self._strangers[why] = None
                case Rejected(str(peer)) as rejected:
                    self._heard[peer].refusal = rejected

    @staticmethod
    def _hear(heard: _Heard, message: object) -> None:
        match message:
            case Hello():
                heard.hello = message
                heard.has_greeted.set()
            case Terms() if heard.hello is not None:
                heard.hello = replace(heard.hello, terms=message)
                heard.has_terms.set()
            case Refusal(reason, why):
                heard.refusal = Rejected(None, reason, why)

    async def _try(self, peer: str) -> PeerFindings:
        found, heard = PeerFindings(peer), self._heard[peer]
        address = self._plan.endpoints[peer].address
        obstacle = None
        if address is not None:
            obstacle = await self._reach(address, found)
        if not await _happens(heard.is_open, ANSWER_TIMEOUT_S):
            found.faults.append(obstacle or self._explain_silence(peer, address))
            return found
        if heard.relay is not None:
            why = "" if obstacle is None else f" ({obstacle.what})"
            found.facts.append(
                f"no direct link{why}, but one through {heard.relay}, encrypted from end to end"
            )
            obstacle = None
        if (
            address is not None and obstacle is not None and obstacle.may_pass
        ):  # it has been started meanwhile
            obstacle = await self._reach(address, found)
            if obstacle is not None and obstacle.may_pass:
                what = f"nothing listens at {address}: compare that with the `listen` of {peer}"
                obstacle = Fault(Stage.CONNECTING, what)
        if obstacle is not None:
            found.facts.append(
                f"it connects to this site, which is enough, but not the other way round ({obstacle.what})"
            )
        if not await _happens(heard.has_greeted, HELLO_TIMEOUT_S) or heard.is_check:
            for message in (self._handshake.hello(0, _CHECK_MARK), self._handshake.terms):
                self._transport.send(peer, Lane.CONTROL, encode_message(message))
            if not await _happens(heard.has_greeted, ANSWER_TIMEOUT_S):
                what = f"{peer} is connected, but says nothing: try again"
                found.faults.append(Fault(Stage.TRAINING, what, may_pass=True))
                return found
        if heard.is_check:
            found.facts.append("it is checking its links, too")
        await _happens(heard.has_terms, HELLO_TIMEOUT_S)
        assert heard.hello is not None, "it has greeted"
        self._compare(found, heard.hello)
        return found

    async def _reach(self, address: str, found: PeerFindings) -> Fault | None:
        """Go the way that the node would, as far as the peer's port. Returns the obstacle, if any."""
        tunnels = self._transport.tunnels
        if tunnels is not None and tunnels.is_for(address):
            return await _connect_through(tunnels, address, found)
        obstacle = await _connect(found.peer, address, found)
        has_unused_proxy = tunnels is None and proxy_variable(os.environ) is not None
        if obstacle is not None and not obstacle.may_pass and has_unused_proxy:
            hint = f'This machine has a proxy: set proxy = "{FROM_ENVIRONMENT}" to dial through it'
            return replace(
                obstacle, what=f"{obstacle.what}{'' if obstacle.what.endswith('?') else '.'} {hint}"
            )
        return obstacle

    def _explain_silence(self, peer: str, address: str | None) -> Fault:
        refusal = self._heard[peer].refusal
        if refusal and self._has_lead and refusal.cause is RefusalCause.OWN_KEY_UNKNOWN:
            what = f"{peer} can be reached, but has no list of members with this site: is it admitted yet?"
            return Fault(Stage.RECOGNISING, what, may_pass=True)
        if refusal and refusal.why and refusal.reason not in (UnansweredError.reason, UnresolvedError.reason):
            return Fault(Stage.RECOGNISING, refusal.why)
        if address is None:
            return Fault(
                Stage.CONNECTING,
                f"{peer}, which has no address here, has not connected to {self._transport.listen_address} within "
                f"{ANSWER_TIMEOUT_S:.0f} s: start its node, and check the address of this site there",
                may_pass=True,
            )
        return Fault(
            Stage.RECOGNISING, f"{peer} does not answer at {address} as a node does: check the address"
        )

    def _compare(self, found: PeerFindings, hello: Hello) -> None:
        peer, ours, theirs = found.peer, self._handshake.terms, hello.terms
        try:
            self._handshake.check(peer, hello)
        except HelloMismatchError as error:
            found.faults += [
                Fault(Stage.AGREEING, what, may_pass=self._has_lead and hello.run == self._handshake.run)
                for what in str(error).split("; ")
            ]
        else:
            found.facts.append("same run, members and topology")
        if theirs is None or other_protocol(peer, hello):
            return  # which is a fault already, and all that is known
        found.facts.append(f"protocol {PROTOCOL_VERSION}")
        if self._only_relays or peer in self._relay_members:
            found.facts += [] if self._only_relays else ["it only relays"]
        elif UNKNOWN_MODEL in (theirs.model_digest, ours.model_digest):
            found.facts.append("a script makes the model, which cannot be compared")
        elif self._plan.task.exchanges_predictions:
            if theirs.model_digest == ours.model_digest:
                found.facts.append("same shared examples")
            else:
                what = (
                    f"{peer} has other shared examples, or none: give both sites the same task and classes, and in "
                    "[task.shared] the same files in the same order, and the same max_examples. The models may differ"
                )
                found.faults.append(Fault(Stage.AGREEING, what))
        elif theirs.model_digest != self._expected_model(peer):
            found.faults.append(
                Fault(
                    Stage.AGREEING,
                    f"{peer} trains another model: make the keys in [task] that describe it the same (`pretrained` "
                    "as a name at both sites, or as a folder at both), or list what differs in the peer's task",
                )
            )
        else:
            found.facts.append(
                "another model, as listed" if peer in self._plan.teacher_tasks else "same model"
            )

    def _expected_model(self, peer: str) -> bytes:
        task = self._plan.teacher_tasks.get(peer)
        return self._plan.model_digest if task is None else digest_model(task)

    async def _measure(self, found: PeerFindings) -> None:
        """Upload ballast for a few seconds: at first little, then as much as the peer has received so far."""
        peer, heard, num_sent_bytes = found.peer, self._heard[found.peer], 0
        payload = encode_message(Ballast(bytes(BALLAST_BYTES)))
        end_s = time.monotonic() + MEASURE_S
        arrived_s: dict[int, float] = {}
        while time.monotonic() < end_s and heard.is_open.is_set():
            under_way_bytes = self._transport.num_bytes_under_way(peer)
            arrived_s.setdefault(num_sent_bytes - under_way_bytes, time.monotonic())
            room_bytes = max(BALLAST_BYTES, num_sent_bytes - under_way_bytes)
            if under_way_bytes <= room_bytes and self._transport.send(peer, Lane.BULK, payload):
                num_sent_bytes += sum(map(len, payload))
                await asyncio.sleep(0)
            else:
                await asyncio.sleep(0.005)
        traffic = self._transport.traffic()[peer]
        rate_bytes_per_s = sustained_rate(arrived_s, end_s - 2 / 3 * MEASURE_S)
        # Of two checks, one ends first. If only just, the other has seen enough to tell a link that carries nothing.
        is_cut_short = heard.is_check and time.monotonic() < end_s - MEASURE_S / 3
        if rate_bytes_per_s is None and is_cut_short:
            found.facts.append("its check ended before the upload was measured")
            return
        if traffic.rate_bytes_per_s is None:
            slowest_mbit = 8e-6 * BALLAST_BYTES / MEASURE_S
            found.faults.append(
                Fault(Stage.TRAINING, f"the link to {peer} carries less than {slowest_mbit:.1f} Mbit/s")
            )
            return
        if traffic.round_trip_s is not None:
            found.note_round_trip(traffic.round_trip_s)
        found.facts.append(
            f"upload {round(8e-6 * (rate_bytes_per_s or traffic.rate_bytes_per_s), 1):g} Mbit/s"
        )


def sustained_rate(arrived_s: Mapping[int, float], since_s: float) -> float | None:
    """Bytes per second from `since_s` on, given when each number of bytes had arrived; None if too little did.

    The transport's own figure is the best of short intervals, which bursts and delayed receipts make too high.
    """
    late = sorted((time_s, num_bytes) for num_bytes, time_s in arrived_s.items() if time_s >= since_s)
    if len(late) < 2 or late[-1][0] == late[0][0]:
        return None
    return (late[-1][1] - late[0][1]) / (late[-1][0] - late[0][0])


async def _happens(event: asyncio.Event, timeout_s: float) -> bool:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
    return event.is_set()


async def _connect_through(tunnels: Tunnels, address: str, found: PeerFindings) -> Fault | None:
    """Ask the proxy for a tunnel. Once it has made one, whatever goes wrong is the peer's answer, and not its own."""
    try:
        async with tunnels.open(found.peer, address):
            found.facts.append(f"the proxy {tunnels.proxy} lets this site through")
    except ProxyError as error:
        return Fault(Stage.PROXY, str(error))
    except UnansweredError as error:
        return Fault(Stage.CONNECTING, str(error), may_pass=True)
    return None


async def _connect(peer: str, address: str, found: PeerFindings) -> Fault | None:
    """Make a plain TCP connection, which tells more about what is wrong than libzmq does. Returns the obstacle, if any."""
    host, port = split_address(address)
    target = None
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            target = await resolve_address(address, 0)
    if target is None:
        what = f"the host name {host!r} of {peer} does not resolve: check the address, and this machine's name server"
        return Fault(Stage.RESOLVING, what)
    where = address if split_address(target)[0] == host else f"{address} ({split_address(target)[0]})"
    round_trips_s = []
    try:
        for _ in range(NUM_CONNECTS):
            started_s = time.monotonic()
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                _, writer = await asyncio.open_connection(*split_address(target))
            round_trips_s.append(time.monotonic() - started_s)
            writer.close()
    except TimeoutError:
        what = (
            f"nothing answers at {where}: is that the address of {peer}, is its machine running, and does its firewall let "
            f"this site in to port {port}?"
        )
        return Fault(Stage.CONNECTING, what)
    except ConnectionRefusedError:
        what = (
            f"the node of {peer} is not running: a machine answers at {where}, but nothing listens on port {port} there. "
            "Start it, or run --check-peers at both sites at once; if it is running, set its `listen` to "
            f"tcp://0.0.0.0:{port}"
        )
        return Fault(Stage.CONNECTING, what, may_pass=True)
    except OSError as error:
        # asyncio's own words only repeat the address.
        why = os.strerror(error.errno) if error.errno else error
        what = f"cannot connect to {peer} at {where} ({why}): check the route, and the firewalls on the way"
        return Fault(Stage.CONNECTING, what)
    found.note_round_trip(min(round_trips_s))
    return None
