"""How many streams a link gets, which one takes a payload, and what is said to hold uploads up."""

from __future__ import annotations

import pytest

from p2pcodistill.core.transport.bandwidth import LinkEstimate
from p2pcodistill.core.transport.bottleneck import Bottleneck
from p2pcodistill.core.transport.streams import MAX_STREAMS, Streams
from p2pcodistill.core.transport.tcp import TcpState
from p2pcodistill.errors import MalformedError

CHUNK = 1 << 16
FAR = TcpState(1500, 100_000, 1000, 0, 0, 100_000, 0, 4 << 20, 0, is_loss_based=True)
BACKLOG = FAR._replace(num_unsent_bytes=4 << 20, num_buffered_bytes=4 << 20)
NEAR = BACKLOG._replace(round_trip_us=500, min_round_trip_us=100)


def uploading(mbit: float, round_trip_s: float, max_streams: int | None = MAX_STREAMS) -> Streams:
    streams = Streams(LinkEstimate())
    streams.max_streams = max_streams
    streams.greeting_round_trip_s = round_trip_s
    streams.send(1, int(mbit * 125_000), 0.0)
    streams.acknowledge(1, int(mbit * 125_000), 1.0)
    return streams


def watch(streams: Streams, state: TcpState, **growth: int) -> None:
    for tick in range(40):
        streams.observe([state._replace(**{key: tick * step for key, step in growth.items()})], tick / 10)


@pytest.mark.parametrize(
    ("mbit", "round_trip_s", "max_streams", "num_wanted"),
    [(130, 0.15, 12, 4), (130, 0.15, 2, 2), (130, 0.15, None, 1), (20, 0.6, 12, 1), (5000, 0.005, 12, 1)],
)
def test_only_a_long_fat_link_wants_more_streams(mbit, round_trip_s, max_streams, num_wanted):
    streams = uploading(mbit, round_trip_s, max_streams)
    streams.observe([], 1.0)
    assert streams.num_wanted == num_wanted


@pytest.mark.parametrize(
    ("state", "growth", "bottleneck", "num_wanted"),
    [
        (BACKLOG._replace(round_trip_us=140_000), {"num_retransmits": 1}, Bottleneck.LINK, 1),
        (BACKLOG._replace(is_loss_based=False), {"num_retransmits": 1}, Bottleneck.LINK, 1),
        (BACKLOG, {"num_retransmits": 1}, Bottleneck.CONGESTION_CONTROL, 4),
        (BACKLOG._replace(num_retransmits=50), {}, Bottleneck.CONGESTION_CONTROL, 1),
        (BACKLOG, {"receive_buffer_wait_us": 80_000}, Bottleneck.RECEIVE_BUFFER, 4),
        (FAR._replace(num_buffered_bytes=3 << 20), {}, Bottleneck.SEND_BUFFER, 4),
        (FAR, {}, Bottleneck.HOSTS, 1),
        (NEAR, {"receive_buffer_wait_us": 80_000}, Bottleneck.HOSTS, 1),
        (NEAR, {}, Bottleneck.LINK, 1),
    ],
)
def test_a_slow_link_is_told_from_a_host_that_limits_it(state, growth, bottleneck, num_wanted):
    streams = uploading(10, state.min_round_trip_us / 1e6)
    watch(streams, state, **growth)
    assert (streams.bottleneck, streams.num_wanted) == (bottleneck, num_wanted)


def test_the_connection_to_a_proxy_says_nothing_of_the_link():
    streams = uploading(10, 0.1)
    watch(streams, NEAR)
    assert streams.bottleneck is None


@pytest.mark.parametrize("states", [[], [NEAR]])
@pytest.mark.parametrize(("link_mbit", "num_streams"), [(0.5, 1), (3, 2), (6, 4), (100, MAX_STREAMS)])
def test_where_losses_cannot_be_seen_streams_double_while_that_helps(states, link_mbit, num_streams):
    streams = uploading(0, 0.1)
    streams.send(1, 10**10, 1.0)
    num_bytes = 0
    for now_s in range(2, 60):
        num_bytes += int(125_000 * min(link_mbit, 3 * len(streams.by_number)))
        streams.acknowledge(1, num_bytes, now_s)
        streams.observe(states * len(streams.by_number), now_s)
        while len(streams.by_number) < streams.num_wanted:
            streams.add(len(streams.by_number) + 1)
    assert len(streams.by_number) == num_streams


def test_open_files_are_blamed_if_they_forbid_streams_that_would_help():
    streams = uploading(10, 0.1, max_streams=1)
    watch(streams, BACKLOG, num_retransmits=1)
    assert streams.bottleneck is Bottleneck.OPEN_FILES


def test_a_slow_stream_gets_little_and_the_rest_waits_for_whichever_is_free():
    streams = uploading(40, 0.1)
    streams.add(2)
    streams.send(2, CHUNK, 1.0)
    streams.acknowledge(2, CHUNK, 2.0)
    chosen = []
    while (number := streams.choose(CHUNK)) is not None:
        streams.send(number, CHUNK, 2.0)
        chosen.append(number)
    assert 1 <= chosen.count(2) <= 2 < 10 < chosen.count(1)


def test_little_is_entrusted_to_a_stream_in_its_slow_start_or_after_a_loss():
    streams = uploading(400, 0.1)
    streams.add(2)

    def fill() -> list[int]:
        while (number := streams.choose(8 * CHUNK)) is not None:
            streams.send(number, 8 * CHUNK, 60.0)
        return [stream.deliveries.num_under_way for stream in streams.by_number.values()]

    streams.observe([FAR, FAR], 1.0)
    assert fill() == [2, 2]
    streams.observe([FAR._replace(congestion_window_packets=7), FAR], 60.0)
    assert fill() == [2, 8]


def test_a_payload_that_was_overtaken_does_not_count_as_received():
    streams = Streams(LinkEstimate())
    streams.add(2)
    for number in (1, 2, 1):
        streams.send(number, 100, 0.0)
    streams.acknowledge(1, 200, 1.0)
    assert streams.num_unconfirmed_bytes == 200
    for number, num_bytes in ((2, 101), (3, 0)):
        with pytest.raises(MalformedError):
            streams.acknowledge(number, num_bytes, 1.0)
    streams.acknowledge(2, 100, 1.0)
    assert streams.num_unconfirmed_bytes == 0
