"""Members that send frames in virtual time, without training, where one link or one uplink is slow."""

from __future__ import annotations

import itertools
import statistics
from collections import defaultdict
from typing import NamedTuple

from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import FrameFetched, FramePublished
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.core.transport.shaper import BYTES_PER_MBIT, UploadCaps
from p2pcodistill.simulation.link_shape import LinkShape
from p2pcodistill.simulation.scenario.faults import FaultConfig
from p2pcodistill.simulation.synthetic.run import SyntheticRun
from p2pcodistill.simulation.synthetic.site import SyntheticModel, SyntheticSchedule
from p2pcodistill.simulation.virtual.run import Shapes, VirtualRun
from p2pcodistill.simulation.virtual.surroundings import VirtualSettings

INTERVAL_STEPS = 20
STEP_S = 0.5


class Network(NamedTuple):
    """The members, and what is between them. Whatever is wrong concerns member a."""

    names: tuple[str, ...]
    shapes: Shapes
    settings: VirtualSettings
    faults: tuple[FaultConfig, ...] = ()


def make_network(kind: str, rate_mbit: float, latency_ms: float) -> Network:
    """Three members whose link from a to c is `sound`, `slow` or `cut`, or eight of which a has a `thin` uplink."""
    names = tuple("abcdefgh" if kind == "thin" else "abc")
    sound = LinkShape(rate_mbit, latency_ms, jitter_ms=latency_ms / 10)
    shapes = dict.fromkeys(itertools.combinations(names, 2), (sound, sound))
    caps = {}
    faults = []
    if kind == "slow":
        slow = LinkShape(rate_mbit / 9, latency_ms)
        shapes["a", "c"] = (slow, slow)
    elif kind == "cut":
        faults.append(FaultConfig(kind="partition", sites=("a",), from_sites=("c",), at_s=0.0))
    elif kind == "thin":
        caps = dict.fromkeys(names, UploadCaps(rate_mbit * BYTES_PER_MBIT))
        caps["a"] = UploadCaps(rate_mbit * BYTES_PER_MBIT / 10)
    return Network(names, shapes, VirtualSettings(caps=caps), tuple(faults))


class FramesOfA:
    """What the events of a run say of the frames of member a."""

    def __init__(self) -> None:
        self._num_bytes = 0
        self._times_s: defaultdict[int, list[float]] = defaultdict(list)

    def hear(self, time_s: float, name: str, event: Event) -> None:
        """See `OnEvent`."""
        if isinstance(event, FramePublished) and name == "a":
            self._times_s[event.step].append(time_s)
        elif isinstance(event, FrameFetched) and event.origin == "a":
            if name == "b":  # a keyframe that nobody needs does not count
                self._num_bytes += event.num_bytes
            self._times_s[event.step].append(time_s)

    @property
    def delay_s(self) -> float:
        """The median time until a frame has reached the last member."""
        return statistics.median(times_s[-1] - times_s[0] for times_s in self._times_s.values())

    def num_copies(self, run: VirtualRun) -> float:
        """All that a has sent, with its messages and what it has passed on, against the size of its frames."""
        links = run.sites["a"].links.values()
        return sum(link.wire_from("a").num_bytes_sent for link in links) / self._num_bytes


def send(network: Network, frame_bytes: int, num_frames: int) -> tuple[float, float]:
    """The delay of the frames of a, and how many copies of them it has sent."""
    frames = FramesOfA()
    run = SyntheticRun(
        build_topology("full", network.names),
        SyntheticModel(num_frames * frame_bytes, frame_bytes, frame_bytes),
        SyntheticSchedule(num_frames, INTERVAL_STEPS, STEP_S, first_step=2 * INTERVAL_STEPS),
        settings=network.settings,
        shapes=network.shapes,
        faults=network.faults,
        on_event=frames.hear,
    )
    run.run()
    if not run.is_complete:
        raise RuntimeError("the last frames have not reached all members")
    return frames.delay_s, frames.num_copies(run.network)
