"""`global_model_cost`: what the global model adds to a step, and how that grows with the members.

The step is that of a BERT of 4.4 million parameters with LoRA, on 16 texts of 24 tokens. The exchange is measured on members
in virtual time that have weights of the same shapes, and move them at random in place of training. Its processor time is
all that a site spends: on the training thread, on the threads that encode and decode, and in its node.
"""

from __future__ import annotations

import time
from collections.abc import Sequence

import peft
import psutil
import torch
from torch import nn

from benchmarks.figure import print_figure
from p2pcodistill.config.global_model import GlobalModelConfig
from p2pcodistill.config.site import CodistillationConfig
from p2pcodistill.group.joining import Join
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.tasks.pretrained import load_network
from p2pcodistill.topology.build import build_topology

BASE = "google/bert_uncased_L-2_H-128_A-2"
INTERVAL_STEPS, NUM_STEPS = 25, 100
MAX_STEP_RATIO = 1.05


class Wanderer:
    """A member whose weights take a random walk."""

    def __init__(self, shapes: Sequence[torch.Size], join: Join) -> None:
        self._model = nn.ParameterList(nn.Parameter(torch.full(shape, 0.02)) for shape in shapes)
        optimizer = torch.optim.Adam(self._model.parameters())
        for weights in self._model:
            optimizer.state[weights] = {"step": 1000, "exp_avg_sq": torch.randn_like(weights).exp()}
        self._codistiller = join(self._model, optimizer=optimizer, weight=1000, num_steps=NUM_STEPS)

    def update(self) -> bool:
        """See `copies.Student`."""
        if self._codistiller.num_steps % INTERVAL_STEPS == 0:
            for weights in self._model:
                weights.detach().add_(torch.randn_like(weights), alpha=0.01)
        self._codistiller.step()
        if self._codistiller.num_steps == NUM_STEPS:
            self._codistiller.finish()
        return self._codistiller.num_steps < NUM_STEPS


def measure_step() -> tuple[float, list[torch.Size]]:
    """The processor seconds of a step alone, and the shapes of the trained weights."""
    network, _ = load_network(BASE, "main", "AutoModelForSequenceClassification", num_labels=77)
    model = peft.get_peft_model(
        network, peft.LoraConfig(r=8, target_modules="all-linear", task_type="SEQ_CLS")
    ).train()
    trained = [weights for weights in model.parameters() if weights.requires_grad]
    optimizer, times_s = torch.optim.AdamW(trained), []
    for _ in range(45):
        times_s.append(time.process_time())
        model(input_ids=torch.randint(1000, (16, 24)), labels=torch.randint(77, (16,))).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    return (time.process_time() - times_s[5]) / len(times_s[5:]), [weights.shape for weights in trained]


def measure_exchange(shapes: Sequence[torch.Size], num_members: int) -> tuple[float, float, Copies]:
    """A site's processor seconds for each step, and its memory in bytes. The copies must be kept, or others reuse that."""
    before_s, before_bytes = time.process_time(), psutil.Process().memory_info().rss
    copies = Copies(
        build_topology("full", [f"site{index}" for index in range(num_members)]),
        lambda _name, join: Wanderer(shapes, join),
        codistillation=CodistillationConfig(exchange_interval_steps=INTERVAL_STEPS),
        global_model=GlobalModelConfig(),
    )
    copies.run()
    num_bytes = psutil.Process().memory_info().rss - before_bytes
    return (time.process_time() - before_s) / num_members / NUM_STEPS, num_bytes / num_members, copies


def main() -> None:
    """Print the figures."""
    torch.set_num_threads(1)
    step_s, shapes = measure_step()
    measure_exchange(shapes, 2)  # imports and caches
    costs = {num_members: measure_exchange(shapes, num_members) for num_members in (2, 8, 32)}
    on = f"{sum(shape.numel() for shape in shapes)} trained weights, an exchange every {INTERVAL_STEPS} steps"
    for num_members in (2, 8):
        ratio = 1 + costs[num_members][0] / step_s
        figure, unit = f"global_model_step_{num_members}", "processor time of a step / that of a step alone"
        print_figure(
            figure, round(ratio, 3), unit, f"at most {MAX_STEP_RATIO}", holds=ratio <= MAX_STEP_RATIO, on=on
        )
    for index, what in enumerate(("time", "memory")):
        ratio = costs[32][index] / costs[8][index]
        unit = f"a site's {what} for the exchange with 32 members / with 8"
        print_figure(
            f"global_model_{what}_growth",
            round(ratio, 2),
            unit,
            "at most 31 / 7",
            holds=ratio <= 31 / 7,
            on=on,
        )


if __name__ == "__main__":
    main()
