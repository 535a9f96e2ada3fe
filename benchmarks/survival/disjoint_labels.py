"""`disjoint_labels`: what a lost site costs a global model whose sites have no class in common.

Four sites of unequal size and speed each have five of 20 classes of generated data, and train a small network in virtual
time. The second site stays to the end, or is killed for good after a fifth of its steps.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.figure import print_figure
from p2pcodistill.assembly.joining import Join
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.scenario.faults import FaultConfig

SIZES = {"a": 2000, "b": 1000, "c": 1000, "d": 400}
NUM_CLASSES, NUM_FEATURES, NUM_STEPS, INTERVAL_STEPS = 20, 24, 200, 20
LOST_SITE = "b"
SEEDS = (0, 1, 2)
WAIT_S = 10.0
"""For an absent site. The default would be thirty times as long as the run."""
_CENTRES_CF = torch.randn(3 * NUM_CLASSES, NUM_FEATURES, generator=torch.Generator().manual_seed(0))


def draw(frequencies_K: Tensor, num_rows: int, seed: int) -> tuple[Tensor, Tensor]:
    """Each class has three clusters."""
    generator = torch.Generator().manual_seed(seed)
    clusters_N = frequencies_K.repeat(3).multinomial(num_rows, replacement=True, generator=generator)
    noise_NF = torch.randn(num_rows, NUM_FEATURES, generator=generator)
    return _CENTRES_CF[clusters_N] + noise_NF, clusters_N % NUM_CLASSES


def classes_of(name: str) -> Tensor:
    """For each class, whether it is one of this site's own."""
    return torch.arange(NUM_CLASSES) % len(SIZES) == [*SIZES].index(name)


class Student:
    """See `copies.Student`."""

    def __init__(self, name: str, join: Join, seed: int) -> None:
        index = [*SIZES].index(name)
        frequencies_K = classes_of(name).float()
        self._inputs_NF, self._labels_N = draw(frequencies_K, SIZES[name], 10 * seed + index + 1)
        self._generator = torch.Generator().manual_seed(seed)
        torch.manual_seed(seed)
        self.model = nn.Sequential(nn.Linear(NUM_FEATURES, 128), nn.ReLU(), nn.Linear(128, NUM_CLASSES))
        self._optimizer = torch.optim.Adam(self.model.parameters(), fused=True)
        counts_K = self._labels_N.bincount(minlength=NUM_CLASSES)
        self.codistiller = join(
            self.model,
            optimizer=self._optimizer,
            weight=SIZES[name],
            class_counts=counts_K,
            num_steps=NUM_STEPS,
            outputs="classes",
        )

    def update(self) -> bool:
        """One step. Returns whether there are more."""
        rows_B = torch.randint(len(self._labels_N), (32,), generator=self._generator)
        inputs_BF = self._inputs_NF[rows_B]
        labels_B = self._labels_N[rows_B]
        logits_BK = self.model(inputs_BF)
        loss = functional.cross_entropy(self.codistiller.correct(logits_BK), labels_B)
        self._optimizer.zero_grad()
        torch.autograd.backward(loss + self.codistiller.loss(logits_BK, inputs_BF))
        self._optimizer.param_groups[0]["lr"] = 0.01 * (1 - self.codistiller.num_steps / NUM_STEPS)
        self._optimizer.step()
        self.codistiller.step()
        if self.codistiller.num_steps < NUM_STEPS:
            return True
        self.codistiller.finish()
        return False


def train(seed: int, faults: Sequence[FaultConfig]) -> nn.Module:
    """The global model with which the first site ends."""
    students: dict[str, Student] = {}
    Copies(
        build_topology("full", [*SIZES]),
        lambda name, join: students.setdefault(name, Student(name, join, seed)),
        codistillation=CodistillationConfig(exchange_interval_steps=INTERVAL_STEPS),
        global_model=GlobalModelConfig(wait_s=WAIT_S),
        step_time_s={name: 0.1 + 0.01 * index for index, name in enumerate(SIZES)},
        faults=faults,
    ).run()
    if students["a"].codistiller.global_model is None:
        raise RuntimeError("the first site has not finished")
    return students["a"].model


def accuracy(model: nn.Module, frequencies_K: Tensor) -> float:
    """In percent, on new rows whose classes have these frequencies."""
    inputs_NF, labels_N = draw(frequencies_K, 10_000, seed=0)
    return round(100 * float((model(inputs_NF).argmax(1) == labels_N).float().mean()), 2)


def main() -> None:
    """Print the figures."""
    torch.set_num_threads(1)
    killed = FaultConfig(kind="kill", sites=(LOST_SITE,), at_step=NUM_STEPS // 5)
    for case, faults in {"sound": [], "fifth": [killed]}.items():
        for seed in SEEDS:
            model = train(seed, faults)
            print_figure(
                "disjoint_labels",
                accuracy(model, torch.ones(NUM_CLASSES)),
                "percent",
                on=f"virtual time, {NUM_STEPS} steps, an exchange every {INTERVAL_STEPS}",
                case=f"{case} seed {seed}",
                of_site=accuracy(model, classes_of(LOST_SITE).float()),
            )


if __name__ == "__main__":
    main()
