"""`disjoint_labels`: what a lost site and late exchanges cost a global model whose sites have no class in common.

The four sites are those of `global_model_delay`, but each has only its own five classes. The second site is killed for
good, after half or a fifth of its steps. Or all exchange only five times, at once or half an interval late.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

from benchmarks.figure import print_figure
from benchmarks.sites.as_if_large import as_if_large
from benchmarks.survival.global_model_delay import (
    INTERVAL_STEPS,
    NUM_CLASSES,
    NUM_STEPS,
    SEEDS,
    accuracy,
    classes_of,
    train,
)
from p2pcodistill.simulation.scenario.faults import FaultConfig

LOST_SITE = "b"
RARE_INTERVAL_STEPS = NUM_STEPS // 5


def measure(case: str, interval_steps: int, faults: Sequence[FaultConfig] = ()) -> None:
    """Print the accuracy on all classes, and on those of the site that may be lost."""
    for seed in SEEDS:
        model = train(seed, foreign_frequency=0.0, interval_steps=interval_steps, faults=faults)
        print_figure(
            "disjoint_labels",
            accuracy(model, torch.ones(NUM_CLASSES)),
            "percent",
            on=f"virtual time, {NUM_STEPS} steps, an exchange every {interval_steps}",
            case=f"{case} seed {seed}",
            of_site=accuracy(model, classes_of(LOST_SITE).float()),
        )


def main() -> None:
    """Print the figures."""
    torch.set_num_threads(1)
    measure("sound", INTERVAL_STEPS)
    for case, step in (("half", NUM_STEPS // 2), ("fifth", NUM_STEPS // 5)):
        measure(case, INTERVAL_STEPS, [FaultConfig(kind="kill", sites=(LOST_SITE,), at_step=step)])
    measure("rare", RARE_INTERVAL_STEPS)
    with as_if_large(RARE_INTERVAL_STEPS // 2):
        measure("late", RARE_INTERVAL_STEPS)


if __name__ == "__main__":
    main()
