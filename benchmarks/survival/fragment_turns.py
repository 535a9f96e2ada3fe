"""`fragment_turns`: what it is worth on a busy link that fragments take turns.

    python -m benchmarks fragment_turns FOLDER

Two sites pre-train the transformer of `pretraining_job.py` on the texts in the folder, in virtual time and with
`orthogonal`. The model is far too small for fragments, so it is cut as a large one would be. Each way of exchanging first
runs on a perfect link. It then runs on a link that needs four fifths of that run's time for the bytes that a site has sent.

Waiting is the share of the time up to a site's last step in which it makes no step.
"""

from __future__ import annotations

import statistics
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from benchmarks.figure import print_figure
from benchmarks.learning.pretraining_job import INTERVAL_STEPS, SITES, Job, Trainee, write_pieces
from benchmarks.sites.as_if_large import in_fragments
from p2pcodistill.assembly.config import CodistillationConfig
from p2pcodistill.assembly.joining import Join
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import TrafficMeasured
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.link_shape import LinkShape

NAMES = SITES[:2]
NUM_STEPS, STEP_S, LEARNING_RATE, BUSY_SHARE = 1200, 1.0, 4e-3, 0.8
_MAX_WEIGHTS = {"turns": 20_000, "whole": 10**9}


class Outcome(NamedTuple):
    """The test loss, the share of waiting, and the bytes that a site has sent."""

    loss: float
    waiting: float
    num_bytes: float


class _Student:
    """See `copies.Student`."""

    def __init__(self, job: Job, name: str, join: Join) -> None:
        self.trainee = Trainee(job, [name])
        self.model = self.trainee.model
        self.codistiller = join(
            self.model, outputs="none", optimizer=self.trainee.optimizers[0], num_steps=NUM_STEPS
        )

    def update(self) -> bool:
        self.trainee.update(self.codistiller.num_steps + 1)
        self.codistiller.step(num_tokens=1)
        if self.codistiller.num_steps < NUM_STEPS:
            return True
        self.codistiller.finish()
        return False


def train(job: Job, bandwidth_mbit: float | None) -> Outcome:
    """One run."""
    students: dict[str, _Student] = {}
    sent_bytes: dict[str, int] = {}
    last_step_s: dict[str, float] = {}

    def make_student(name: str, join: Join) -> _Student:
        students[name] = _Student(job, name, join)
        return students[name]

    def step_time_s(name: str) -> float:
        if students[name].codistiller.num_steps < NUM_STEPS:
            last_step_s[name] = copies.now_s + STEP_S
        return STEP_S

    def hear(_time_s: float, name: str, event: Event) -> None:
        if isinstance(event, TrafficMeasured):
            sent_bytes[name] = event.num_bytes_sent

    shape = LinkShape(bandwidth_mbit, latency_ms=0.0 if bandwidth_mbit is None else 20.0)
    copies = Copies(
        build_topology("full", NAMES),
        make_student,
        codistillation=CodistillationConfig(exchange_interval_steps=INTERVAL_STEPS),
        global_model=GlobalModelConfig(outer_optimizer="orthogonal"),
        step_time_s=step_time_s,
        shapes={(NAMES[0], NAMES[1]): (shape, shape)},
        on_event=hear,
    )
    copies.run()
    outcomes = [students[name].trainee.outcome() for name in NAMES]
    if len({outcome["digest"] for outcome in outcomes}) > 1:
        raise RuntimeError("the sites have ended with different models")
    waiting = 1 - NUM_STEPS * STEP_S / max(last_step_s.values())
    return Outcome(outcomes[0]["test"], max(0.0, waiting), statistics.mean(sent_bytes.values()))


def main(arguments: Sequence[str]) -> None:
    """Print the figures."""
    if len(arguments) != 1:
        sys.exit(__doc__)
    with tempfile.TemporaryDirectory() as folder:
        pieces = Path(folder, "pieces.npy")
        on = f"texts {write_pieces(Path(arguments[0]), pieces)}, two sites, one seed, virtual time"
        job = Job(str(pieces), LEARNING_RATE, seed=0, num_steps=NUM_STEPS)
        for case, max_weights in _MAX_WEIGHTS.items():
            with in_fragments(max_weights):
                free = train(job, None)
                busy = train(job, 8e-6 * free.num_bytes / (BUSY_SHARE * NUM_STEPS * STEP_S))
            print_figure(
                "busy_link_waiting",
                round(busy.waiting, 3),
                "of the time",
                on=on,
                case=case,
                loss_rise=round(busy.loss / free.loss - 1, 4),
                loss=busy.loss,
                free_loss=free.loss,
                free_bytes=round(free.num_bytes),
                busy_bytes=round(busy.num_bytes),
            )


if __name__ == "__main__":
    main(sys.argv[1:])
