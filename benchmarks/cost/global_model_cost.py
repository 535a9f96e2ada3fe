"""`global_model_cost`: what the global model adds to a step, and how that grows with the members.

The step is that of a BERT of 4.4 million parameters with LoRA, on 16 texts of 24 tokens. The exchange is measured on members
in virtual time that have the same model, and move its weights at random in place of training. Its processor time is all
that a site spends while all members train: on the training thread, on the threads that encode and decode, and in its node,
which has no sockets or files here. The simulator's clock and links count, too. Steps and exchanges are measured in turns,
so that a busy machine slows both alike.
"""

from __future__ import annotations

import copy
import gc
import itertools
import statistics
import time
from dataclasses import dataclass
from unittest import mock

import peft
import psutil
import torch
from torch import nn

from benchmarks.figure import print_figure
from p2pcodistill.assembly.config import CodistillationConfig
from p2pcodistill.assembly.joining import Join
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.stepping import IMPORTANCE_INTERVALS
from p2pcodistill.simulation import copies as simulator
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.training.tasks.pretrained import load_network

BASE = "google/bert_uncased_L-2_H-128_A-2"
INTERVAL_STEPS = 15
STEP_TIME_S = 0.05
"""The virtual time of the slowest member's step."""
SPREAD = 0.15
"""The fastest member's step is shorter by this share, so contributions arrive at different steps, as real ones do."""
NUM_ROUNDS = {2: 5, 8: 5, 32: 1}
"""For each number of members. A round has one exchange with importance, and those without it that follow."""
NUM_TIMED_STEPS = 8


class Wanderer:
    """A member whose weights take a random walk. It shares the frozen ones with `model`."""

    def __init__(self, model: nn.Module, join: Join) -> None:
        frozen = {id(weights): weights for weights in model.parameters() if not weights.requires_grad}
        own = copy.deepcopy(model, frozen)
        self._moments = {each: torch.ones_like(each) for each in own.parameters() if each.requires_grad}
        optimizer = torch.optim.Adam(self._moments.keys())
        for weights, moments in self._moments.items():
            optimizer.state[weights] = {"step": 1000, "exp_avg_sq": moments}
        self.codistiller = join(own, optimizer=optimizer, weight=1000, published="trained")

    def update(self) -> bool:
        """See `copies.Student`."""
        if self.codistiller.num_steps % INTERVAL_STEPS == 0:
            for weights, moments in self._moments.items():
                weights.detach().add_(moments.normal_(), alpha=0.01)
                moments.exp_()
        self.codistiller.step()
        return True


class LoneSite:
    """Really trains the model, without any exchange."""

    def __init__(self) -> None:
        network, _ = load_network(BASE, "main", "AutoModelForSequenceClassification", num_labels=77)
        adapters = peft.LoraConfig(r=8, target_modules="all-linear", task_type="SEQ_CLS")
        self.model = peft.get_peft_model(network, adapters).train()
        self.trained = [weights for weights in self.model.parameters() if weights.requires_grad]
        self._optimizer = torch.optim.AdamW(self.trained)

    def measure_step(self) -> float:
        """The processor seconds of a step. A first one, which fills the caches, does not count."""
        times_s = []
        for _ in range(1 + NUM_TIMED_STEPS):
            texts, labels = torch.randint(1000, (16, 24)), torch.randint(77, (16,))
            self.model(input_ids=texts, labels=labels).loss.backward()
            self._optimizer.step()
            self._optimizer.zero_grad()
            times_s.append(time.process_time())
        return (times_s[-1] - times_s[0]) / NUM_TIMED_STEPS


@dataclass(frozen=True, slots=True)
class Cost:
    """What the exchange takes at one site. The `copies` must be kept, or later ones reuse their memory."""

    shares: list[float]
    """For each round, the processor time of the exchange over that of the steps."""
    step_s: float
    num_bytes: float
    copies: Copies


def measure_exchange(alone: LoneSite, num_members: int) -> Cost:
    """Run the rounds. They begin after the first exchange, and between two exchanges."""
    names = [f"site{index}" for index in range(num_members)]
    gc.collect()
    before_bytes = psutil.Process().memory_info().rss
    members: list[Wanderer] = []

    def make_member(_name: str, join: Join) -> Wanderer:
        members.append(Wanderer(alone.model, join))
        return members[-1]

    copies = Copies(
        build_topology("full", names),
        make_member,
        codistillation=CodistillationConfig(exchange_interval_steps=INTERVAL_STEPS),
        global_model=GlobalModelConfig(),
        step_time_s={
            name: STEP_TIME_S * (1 - SPREAD * index / (num_members - 1)) for index, name in enumerate(names)
        },
    )
    stops: list[tuple[float, float, float, int]] = []

    def stop() -> None:
        stopped_s, step_s = time.process_time(), alone.measure_step()
        num_steps = sum(member.codistiller.num_steps for member in members)
        stops.append((stopped_s, step_s, time.process_time(), num_steps))

    interval_s = INTERVAL_STEPS * STEP_TIME_S
    times_s = [
        (1.5 + IMPORTANCE_INTERVALS * index) * interval_s for index in range(NUM_ROUNDS[num_members] + 1)
    ]
    for time_s in times_s:
        copies.network.clock.call_at(time_s, stop)
    # The simulator would swap the random states at each step, which no real site does.
    with mock.patch.multiple(simulator, random_states=lambda _: {}, restore_random_states=lambda *_: None):
        copies.run(times_s[-1] + STEP_TIME_S)
    shares = [
        (ended_s - begun_s) / (last - first) / statistics.mean((before_s, after_s))
        for (_, before_s, begun_s, first), (ended_s, after_s, _, last) in itertools.pairwise(stops)
    ]
    gc.collect()
    num_bytes = (psutil.Process().memory_info().rss - before_bytes) / num_members
    return Cost(shares, statistics.median(step_s for _, step_s, _, _ in stops), num_bytes, copies)


def main() -> None:
    """Print the figures."""
    torch.set_num_threads(1)
    alone = LoneSite()
    costs = {num_members: measure_exchange(alone, num_members) for num_members in NUM_ROUNDS}
    shares = {num_members: statistics.median(cost.shares) for num_members, cost in costs.items()}
    on = f"{sum(map(torch.numel, alone.trained))} trained weights, an exchange every {INTERVAL_STEPS} steps"
    for num_members in NUM_ROUNDS:
        ratio, cost = 1 + shares[num_members], costs[num_members]
        print_figure(
            f"global_model_step_{num_members}",
            round(ratio, 3),
            "processor time of a step / that of a step alone",
            on=on,
            rounds=[round(1 + share, 3) for share in cost.shares],
            step_s=round(cost.step_s, 4),
            site_mb=round(cost.num_bytes / 1e6, 1),
        )
    growths = {"time": shares, "memory": {num_members: cost.num_bytes for num_members, cost in costs.items()}}
    for what, amounts in growths.items():
        ratio = amounts[32] / amounts[8]
        print_figure(
            f"global_model_{what}_growth",
            round(ratio, 2),
            f"a site's {what} for the exchange with 32 members / with 8",
            on=on,
            with_8=round(amounts[8], 3),
            with_32=round(amounts[32], 3),
        )


if __name__ == "__main__":
    main()
