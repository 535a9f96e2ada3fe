"""On links with rates and delays, a slow link is no worse than a cut one, and a thin uplink carries a frame about once."""

import pytest

from benchmarks.survival.slow_links import make_network, send


@pytest.mark.parametrize(("frame_bytes", "rate_mbit"), [(30_000, 1), (2_000_000, 50)])
def test_frames_arrive_as_soon_as_if_the_slow_link_were_cut(frame_bytes: int, rate_mbit: float) -> None:
    slow_s, _ = send(make_network("slow", rate_mbit, 20), frame_bytes, num_frames=5)
    cut_s, _ = send(make_network("cut", rate_mbit, 20), frame_bytes, num_frames=5)
    assert slow_s < 1.15 * cut_s


@pytest.mark.parametrize(("frame_bytes", "rate_mbit", "num_frames"), [(50_000, 2, 12), (1_000_000, 20, 8)])
def test_one_of_eight_with_a_thin_uplink_sends_its_frames_less_than_twice(
    frame_bytes: int, rate_mbit: float, num_frames: int
) -> None:
    _, num_copies = send(make_network("thin", rate_mbit, 20), frame_bytes, num_frames)
    assert 1 < num_copies < 2
