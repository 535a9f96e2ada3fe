"""Measures the bandwidth of the links to the neighbours in both directions, and derives the rate for which this site's
checkpoints are compressed.

Downloads are measured by gossip's flow control, and uploads by the transport's receipts. Checkpoints are sized for the
best rate within the last seconds of traffic, because an idle link has not become slower. Configured upload caps are
treated like links. `LinkReporter` writes the achieved rates to the event log.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping
from operator import itemgetter

from p2pcodistill.core.checkpoint.manifest import DEFAULT_CHUNK_BYTES, MAX_CHUNK_BYTES
from p2pcodistill.core.gossip.protocol import DEFAULT_WINDOW_BYTES
from p2pcodistill.core.node.world import World
from p2pcodistill.core.telemetry.node_events import LinkMeasured, TrafficMeasured
from p2pcodistill.core.transport.bandwidth import LinkEstimate
from p2pcodistill.core.transport.base import Traffic
from p2pcodistill.core.transport.bottleneck import Bottleneck
from p2pcodistill.core.transport.shaper import BYTES_PER_MBIT, UploadCaps

MIN_TRAFFIC_BYTES = 4096
"""Less than this, such as heartbeats, can wait for a later record."""
CHUNK_ROUND_TRIPS = 4.0
SHORTEST_CHUNK_S, LONGEST_CHUNK_S = 0.5, 2.0
"""How long a chunk should take on the slowest link to a student: this many round trips, within these limits.

Students that share the chunks of a frame receive the last one a round trip later than if there were only one, so on a link
with a long delay it is better not to split small frames. Otherwise chunks are short: an interruption costs little, and
deadlines stay tight.
"""
LEAST_CHUNK_BYTES = 64 << 10
LARGEST_WANTED_CHUNK_BYTES = 512 << 10
MIN_CHUNKS = 64
"""The fewest chunks of a frame, if they are larger than the default: peers should have something to share."""
BRIEF_CHUNK_S = 0.05
"""On fast links, the nodes' main threads limit, whose work is mostly for each chunk and not for each byte. So a chunk that
takes no longer than this may exceed the sizes above, as long as each student has some to share."""
LARGEST_BRIEF_CHUNK_BYTES = 2 << 20
MIN_BRIEF_CHUNKS_PER_STUDENT = 4
MAX_CHUNKS = 4096
"""The most chunks of a frame, as far as MAX_CHUNK_BYTES allows: a manifest of 128 KiB."""
MIN_MOVED_BYTES = 1 << 16
"""A link is not reported again before this much traffic has moved over it."""
_NEARLY = 0.75


def choose_chunk_bytes(
    num_frame_bytes: int,
    slowest_bytes_per_s: float | None,
    round_trip_s: float | None = None,
    num_students: int = 1,
) -> int:
    """The chunk size for a frame, a power of two.

    `slowest_bytes_per_s` and `round_trip_s` are those of one stream on the slowest link to a student.
    """
    chunk_bytes = DEFAULT_CHUNK_BYTES
    if slowest_bytes_per_s is not None:
        chunk_s = min(max(CHUNK_ROUND_TRIPS * (round_trip_s or 0.0), SHORTEST_CHUNK_S), LONGEST_CHUNK_S)
        wanted_bytes = min(max(chunk_s * slowest_bytes_per_s, LEAST_CHUNK_BYTES), LARGEST_WANTED_CHUNK_BYTES)
        chunk_bytes = 1 << (int(wanted_bytes).bit_length() - 1)
        while chunk_bytes > DEFAULT_CHUNK_BYTES and chunk_bytes * MIN_CHUNKS > num_frame_bytes:
            chunk_bytes //= 2
        shared_bytes = num_frame_bytes / (MIN_BRIEF_CHUNKS_PER_STUDENT * num_students)
        while 2 * chunk_bytes <= min(
            BRIEF_CHUNK_S * slowest_bytes_per_s, shared_bytes, LARGEST_BRIEF_CHUNK_BYTES
        ):
            chunk_bytes *= 2
    while chunk_bytes * MAX_CHUNKS < num_frame_bytes and chunk_bytes < MAX_CHUNK_BYTES:
        chunk_bytes *= 2
    return chunk_bytes


class LinkMeter:
    """Measures this site's links. Those to `students` carry its own frames; `caps` limit its uploads.

    `traffic` comes from the transport, `downloads` and `is_connected` from gossip. `num_waiting_bytes` returns how much a
    peer is waiting for, `served_bytes_per_s` how fast its chunks have left, and `through` which relay it is reached
    through.
    """

    def __init__(
        self,
        students: Collection[str],
        caps: UploadCaps,
        traffic: Callable[[], Mapping[str, Traffic]],
        downloads: Callable[[], Mapping[str, LinkEstimate]],
        num_waiting_bytes: Callable[[str], int],
        is_connected: Callable[[str], bool],
        through: Mapping[str, str] | None = None,
        served_bytes_per_s: Callable[[str], float | None] = lambda _peer: None,
    ) -> None:
        self._served_bytes_per_s = served_bytes_per_s
        self._through = {} if through is None else through
        self._students, self._caps = tuple(students), caps
        self._is_connected = is_connected
        self._traffic, self._downloads, self._num_waiting_bytes = traffic, downloads, num_waiting_bytes
        self._num_losses: Counter[str] = Counter()
        self._reported: dict[str, tuple[int, int]] = {}

    def lose(self, peer: str, *, is_orderly: bool = False) -> None:
        """Note that a session with `peer` has ended. A peer that says goodbye before any frame has moved is not lost, but
        still starting: a site restarts, for example, when it has been admitted."""
        if not is_orderly or self._has_carried_frames(peer):
            self._num_losses[peer] += 1

    def _has_carried_frames(self, peer: str) -> bool:
        download = self._downloads().get(peer) or LinkEstimate()
        return self._served_bytes_per_s(peer) is not None or download.goodput.bytes_per_s is not None

    def measure(self) -> list[LinkMeasured]:
        """Measurements of the links over which something has moved, or which were lost, since the last call."""
        downloads, measured = self._downloads(), []
        for peer, traffic in self._traffic().items():
            num_moved_bytes = traffic.num_bytes_sent + traffic.num_bytes_received
            num_reported_bytes, num_reported_losses = self._reported.get(peer, (0, 0))
            num_losses = self._num_losses[peer]
            if num_moved_bytes - num_reported_bytes < MIN_MOVED_BYTES and num_losses == num_reported_losses:
                continue
            self._reported[peer] = (num_moved_bytes, num_losses)
            download = downloads.get(peer) or LinkEstimate()
            round_trip_s = _round_trip_s(traffic, download)
            measured.append(
                LinkMeasured(
                    peer=peer,
                    upload_mbit=_mbit(self._upload_bytes_per_s(peer, traffic)),
                    download_mbit=_mbit(download.goodput.bytes_per_s),
                    round_trip_ms=None if round_trip_s is None else round(1000 * round_trip_s, 3),
                    num_connection_losses=num_losses,
                    queued_bytes=traffic.num_bytes_under_way + self._num_waiting_bytes(peer),
                    num_streams=traffic.num_streams,
                    bottleneck=self._bottleneck(peer, traffic, round_trip_s or 0.0),
                )
            )
        return measured

    def _bottleneck(self, peer: str, traffic: Traffic, round_trip_s: float) -> Bottleneck | None:
        """What TCP shows, unless the node itself holds back what it gives to TCP."""
        rate_bytes_per_s = self._upload_bytes_per_s(peer, traffic)
        if rate_bytes_per_s is None:
            return None
        caps = self._caps_for(peer)
        if caps and rate_bytes_per_s >= _NEARLY * min(caps):
            return Bottleneck.CAP
        if peer in self._through:
            return Bottleneck.RELAY
        if traffic.bottleneck is not Bottleneck.HOSTS:
            return traffic.bottleneck
        if (traffic.rate_bytes_per_s or 0.0) * round_trip_s >= _NEARLY * DEFAULT_WINDOW_BYTES:
            return Bottleneck.WINDOW
        if caps and rate_bytes_per_s * len(self._students) >= _NEARLY * min(caps):  # they share it
            return Bottleneck.CAP
        return Bottleneck.HOSTS

    def _caps_for(self, peer: str) -> list[float]:
        of_links = self._caps.link_bytes_per_s
        caps = (self._caps.site_bytes_per_s, of_links.get(peer), of_links.get(self._through.get(peer, "")))
        return [cap for cap in caps if cap is not None]

    def _upload_bytes_per_s(self, peer: str, traffic: Traffic) -> float | None:
        """What uploads achieve: either the link holds them up, or the wait for their turn. A cap lets a short burst pass
        at once, which does not count as a higher rate."""
        if traffic.goodput_bytes_per_s is None:
            return None
        limits = (traffic.goodput_bytes_per_s, self._served_bytes_per_s(peer), *self._caps_for(peer))
        return min(limit for limit in limits if limit is not None)

    def student_rates_bytes_per_s(self) -> dict[str, float]:
        """What the links to the students carry, slowest first; links that are neither measured nor capped are left out.

        Only connected students count, or all if none is: those who have left would hold back the others for good.
        """
        traffic, site_bytes_per_s = self._traffic(), self._caps.site_bytes_per_s
        students = list(filter(self._is_connected, self._students)) or self._students
        share_bytes_per_s = None if site_bytes_per_s is None else site_bytes_per_s / max(1, len(students))
        sharers = Counter(self._through[student] for student in students if student in self._through)
        caps = self._caps.link_bytes_per_s
        relay_shares = {relay: caps[relay] / count for relay, count in sharers.items() if relay in caps}
        rates_bytes_per_s = {}
        for student in students:
            measured_bytes_per_s = traffic[student].rate_bytes_per_s if student in traffic else None
            limits = (
                measured_bytes_per_s,
                caps.get(student),
                share_bytes_per_s,
                relay_shares.get(self._through.get(student, "")),
            )
            known = [limit for limit in limits if limit is not None]
            if known:
                rates_bytes_per_s[student] = min(known)
        return dict(sorted(rates_bytes_per_s.items(), key=itemgetter(1)))

    def shared_rate_bytes_per_s(self) -> float | None:
        """The rate that own frames are made for, with which all but the slowest quarter of the students can keep up.

        Slower students do not hold back the others: they fall behind and catch up with a keyframe. With up to three
        students, the slowest one decides. None while no rate is known.
        """
        rates_bytes_per_s = list(self.student_rates_bytes_per_s().values())
        return rates_bytes_per_s[len(rates_bytes_per_s) // 4] if rates_bytes_per_s else None

    def chunk_bytes(self, num_frame_bytes: int) -> int:
        """The chunk size for an own frame that is published now."""
        slowest = next(iter(self.student_rates_bytes_per_s().items()), None)
        if slowest is None:
            return choose_chunk_bytes(num_frame_bytes, None)
        student, rate_bytes_per_s = slowest
        traffic = self._traffic().get(student, Traffic(0, 0))
        round_trip_s = _round_trip_s(traffic, self._downloads().get(student))
        return choose_chunk_bytes(
            num_frame_bytes, rate_bytes_per_s / traffic.num_streams, round_trip_s, len(self._students)
        )


def _round_trip_s(*seen: Traffic | LinkEstimate | None) -> float | None:
    """The shortest round trip that was measured."""
    known_s = [one.round_trip_s for one in seen if one is not None and one.round_trip_s is not None]
    return min(known_s, default=None)


def _mbit(rate_bytes_per_s: float | None) -> float | None:
    return None if rate_bytes_per_s is None else round(rate_bytes_per_s / BYTES_PER_MBIT, 3)


class LinkReporter:
    """Writes traffic totals and link rates to the event log whenever they have changed."""

    def __init__(self, world: World, links: LinkMeter) -> None:
        self._world, self._links = world, links
        self._num_bytes_reported = 0
        self._reported_s = world.clock()

    def tick(self, now_s: float) -> float | None:
        """Write what is due. Returns the bytes per second that rank 0's frames can count on, when it is time to report
        that."""
        if now_s - self._reported_s < self._world.measure_interval_s:
            return None
        self._reported_s = now_s
        self.flush(MIN_TRAFFIC_BYTES)
        return self._links.shared_rate_bytes_per_s()

    def flush(self, min_bytes: int = 1) -> None:
        """Write everything that has not been reported yet."""
        self.write_traffic(min_bytes)
        for measured in self._links.measure():
            self._world.report(measured)

    def write_traffic(self, min_bytes: int) -> None:
        """Write how much has moved, if it is at least `min_bytes` more than the last time."""
        traffic = dict(self._world.transport.traffic())
        sent = {peer: of_peer.num_bytes_sent for peer, of_peer in traffic.items()}
        received = {peer: of_peer.num_bytes_received for peer, of_peer in traffic.items()}
        num_sent, num_received = sum(sent.values()), sum(received.values())
        if num_sent + num_received >= self._num_bytes_reported + min_bytes:
            self._num_bytes_reported = num_sent + num_received
            self._world.report(TrafficMeasured(num_sent, num_received, sent, received))
