"""`newcomer_models`: all bytes that the eighth member receives until it trains with the work of the seven others.

The sites train a small network on generated rows in virtual time, with an exchange every ten seconds, on links of
10 Mbit/s. The figure is in models of float32, and has every message, but not the headers of the transport.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection

import torch
from torch import nn
from torch.nn import functional

from benchmarks.figure import print_figure
from p2pcodistill.assembly.config import CodistillationConfig
from p2pcodistill.assembly.joining import Join
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import TeacherSwapped
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.link_shape import LinkShape
from p2pcodistill.simulation.scenario.faults import FaultConfig

OTHERS = tuple("abcdefg")
NEWCOMER = "h"
NAMES = (*OTHERS, NEWCOMER)
AGES_INTERVALS = (10, 16, 24, 100)
ARMS = {"all-serve": (0.03, NAMES), "one-serves": (0.03, OTHERS[:1]), "dense": (None, NAMES)}
"""The density, and who serves checkpoints."""
WIDTH = 128
NUM_LAYERS = 12
INTERVAL_STEPS = 2
STEP_S = 5.0
MAX_WAIT_S = 600


class Student:
    """See `copies.Student`. Its residual layers learn to mirror the magnitudes of their input."""

    def __init__(self, name: str, join: Join) -> None:
        torch.manual_seed(0)
        self.model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(NUM_LAYERS)))
        self._optimizer = torch.optim.AdamW(self.model.parameters(), lr=2e-3, fused=True)
        self.codistiller = join(self.model, optimizer=self._optimizer, weight=1, num_steps=10_000)
        torch.manual_seed(NAMES.index(name))
        self.num_updates = 0

    def update(self) -> bool:
        """One step. There are always more."""
        hidden_BW = inputs_BW = torch.randn(16, WIDTH)
        for layer in self.model:
            hidden_BW = hidden_BW + layer(hidden_BW.tanh())
        self._optimizer.zero_grad()
        torch.autograd.backward(functional.mse_loss(hidden_BW, inputs_BW.flip(1).abs()))
        self._optimizer.step()
        self.codistiller.step(num_tokens=len(inputs_BW))
        self.num_updates += 1
        return True


def received_models(age_intervals: int, density: float | None, servers: Collection[str]) -> float:
    """What a site receives that joins after so many intervals."""
    students: dict[str, Student] = {}
    counted: set[str] = set()

    def note(_time_s: float, site: str, event: Event) -> None:
        if site == NEWCOMER and isinstance(event, TeacherSwapped):
            counted.add(event.teacher)

    table = GlobalModelConfig(outer_optimizer="orthogonal", density=density, wait_s=STEP_S)
    shape = LinkShape(bandwidth_mbit=10, latency_ms=20)
    copies = Copies(
        build_topology("full", NAMES),
        lambda name, join: students.setdefault(name, Student(name, join)),
        codistillation=CodistillationConfig(exchange_interval_steps=INTERVAL_STEPS),
        global_model=table,
        step_time_s=STEP_S,
        shapes=dict.fromkeys(itertools.combinations(NAMES, 2), (shape, shape)),
        faults=[FaultConfig(kind="join", sites=(NEWCOMER,), at_step=age_intervals * INTERVAL_STEPS)],
        on_event=note,
    )
    for name in servers:  # a simulation has no settings for single sites
        copies._ranks[name]._global_model = table.model_copy(update={"serves_checkpoints": True})

    def is_training() -> bool:
        return counted == {*OTHERS} and NEWCOMER in students and students[NEWCOMER].num_updates > 0

    copies.network.run(age_intervals * INTERVAL_STEPS * STEP_S + MAX_WAIT_S, is_over=is_training)
    if not is_training():
        raise RuntimeError("the newcomer has not begun to train")
    links = copies.network.sites[NEWCOMER].links
    num_bytes = sum(link.wire_from(peer).num_bytes_arrived for peer, link in links.items())
    return num_bytes / sum(weights.nbytes for weights in students[NEWCOMER].model.parameters())


def main() -> None:
    """Print the figures."""
    torch.set_num_threads(1)
    for (arm, (density, servers)), age_intervals in itertools.product(ARMS.items(), AGES_INTERVALS):
        print_figure(
            "newcomer_models",
            round(received_models(age_intervals, density, servers), 2),
            "models in float32",
            on="virtual time, eight sites, one seed",
            case=f"{arm} {age_intervals}",
        )


if __name__ == "__main__":
    main()
