"""On links with rates and delays, a slow link is no worse than a cut one, and a thin uplink carries a frame about once."""

import math

import pytest
from detour_networks import make_network, send

from p2pcodistill.simulation.virtual.wires import Wire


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


def test_a_link_that_has_recovered_is_used_again_despite_slow_start(monkeypatch: pytest.MonkeyPatch) -> None:
    network = make_network("slow", 50, 20)
    sound = network.shapes["a", "b"][0]
    windows_bytes: dict[Wire, int] = {}
    late_bytes = []

    def transmit(wire: Wire, num_bytes: int) -> tuple[float, float]:
        """Windows double with each round trip after a pause. The slow link recovers after three frames."""
        now_s = wire._clock.now_s
        if wire not in windows_bytes or now_s - wire._bulk_free_s > 0.3:
            windows_bytes[wire] = 15_000
        start_s = 2 * sound.latency_s * math.log2(1 + num_bytes / windows_bytes[wire])
        windows_bytes[wire] += num_bytes
        if wire._shape != sound and now_s > 205:
            late_bytes.append(num_bytes)
        shape = wire._shape if now_s < 45 else sound
        return max(start_s, shape.duration_s(num_bytes)), 0.0

    monkeypatch.setattr(Wire, "_transmit", transmit)
    send(network, 2_000_000, num_frames=22)
    assert sum(late_bytes) > 0.5 * 6 * 2_000_000, "most of the last three frames, both ways"
