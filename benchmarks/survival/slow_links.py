"""`slow_links`: what one slow link costs three members, and what one of eight sends through a thin uplink.

    python -m benchmarks slow_links [traffic]

All of it runs in virtual time. The members pre-train a small model of the bytes in Python's help texts, with `orthogonal`
and a budget of tokens. It travels in whole frames, or in series as a large model would. A frame takes a quarter of an
interval on a sound link, and the slow link has a ninth of that rate. Uplinks are caps. The thin one has a tenth of the
others' rate.

Larger frames are only sent, with no training; `traffic` measures only these. All figures include the first frames,
before any link has been measured.
"""

from __future__ import annotations

import itertools
import statistics
import sys
from collections import defaultdict
from pydoc_data.topics import topics
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.figure import print_figure
from benchmarks.sites.as_if_large import in_fragments
from p2pcodistill.assembly.config import CodistillationConfig
from p2pcodistill.assembly.joining import Join
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import FrameFetched, FramePublished
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.core.transport.shaper import BYTES_PER_MBIT, UploadCaps
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.link_shape import LinkShape
from p2pcodistill.simulation.scenario.faults import FaultConfig
from p2pcodistill.simulation.synthetic.run import SyntheticRun
from p2pcodistill.simulation.synthetic.site import SyntheticModel, SyntheticSchedule
from p2pcodistill.simulation.virtual.run import Shapes, VirtualRun
from p2pcodistill.simulation.virtual.surroundings import VirtualSettings

SEEDS = (0, 1, 2)
NUM_STEPS = 500
INTERVAL_STEPS = 20
STEP_S = 0.5
BATCH_TOKENS = 64
CONTEXT_BYTES = 8
TRAINING_MBIT = 0.05
MAX_FRAGMENT_WEIGHTS = {"whole": 10**9, "series": 33_000}
TRAFFIC = {"100kB": (100_000, 5, 75, 20), "2MB": (2_000_000, 50, 20, 10), "40MB": (40_000_000, 1000, 75, 3)}
"""The bytes of a frame, the Mbit/s and the milliseconds of a sound link, and the number of frames."""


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


class Student:
    """See `copies.Student`. The last tenth of the text is held out."""

    def __init__(self, seed: int, name: str, join: Join) -> None:
        text = bytearray("".join(topics.values()).encode("ascii", "ignore"))
        windows = torch.frombuffer(text, dtype=torch.uint8).long().unfold(0, CONTEXT_BYTES + 1, 1)
        self._windows, self.held_out = windows.tensor_split([len(windows) * 9 // 10])
        torch.manual_seed(seed)
        self.model = nn.Sequential(
            nn.Embedding(128, 16),
            nn.Flatten(),
            nn.Linear(16 * CONTEXT_BYTES, 256),
            nn.ReLU(),
            nn.Linear(256, 128),
        )
        self._optimizer = torch.optim.AdamW(self.model.parameters(), fused=True)
        self._generator = torch.Generator().manual_seed(1000 * seed + ord(name))
        self.codistiller = join(self.model, optimizer=self._optimizer, outputs="none")

    def loss(self, windows: Tensor) -> Tensor:
        """The cross-entropy of the last byte of each window."""
        return functional.cross_entropy(self.model(windows[:, :-1]), windows[:, -1])

    def update(self) -> bool:
        """Make a step, and return whether more follow."""
        if (progress := self.codistiller.progress) >= 1:
            self.codistiller.finish()
            return False
        self._optimizer.param_groups[0]["lr"] = 4e-3 * min(1.0, 5 * (1 - progress))
        self._optimizer.zero_grad()
        rows = torch.randint(len(self._windows), (BATCH_TOKENS,), generator=self._generator)
        torch.autograd.backward(self.loss(self._windows[rows]))
        self._optimizer.step()
        self.codistiller.step(num_tokens=BATCH_TOKENS)
        return True


def train(network: Network, seed: int) -> tuple[float, float]:
    """The held-out loss of the global model, and how many copies of its frames a has sent."""
    students: dict[str, Student] = {}
    frames = FramesOfA()
    num_tokens = len(network.names) * NUM_STEPS * BATCH_TOKENS
    copies = Copies(
        build_topology("full", network.names),
        lambda name, join: students.setdefault(name, Student(seed, name, join)),
        codistillation=CodistillationConfig(exchange_interval_steps=INTERVAL_STEPS),
        global_model=GlobalModelConfig(outer_optimizer="orthogonal", num_tokens=num_tokens),
        step_time_s=STEP_S,
        settings=network.settings,
        shapes=network.shapes,
        faults=network.faults,
        on_event=frames.hear,
    )
    copies.run()
    return students["a"].loss(students["a"].held_out).item(), frames.num_copies(copies.network)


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


def measure_training() -> None:
    """Print the figures of the small model."""
    torch.set_num_threads(1)
    for case, max_weights in MAX_FRAGMENT_WEIGHTS.items():
        with in_fragments(max_weights):
            sound = [train(make_network("sound", TRAINING_MBIT, 20), seed)[0] for seed in SEEDS]
            slow = [train(make_network("slow", TRAINING_MBIT, 20), seed)[0] for seed in SEEDS]
            _, num_copies = train(make_network("thin", 20 * TRAINING_MBIT, 20), SEEDS[0])
        rise = round(sum(slow) / sum(sound) - 1, 4)
        on = "virtual time, three seeds"
        print_figure("slow_link_loss", rise, "of the loss", on=on, case=case, sound=sound, slow=slow)
        print_figure("thin_uplink", round(num_copies, 2), "times", on="virtual time, one seed", case=case)


def measure_traffic() -> None:
    """Print the figures of larger frames."""
    for case, (frame_bytes, rate_mbit, latency_ms, num_frames) in TRAFFIC.items():
        on = f"virtual time, {num_frames} frames, {rate_mbit} Mbit/s, {latency_ms} ms one way"
        slow_s, _ = send(make_network("slow", rate_mbit, latency_ms), frame_bytes, num_frames)
        cut_s, _ = send(make_network("cut", rate_mbit, latency_ms), frame_bytes, num_frames)
        _, num_copies = send(make_network("thin", rate_mbit, latency_ms), frame_bytes, num_frames)
        print_figure("slow_link_delay", round(slow_s / cut_s, 2), "times", on=on, case=case, slow_s=slow_s)
        print_figure("thin_uplink", round(num_copies, 2), "times", on=on, case=case)


if __name__ == "__main__":
    if sys.argv[1:] not in ([], ["traffic"]):
        sys.exit(__doc__)
    if not sys.argv[1:]:
        measure_training()
    measure_traffic()
