"""How long a link takes for what it carries: the one model of relays between real nodes (`shaping`) and of links in virtual
time (`virtual.wires`).

Data occupies a direction for its size over the bandwidth, then travels for the latency and a random jitter. A lost packet
costs its bandwidth again and a round trip, as with TCP. Bandwidth counts payload without headers.
"""

from __future__ import annotations

import math
import random
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from p2pcodistill.simulation.scenario.links import LinkConfig

PACKET_BYTES = 1460
"""The unit of loss, and the largest segment on a link with limited bandwidth."""
_UNLIMITED_BYTES_PER_S = 125e6
"""Determines the size of buffers on links with unlimited bandwidth."""
_MIN_QUEUE_S = 0.02
"""Minimum size of a direction's buffer, as time at its bandwidth, because timers are coarse."""
_MIN_RESEND_S = 0.02
"""Minimum delay that a lost packet causes, however short the link."""


@dataclass(frozen=True, slots=True)
class LinkShape:
    """The properties of one direction of a link; by default a perfect one."""

    bandwidth_mbit: float | None = None
    """Megabits of payload per second; None: unlimited."""
    latency_ms: float = 0.0
    """One-way delay."""
    jitter_ms: float = 0.0
    """Random delay on top of `latency_ms`, uniform between 0 and this. Order is kept."""
    loss_ratio: float = 0.0
    """Fraction of packets that are lost and sent again, which takes their bandwidth again and a round trip."""
    reset_interval_s: float | None = None
    """Seconds between two resets of all connections; None: never."""

    @classmethod
    def from_config(cls, config: LinkConfig) -> LinkShape:
        """The shape of a link of a scenario."""
        return cls(
            config.bandwidth_mbit,
            config.latency_ms,
            config.jitter_ms,
            config.loss_ratio,
            config.reset_interval_s,
        )

    @property
    def delay_s(self) -> float:
        """One-way delay on an idle link, with mean jitter."""
        return (self.latency_ms + self.jitter_ms / 2) / 1e3

    @property
    def round_trip_s(self) -> float:
        """Round trip on an idle link with this shape in both directions."""
        return 2 * self.delay_s

    @property
    def bytes_per_s(self) -> float | None:
        """The bandwidth in bytes per second; None: unlimited."""
        return None if self.bandwidth_mbit is None else self.bandwidth_mbit * 1e6 / 8

    @property
    def buffer_bytes(self) -> int:
        """The most that a relay holds of a direction: one bandwidth-delay product, but at least a few packets."""
        bytes_per_s = self.bytes_per_s or _UNLIMITED_BYTES_PER_S
        return max(int(bytes_per_s * max(self.round_trip_s, _MIN_QUEUE_S)), 2 * PACKET_BYTES)

    @property
    def latency_s(self) -> float:
        """One-way delay, without jitter."""
        return self.latency_ms / 1e3

    def jitter_s(self, rng: random.Random) -> float:
        """Draw the further delay of one piece of data."""
        return rng.random() * (self.jitter_ms / 1e3)

    def duration_s(self, num_bytes: int) -> float:
        """How long this many bytes occupy the direction, if none is lost."""
        bytes_per_s = self.bytes_per_s
        return num_bytes / bytes_per_s if bytes_per_s else 0.0

    def transmit(self, num_bytes: int, rng: random.Random) -> tuple[float, float, int]:
        """Draw the losses of one piece of data. Returns the seconds for which it occupies the direction, the seconds until
        the last loss is noticed, and the number of packets lost."""
        num_packets, num_lost, num_rounds = -(-num_bytes // PACKET_BYTES), 0, 0
        while self.loss_ratio and num_packets:
            num_packets = count_lost(num_packets, self.loss_ratio, rng)
            num_lost += num_packets
            num_rounds += num_packets > 0
        delay_s = num_rounds * max(self.round_trip_s, _MIN_RESEND_S)
        return self.duration_s(num_bytes + num_lost * PACKET_BYTES), delay_s, num_lost


def count_lost(num_packets: int, loss_ratio: float, rng: random.Random) -> int:
    """How many of `num_packets` are lost, independently of each other. The running time depends on the losses only."""
    num_lost, index = 0, -1
    log_kept = math.log1p(-loss_ratio)
    while True:
        index += 1 + int(math.log(1.0 - rng.random()) / log_kept)
        if index >= num_packets:
            return num_lost
        num_lost += 1
