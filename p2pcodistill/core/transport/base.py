"""The interface of a transport, which moves bytes between the nodes of different sites: its guarantees, and the limits on
what it is given to send.

A *session* with a peer lasts from one `Opened` to the next `Closed`. Payloads are either small *control* messages or
*bulk* data, and each kind has its own connection (*lane*). Every implementation guarantees the following:

- `peer` is the member whose key was authenticated, never a name that somebody claimed.
- Both sides see the same sessions. Within one, the control payloads of each side all arrive, in order, or the session ends;
  bulk payloads may overtake each other, or be lost. Whatever has not been received by `Closed` is lost.
- Bulk never delays control: each has its own lane, and `receive` returns control first.
- Whatever is sent belongs to the session whose `Opened` was received last; if that session is over, it goes nowhere.
- A peer's fault (an oversized payload, a message that does not parse, an unknown key) becomes a `Rejected` event, and
  everything else continues. Only faults of the transport itself are raised, from `receive`.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Protocol, TypeAlias

from p2pcodistill.core.identity import excerpt_with
from p2pcodistill.core.transport.bandwidth import Lane
from p2pcodistill.core.transport.bottleneck import Bottleneck
from p2pcodistill.errors import AddressError, MalformedError, OversizedError, RefusedError

MAX_PAYLOAD_PARTS = 4
MAX_PART_BYTES = 5 << 20
"""The cap on a part of a payload: above the largest chunk (4 MiB) and the largest manifest (a little over 2 MiB)."""
MAX_CONTROL_BYTES = 4 << 20
"""The cap on a whole control payload: an urgent control message may have to wait behind it."""


@dataclass(frozen=True, slots=True)
class Opened:
    """A session with `peer` has begun: both lanes are connected. If there is a `relay`, they pass through it, encrypted."""

    peer: str
    relay: str | None = None


@dataclass(frozen=True, slots=True)
class Closed:
    """The session with `peer` is over; the transport keeps trying to open another. `is_orderly`: the peer closed it on
    purpose."""

    peer: str
    why: str
    is_orderly: bool = field(default=False, compare=False)


@dataclass(frozen=True, slots=True)
class Received:
    """`peer` sent `payload` within the current session."""

    peer: str
    lane: Lane
    payload: tuple[bytes, ...]


class RefusalCause(Enum):
    """Causes of refusals that code acts on, and that the coarser `reason` does not distinguish."""

    OWN_KEY_UNKNOWN = auto()
    """The peer was reached, and has rejected this site's key."""
    DIGESTS_DIFFER = auto()
    """The peer is of the same run, but its hello states other members or another topology."""


@dataclass(frozen=True, slots=True)
class UnknownKey:
    """The cause of a refused connection: the client at `address` has a key that belongs to no peer."""

    address: str
    curve_key: bytes

    def in_words(self, key: str | None = None) -> str:
        """The message for the user. A caller that has identified the key's owner can describe the `key`."""
        excerpt = excerpt_with(self.curve_key)
        key = key or f"a public identity that contains {excerpt}, which is not on this site's list of peers"
        return f"{self.address} tried to connect with {key}"


@dataclass(frozen=True, slots=True)
class Rejected:
    """Input from the network was refused. `reason` is a keyword of `errors.RefusedError`, and `why` the explanation.

    `peer` is None if the sender is not a member. One event may stand for `num_times` refusals of a kind, so that a flood
    costs little; no refusal goes uncounted.
    """

    peer: str | None
    reason: str
    why: str
    num_times: int = 1
    cause: RefusalCause | UnknownKey | None = None


TransportEvent: TypeAlias = Opened | Closed | Received | Rejected


@dataclass(frozen=True, slots=True)
class Traffic:
    """The bytes sent to and received from one peer since the transport was created, headers included.

    `num_bytes_under_way` counts this session's bulk payloads from the oldest unacknowledged one on. The other fields are
    link measurements, where available: the best recent bulk throughput to the peer, the round-trip time, the mean
    throughput while any bulk was in flight, the connections that carry it, and its bottleneck.
    """

    num_bytes_sent: int
    num_bytes_received: int
    num_bytes_under_way: int = 0
    rate_bytes_per_s: float | None = None
    round_trip_s: float | None = None
    goodput_bytes_per_s: float | None = None
    num_streams: int = 1
    bottleneck: Bottleneck | None = None


class Sender(Protocol):
    """The sending half of a `Transport`, which `SiteRuntime` calls. The node passes received payloads to that runtime."""

    def send(self, peer: str, lane: Lane, payload: Sequence[bytes]) -> bool:
        """Queue `payload` for `peer`; never blocks.

        False if there is no session, or no room in the queue. Each peer's queue is bounded: in bytes, if the peer is honest
        about what it has received, otherwise in payloads. A control payload for which there is no room ends the session,
        because the peer would miss it without knowing. Raises KeyError if `peer` is not one of this transport's peers, and
        ValueError if `payload` is over the caps.
        """

    def traffic(self) -> Mapping[str, Traffic]:
        """The bytes moved so far, for every peer."""

    def num_bytes_under_way(self, peer: str) -> int:
        """As in `traffic`, for one peer."""


class Transport(Sender, Protocol):
    """Moves payloads (tuples of bytes) between members. Used from one asyncio task at a time, opened and closed once."""

    async def open(self) -> None:
        """Listen and begin to connect. Raises AddressError, which says what to change, if it cannot listen."""

    async def receive(self) -> TransportEvent:
        """The next event. Raises whatever broke inside the transport, and RuntimeError once it is closed."""

    async def close(self) -> None:
        """End every session and leave nothing behind; calling it again does nothing.

        Queued control payloads get a moment to leave, bulk is dropped.
        """


def check_payload(lane: Lane, part_sizes_bytes: Sequence[int]) -> None:
    """Raise MalformedError or OversizedError unless a payload with parts of these sizes may be sent on `lane`."""
    if not part_sizes_bytes:
        raise MalformedError("a payload has at least one part")
    if len(part_sizes_bytes) > MAX_PAYLOAD_PARTS:
        raise OversizedError(
            f"a payload of {len(part_sizes_bytes)} parts is over the cap of {MAX_PAYLOAD_PARTS}"
        )
    largest_bytes, total_bytes = max(part_sizes_bytes), sum(part_sizes_bytes)
    if largest_bytes > MAX_PART_BYTES:
        raise OversizedError(f"a part of {largest_bytes} bytes is over the cap of {MAX_PART_BYTES}")
    if lane is Lane.CONTROL and total_bytes > MAX_CONTROL_BYTES:
        raise OversizedError(
            f"a control payload of {total_bytes} bytes is over the cap of {MAX_CONTROL_BYTES}"
        )


def check_sendable(lane: Lane, payload: Sequence[bytes]) -> None:
    """Raise ValueError unless `payload` may be sent on `lane`: one over the caps is the caller's mistake."""
    try:
        check_payload(lane, [len(part) for part in payload])
    except RefusedError as error:
        raise ValueError(f"cannot send {error}") from None


_LABEL = "[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?"
_HOST_NAME = re.compile(rf"(?=.{{1,253}}$){_LABEL}(\.{_LABEL})*")
_SHAPE = "an address has the form tcp://HOST:PORT, with an IPv6 host in brackets"


def check_address(text: str, *, listen: bool) -> str:
    """Return `text` if it is an address to listen on or to dial, else raise AddressError, which says what to do.

    Port 0 (any free port) and hosts that mean every interface (`0.0.0.0`, `[::]`, `*`) are for listening only.
    """
    host, port = split_address(text)
    if host == "*" or (is_ip_literal(host) and ipaddress.ip_address(host).is_unspecified):
        if not listen:
            raise AddressError(
                f"{text!r} does not name a machine: give the address at which the peer can be reached"
            )
    elif not is_ip_literal(host) and (not _HOST_NAME.fullmatch(host) or host.rpartition(".")[2].isdigit()):
        raise AddressError(f"{host!r} in {text!r} is neither a host name nor an IP address: {_SHAPE}")
    if port == 0 and not listen:
        raise AddressError(f"{text!r} has port 0, which nobody listens on: give the port of the peer")
    return text


def split_address(text: str) -> tuple[str, int]:
    """The host (an IPv6 one without its brackets) and the port of a `tcp://` address. Raises AddressError."""
    scheme, separator, rest = text.partition("://")
    if separator and scheme != "tcp":
        raise AddressError(f"{text!r} is a {scheme} address, but sites connect over TCP: {_SHAPE}")
    host, colon, port = rest.rpartition(":")
    bracketed = host.startswith("[") and host.endswith("]")
    if not separator or not colon or not host or (":" in host and not bracketed):
        raise AddressError(f"{text!r} does not parse: {_SHAPE}")
    if not (port.isascii() and port.isdigit() and int(port) <= 65535):
        raise AddressError(f"{text!r} has no port between 0 and 65535: {_SHAPE}")
    host = host[1:-1] if bracketed else host
    if bracketed and not (is_ip_literal(host) and ":" in host):
        raise AddressError(f"{host!r} in {text!r} is not an IPv6 address: {_SHAPE}")
    return host, int(port)


def join_address(host: str, port: int) -> str:
    """The reverse of `split_address`."""
    return f"tcp://[{host}]:{port}" if ":" in host else f"tcp://{host}:{port}"


def is_ip_literal(host: str) -> bool:
    """Whether `host` (without brackets) is an IPv4 or IPv6 address rather than a name."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def is_loopback(address: str) -> bool:
    """Whether only this machine can reach what listens on `address`."""
    host, _ = split_address(address)
    return host == "localhost" or (is_ip_literal(host) and ipaddress.ip_address(host).is_loopback)
