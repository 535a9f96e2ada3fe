"""Measuring links: what is reported and when, and how frames are cut into chunks for the slowest link."""

import pytest

from p2pcodistill.core.checkpoint.manifest import DEFAULT_CHUNK_BYTES, MAX_CHUNK_BYTES
from p2pcodistill.core.node.link_meter import (
    LARGEST_BRIEF_CHUNK_BYTES,
    LARGEST_WANTED_CHUNK_BYTES,
    LEAST_CHUNK_BYTES,
    MAX_CHUNKS,
    LinkMeter,
    choose_chunk_bytes,
)
from p2pcodistill.core.telemetry.node_events import LinkMeasured
from p2pcodistill.core.transport.bandwidth import LinkEstimate
from p2pcodistill.core.transport.base import Traffic
from p2pcodistill.core.transport.bottleneck import Bottleneck
from p2pcodistill.core.transport.shaper import UploadCaps

MBIT = 125_000.0


class Site:
    """A meter, and what it measures."""

    def __init__(self, *students, caps=None):
        self.traffic = {peer: Traffic(0, 0) for peer in ("oslo", "lima")}
        self.downloads, self.waiting, self.away = {}, {}, set()
        self.meter = LinkMeter(
            students or ("oslo", "lima"),
            caps or UploadCaps(),
            lambda: self.traffic,
            lambda: self.downloads,
            lambda peer: self.waiting.get(peer, 0),
            lambda peer: peer not in self.away,
        )

    def move(self, peer, num_bytes, *, rate_mbit=None, round_trip_s=None, num_under_way=0):
        before = self.traffic[peer]
        self.traffic[peer] = Traffic(
            before.num_bytes_sent + num_bytes,
            before.num_bytes_received,
            num_under_way,
            rate_mbit and rate_mbit * MBIT,
            round_trip_s,
            rate_mbit and rate_mbit * MBIT,
        )


def test_a_link_is_reported_when_something_moved_over_it_or_it_was_lost():
    site = Site()
    assert site.meter.measure() == []
    site.move("oslo", 1 << 20, rate_mbit=20, round_trip_s=0.3, num_under_way=1000)
    site.downloads["oslo"] = LinkEstimate()
    site.downloads["oslo"].observe(0.2, 100_000, 0.2, 1.0)
    site.downloads["oslo"].goodput.add(100_000, 0.2, 1.0)
    site.waiting["oslo"] = 500
    measured = LinkMeasured("oslo", 20.0, 4.0, 200.0, num_connection_losses=0, queued_bytes=1500)
    assert site.meter.measure() == [measured]
    assert site.meter.measure() == []
    site.move("oslo", 1000, rate_mbit=20)
    assert site.meter.measure() == [], "heartbeats do not count"
    site.meter.lose("lima")
    assert site.meter.measure() == [LinkMeasured("lima", None, None, None, 1, 0)]


def test_a_burst_within_a_cap_is_not_shown_as_the_rate_of_the_link():
    site = Site(caps=UploadCaps(10 * MBIT, {"lima": 3 * MBIT}))
    for peer in ("oslo", "lima"):
        site.move(peer, 1 << 20, rate_mbit=3000)
    assert {link.peer: link.upload_mbit for link in site.meter.measure()} == {"oslo": 10, "lima": 3}


def test_a_goodbye_only_counts_as_a_loss_once_frames_have_moved():
    site = Site()
    site.meter.lose("lima", is_orderly=True)
    assert site.meter.measure() == []
    site.downloads["lima"] = LinkEstimate()
    site.downloads["lima"].goodput.add(100_000, 0.2, 1.0)
    site.meter.lose("lima", is_orderly=True)
    assert [link.num_connection_losses for link in site.meter.measure()] == [1]


def test_the_slowest_students_come_first_and_caps_are_links_of_their_own():
    site = Site(caps=UploadCaps(10 * MBIT, {"lima": 3 * MBIT}))
    assert list(site.meter.student_rates_bytes_per_s().items()) == [("lima", 3 * MBIT), ("oslo", 5 * MBIT)], (
        "the site's cap is shared"
    )
    site.move("oslo", 0, rate_mbit=2)
    site.move("lima", 0, rate_mbit=1000)
    assert list(site.meter.student_rates_bytes_per_s().items()) == [("oslo", 2 * MBIT), ("lima", 3 * MBIT)]
    assert Site("oslo").meter.student_rates_bytes_per_s() == {}, "nothing is known"


def test_students_that_have_left_do_not_hold_back_the_others():
    site = Site(caps=UploadCaps(10 * MBIT, {"lima": 3 * MBIT}))
    site.away = {"lima"}
    assert site.meter.student_rates_bytes_per_s() == {"oslo": 10 * MBIT}, (
        "which has the site's cap for itself"
    )
    site.away = {"lima", "oslo"}
    assert site.meter.shared_rate_bytes_per_s() == 3 * MBIT, "they may all be about to come"


def test_all_but_the_slowest_quarter_of_the_students_are_the_measure():
    def shared(*rates_mbit):
        traffic = {str(i): Traffic(0, 0, 0, rate * MBIT) for i, rate in enumerate(rates_mbit)}
        meter = LinkMeter(
            list(traffic), UploadCaps(), lambda: traffic, dict, lambda peer: 0, traffic.__contains__
        )
        rate_bytes_per_s = meter.shared_rate_bytes_per_s()
        return rate_bytes_per_s and rate_bytes_per_s / MBIT

    assert shared() is None
    assert shared(7) == 7
    assert shared(100, 1, 50) == 1
    assert shared(100, 1, 50, 60) == 50
    assert shared(*range(1, 9)) == 3


def test_chunks_are_cut_for_the_slowest_link():
    site = Site()
    assert site.meter.chunk_bytes(100 << 20) == DEFAULT_CHUNK_BYTES
    site.move("oslo", 0, rate_mbit=1000, round_trip_s=2.0)
    assert site.meter.chunk_bytes(100 << 20) == LARGEST_BRIEF_CHUNK_BYTES
    site.move("oslo", 0, rate_mbit=100, round_trip_s=2.0)
    assert site.meter.chunk_bytes(100 << 20) == LARGEST_WANTED_CHUNK_BYTES
    site.move("lima", 0, rate_mbit=3)
    assert site.meter.chunk_bytes(100 << 20) == 1 << 17, "half a second, while the round-trip time is unknown"
    site.move("lima", 0, rate_mbit=3, round_trip_s=0.6)
    assert site.meter.chunk_bytes(100 << 20) == 1 << 19, "the round trip is long"
    site.downloads["lima"] = LinkEstimate()
    site.downloads["lima"].observe_rtt(0.15)
    assert site.meter.chunk_bytes(100 << 20) == 1 << 17, "another measurement shows that it is short"


def test_chunks_take_four_round_trips_within_limits():
    sizes = [
        choose_chunk_bytes(100 << 20, 2 * MBIT, round_trip_s) for round_trip_s in (0.01, 0.2, 0.3, 0.5, 9.0)
    ]
    assert sizes == [1 << 16, 1 << 17, 1 << 18, 1 << 18, 1 << 18]


def test_chunks_stay_within_bounds_and_manifests_small():
    assert choose_chunk_bytes(1 << 20, 1.0) == LEAST_CHUNK_BYTES
    assert choose_chunk_bytes(1, None) == DEFAULT_CHUNK_BYTES
    assert choose_chunk_bytes(1 << 20, 1e9) == DEFAULT_CHUNK_BYTES, "a single chunk could not be shared"
    assert choose_chunk_bytes(32 << 20, 100 * MBIT) == 2 * DEFAULT_CHUNK_BYTES
    sizes_kib = [
        choose_chunk_bytes(16 << 20, 1e9, None, num_students) >> 10 for num_students in (1, 3, 8, 100)
    ]
    assert sizes_kib == [2048, 1024, 512, 256], "each student has some to share"
    for num_frame_bytes in (1 << 28, 1 << 30, 10 << 30):
        chunk_bytes = choose_chunk_bytes(num_frame_bytes, 1.0)
        assert chunk_bytes & (chunk_bytes - 1) == 0
        assert -(-num_frame_bytes // chunk_bytes) <= MAX_CHUNKS
    assert choose_chunk_bytes(64 << 30, 1.0) == MAX_CHUNK_BYTES


def test_students_behind_a_relay_share_the_cap_for_it():
    caps, through = UploadCaps(None, {"hub": 10 * MBIT}), {"lima": "hub", "oslo": "hub"}
    meter = LinkMeter(["lima", "oslo", "zug"], caps, dict, dict, lambda peer: 0, lambda peer: True, through)
    assert meter.student_rates_bytes_per_s() == {"lima": 5 * MBIT, "oslo": 5 * MBIT}


@pytest.mark.parametrize(
    ("mbit", "cap_mbit", "told"),
    [(100, 100, "cap"), (50, 100, "cap"), (10, 100, "hosts"), (850, 9000, "window")],
)
def test_the_hosts_are_not_blamed_for_what_the_node_holds_back(mbit, cap_mbit, told):
    site = Site(caps=UploadCaps(cap_mbit * MBIT))
    site.traffic["oslo"] = Traffic(1 << 20, 0, 0, mbit * MBIT, 0.3, mbit * MBIT, 4, Bottleneck.HOSTS)
    (measured,) = site.meter.measure()
    assert (measured.num_streams, measured.bottleneck) == (4, told)
