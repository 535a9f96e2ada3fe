"""Links in virtual time: they carry whole payloads, with the timing of their `LinkShape`.

A link joins two sites and consists of two wires, one for each direction. Both lanes share a wire's bandwidth, and control
has priority: a control payload overtakes queued bulk, and delays bulk that is being sent by its own duration. After leaving
the wire, payloads travel for the latency; each lane keeps its order.

A link has a session while both sites are up and nothing separates them. When a session ends, payloads on their way are lost,
and the next session starts after a handshake and a random delay. Every fault is counted.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from p2pcodistill.assembly.simulation_events import LinkCarried
from p2pcodistill.core.gossip.messages import Payload
from p2pcodistill.core.transport.bandwidth import Lane, LinkEstimate
from p2pcodistill.core.transport.receipts import InFlightPayloads
from p2pcodistill.errors import ReplayedError
from p2pcodistill.simulation.link_shape import LinkShape
from p2pcodistill.simulation.virtual.clock import VirtualClock

SILENCE_TIMEOUT_S = 10.0
"""How long a connection may be silent before the transport closes it."""
RECONNECT_DELAY_S = 1.0
"""A new session starts after a handshake and a random delay of at most this."""
REDIAL_INTERVAL_S = 10.0
"""How often a machine tries to reconnect after another one with the same key has taken its place."""
_HANDSHAKE_ROUND_TRIPS = 3.0
"""One for TCP, and two for CURVE."""


class Endpoint(Protocol):
    """What a link needs to know of a site."""

    def opened(self, peer: str) -> None:
        """A session with `peer` has started."""

    def closed(self, peer: str, why: str) -> None:
        """The session with `peer` has ended."""

    def received(self, peer: str, payload: Payload) -> None:
        """`peer` has sent `payload` in the current session."""

    def rejected(self, peer: str, reason: str, why: str) -> None:
        """A machine with the key of `peer` was refused a session."""


@dataclass(slots=True)
class LinkFaults:
    """Counts of everything that has gone wrong on a link."""

    num_cuts: int = 0
    num_packets_lost: int = 0
    num_payloads_cut_off: int = 0
    """Payloads that were on their way when their session ended."""
    num_payloads_swallowed: int = 0
    """Payloads that were lost in a black hole."""
    num_claims_refused: int = 0
    """Attempts to connect by a machine whose place another one has taken."""


class WireReceipts:
    """The receipts for the bulk on one wire in the current session. Each takes `back_s` to return.

    To save time, they are not events of the clock: they are evaluated when somebody asks.
    """

    __slots__ = ("_back_s", "_clock", "_deliveries", "_num_arrived_bytes", "_receipts", "link")

    def __init__(self, clock: VirtualClock, back_s: float) -> None:
        self._clock, self._back_s = clock, back_s
        self.forget()

    def forget(self) -> None:
        """Another process sends from now on, which knows nothing about the link yet."""
        self.link = LinkEstimate()
        """What receipts have shown about the link, including those of earlier sessions."""
        self.clear()

    def clear(self) -> None:
        """Start another session, with nothing under way."""
        self._deliveries = InFlightPayloads(self.link)
        self._receipts: deque[tuple[float, int]] = deque()
        self._num_arrived_bytes = 0

    def send(self, num_bytes: int) -> None:
        """A payload was sent."""
        self._read()
        self._deliveries.send(num_bytes, self._clock.now_s)

    def arrive(self, num_bytes: int) -> None:
        """The oldest payload under way has arrived."""
        self._num_arrived_bytes += num_bytes
        self._receipts.append((self._clock.now_s + self._back_s, self._num_arrived_bytes))

    @property
    def num_under_way_bytes(self) -> int:
        """Bytes that were sent and have not been acknowledged."""
        self._read()
        return self._deliveries.num_under_way_bytes

    def _read(self) -> None:
        now_s, receipts = self._clock.now_s, self._receipts
        while receipts and receipts[0][0] <= now_s:
            came_s, num_bytes = receipts.popleft()
            self._deliveries.acknowledge(num_bytes, came_s)


class Wire:
    """One direction of a link."""

    __slots__ = (
        "_arriving_s",
        "_bulk",
        "_bulk_free_s",
        "_clock",
        "_control_free_s",
        "_faults",
        "_is_steady",
        "_latency_s",
        "_num_under_way",
        "_rng",
        "_session",
        "_shape",
        "deliver",
        "num_bytes_arrived",
        "num_bytes_sent",
        "receipts",
    )

    def __init__(
        self,
        clock: VirtualClock,
        shape: LinkShape,
        faults: LinkFaults,
        rng: Callable[[], random.Random],
        *,
        back: LinkShape,
    ) -> None:
        """`back` is the shape of the other direction, in which receipts travel."""
        self._clock, self._faults, self._rng = clock, faults, rng
        self.deliver: Callable[[Payload], None] | None = None
        """Called with each payload that arrives. Set it before sending."""
        self._shape, self._latency_s = shape, shape.latency_s
        self._is_steady = not (shape.jitter_ms or shape.loss_ratio)
        self._session = 0
        self._num_under_way = 0
        self._control_free_s = self._bulk_free_s = 0.0
        self._arriving_s = [0.0, 0.0]  # for each lane, when its last payload arrives
        self._bulk: deque[tuple[Payload, int]] = deque()  # the first one is being sent
        self.num_bytes_sent = 0
        """Bytes of all payloads given to `send`, whether or not they arrived."""
        self.num_bytes_arrived = 0
        self.receipts = WireReceipts(clock, back.delay_s)
        """Receipts for bulk."""

    def send(self, lane: Lane, payload: Payload, num_bytes: int) -> None:
        """Send `payload`, which takes as long as `num_bytes`."""
        self.num_bytes_sent += num_bytes
        if lane is Lane.BULK:
            self.receipts.send(num_bytes)
        if self._shape.bandwidth_mbit is None:
            self._depart(lane, payload, num_bytes, self._transmit(num_bytes)[1])
        elif lane is Lane.CONTROL:
            now_s = self._clock.now_s
            duration_s, delay_s = self._transmit(num_bytes)
            self._control_free_s = max(now_s, self._control_free_s) + duration_s
            if self._bulk:
                self._bulk_free_s += duration_s
            self._depart(lane, payload, num_bytes, self._control_free_s - now_s + delay_s)
        else:
            self._bulk.append((payload, num_bytes))
            if len(self._bulk) == 1:
                self._begin_bulk()

    def clear(self) -> None:
        """The session has ended: drop everything that has not arrived."""
        self._session += 1
        self._faults.num_payloads_cut_off += self._num_under_way + len(self._bulk)
        self._num_under_way = 0
        self.receipts.clear()
        self._bulk.clear()
        self._control_free_s = self._bulk_free_s = 0.0
        self._arriving_s = [0.0, 0.0]

    def _begin_bulk(self) -> None:
        duration_s, delay_s = self._transmit(self._bulk[0][1])
        self._bulk_free_s = max(self._clock.now_s, self._control_free_s) + duration_s
        self._clock.call_at(self._bulk_free_s, self._end_bulk, self._session, delay_s)

    def _end_bulk(self, session: int, delay_s: float) -> None:
        if session != self._session:
            return
        if self._clock.now_s < self._bulk_free_s:  # control payloads have overtaken it
            self._clock.call_at(self._bulk_free_s, self._end_bulk, session, delay_s)
            return
        payload, num_bytes = self._bulk.popleft()
        self._depart(Lane.BULK, payload, num_bytes, delay_s)
        if self._bulk:
            self._begin_bulk()

    def _depart(self, lane: Lane, payload: Payload, num_bytes: int, delay_s: float) -> None:
        """Schedule the arrival of `payload`, after `delay_s` and the latency."""
        arrives_s = self._clock.now_s + delay_s + self._latency_s
        if not self._is_steady:
            arrives_s += self._shape.jitter_s(self._rng())
            arrives_s = self._arriving_s[lane] = max(self._arriving_s[lane], arrives_s)
        self._num_under_way += 1
        arrive = self._arrive_bulk if lane is Lane.BULK else self._arrive
        self._clock.call_at(arrives_s, arrive, self._session, payload, num_bytes)

    def _arrive_bulk(self, session: int, payload: Payload, num_bytes: int) -> None:
        if session == self._session:
            self.receipts.arrive(num_bytes)
            self._arrive(session, payload, num_bytes)

    def _arrive(self, session: int, payload: Payload, num_bytes: int) -> None:
        if session == self._session:
            self._num_under_way -= 1
            self.num_bytes_arrived += num_bytes
            assert self.deliver is not None
            self.deliver(payload)

    def _transmit(self, num_bytes: int) -> tuple[float, float]:
        """The seconds for which a payload occupies the wire, and those by which losses delay it."""
        if not self._shape.loss_ratio:
            return self._shape.duration_s(num_bytes), 0.0
        duration_s, delay_s, num_lost = self._shape.transmit(num_bytes, self._rng())
        self._faults.num_packets_lost += num_lost
        return duration_s, delay_s


class VirtualLink:
    """The link between the two sites in `ends`. `shapes` are those from ends[0] to ends[1], and back.

    It has a session once both sites are attached. `block` and `darken` separate them.
    """

    def __init__(
        self,
        clock: VirtualClock,
        ends: tuple[str, str],
        shapes: tuple[LinkShape, LinkShape],
        *,
        seed: str,
    ) -> None:
        self.ends = ends
        self.faults = LinkFaults()
        self.is_open = False
        self._clock = clock
        self._seed = f"{seed}/{ends[0]}/{ends[1]}"
        self._own_rng: random.Random | None = None
        self._shapes = shapes
        self._sites: dict[str, Endpoint] = {}
        self._is_blocked = self._is_dark = False
        self._session = 0
        self._is_connecting = False
        self._wires = {
            end: Wire(clock, shape, self.faults, self._rng, back=back)
            for end, shape, back in zip(ends, shapes, shapes[::-1], strict=True)
        }
        interval_s = shapes[0].reset_interval_s
        if interval_s is not None:
            clock.call_later(interval_s, self._reset, interval_s)

    @property
    def takes_time(self) -> bool:
        """Whether either direction has a limited bandwidth or a delay."""
        return any(shape.bytes_per_s is not None or shape.delay_s > 0 for shape in self._shapes)

    def peer_of(self, site: str) -> str:
        """The other end."""
        return self.ends[1] if site == self.ends[0] else self.ends[0]

    def wire_from(self, site: str) -> Wire:
        """The wire on which `site` sends."""
        return self._wires[site]

    def send(self, site: str, lane: Lane, payload: Payload, num_bytes: int) -> None:
        """Send `payload` from `site`. Without a session, it is lost."""
        if not self.is_open:
            return
        if self._is_dark:
            self.faults.num_payloads_swallowed += 1
            return
        self._wires[site].send(lane, payload, num_bytes)

    # --- events ------------------------------------------------------------------------------------------------------

    def attach(self, site: str, endpoint: Endpoint) -> None:
        """The site is up. If it already was, this is a second machine with the same key: it replaces the first, which is
        refused from then on."""
        if site in self._sites:
            self._close(f"the process of {site} was replaced")
            self._clock.call_later(REDIAL_INTERVAL_S, self._refuse, site)
        self._sites[site] = endpoint
        peer = self.peer_of(site)
        self._wires[peer].deliver = partial(endpoint.received, peer)
        self._connect(0.0)

    def detach(self, site: str, why: str) -> None:
        """The site is down, and the other end sees its connection close. Does nothing if it already was."""
        if self._sites.pop(site, None) is not None:
            self._close(why)

    def measure(self) -> LinkCarried:
        """What was sent over the link so far, and what went wrong."""
        num_bytes = sum(wire.num_bytes_sent for wire in self._wires.values())
        faults = self.faults
        return LinkCarried(
            list(self.ends),
            num_bytes,
            faults.num_cuts,
            faults.num_payloads_swallowed,
            faults.num_packets_lost,
        )

    def cut(self, why: str = "the connection was reset") -> None:
        """End the session, if there is one. Another one follows."""
        if self.is_open:
            self.faults.num_cuts += 1
            self._close(why)
            self._connect(self._rng().random() * RECONNECT_DELAY_S)

    def block(self, is_blocked: bool) -> None:
        """End the session and prevent new ones, or allow them again. Does nothing if that is so already."""
        if is_blocked == self._is_blocked:
            return
        self._is_blocked = is_blocked
        if is_blocked:
            self._close("the connection was reset")
        else:
            self._connect(self._rng().random() * RECONNECT_DELAY_S)

    def darken(self, is_dark: bool) -> None:
        """Start or end a black hole: payloads are lost, and sites only notice by the silence of their peer. Does nothing if
        that is so already."""
        if is_dark == self._is_dark:
            return
        self._is_dark = is_dark
        if is_dark:
            for wire in self._wires.values():
                wire.clear()
            self._clock.call_later(SILENCE_TIMEOUT_S, self._notice_silence, self._session)
        else:
            self._close("the connection broke")  # payloads are missing, so the session cannot continue
            self._connect(self._rng().random() * RECONNECT_DELAY_S)

    # --- inside ------------------------------------------------------------------------------------------------------

    def _rng(self) -> random.Random:
        if self._own_rng is None:  # created late: most links of a large run never need it
            self._own_rng = random.Random(self._seed)
        return self._own_rng

    def _connect(self, delay_s: float) -> None:
        if not self._can_connect() or self._is_connecting:
            return
        self._is_connecting = True
        round_trip_s = (self._shapes[0].latency_ms + self._shapes[1].latency_ms) / 1e3
        self._clock.call_later(delay_s + _HANDSHAKE_ROUND_TRIPS * round_trip_s, self._open)

    def _can_connect(self) -> bool:
        return self._can_pass() and not self.is_open and len(self._sites) == len(self.ends)

    def _open(self) -> None:
        self._is_connecting = False
        if not self._can_connect():
            return
        self.is_open = True
        self._session += 1
        for site in self.ends:
            if self.is_open:  # the first site may have closed it
                self._sites[site].opened(self.peer_of(site))

    def _close(self, why: str) -> None:
        if not self.is_open:
            return
        self.is_open = False
        for wire in self._wires.values():
            wire.clear()
        for site in self.ends:
            if site in self._sites:
                self._sites[site].closed(self.peer_of(site), why)

    def _refuse(self, site: str) -> None:
        """Refuse the machine that was replaced, as the transport does whenever it dials again."""
        peer = self.peer_of(site)
        if peer in self._sites and self._can_pass():
            self.faults.num_claims_refused += 1
            why = f"{site} was replaced by a newer process: do two processes hold its key?"
            self._sites[peer].rejected(site, ReplayedError.reason, why)
        self._clock.call_later(REDIAL_INTERVAL_S, self._refuse, site)

    def _can_pass(self) -> bool:
        return not (self._is_blocked or self._is_dark)

    def _notice_silence(self, session: int) -> None:
        if self._is_dark and session == self._session:
            self._close(f"was silent for {SILENCE_TIMEOUT_S:g} s")

    def _reset(self, interval_s: float) -> None:
        self.cut()
        self._clock.call_later(interval_s, self._reset, interval_s)
