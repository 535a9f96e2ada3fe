"""`short_runs`: what four updates between checkpoints cost sites that only make a few dozen steps, in virtual time.

    python -m benchmarks short_runs [SEED ...]

Four sites have unequal shares of scikit-learn's digits, with skewed labels, and train by epochs. They average and wait on
a ring, or train a global model with `--wait`. For comparison, they are free to publish after every update.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import statistics
import sys
from collections.abc import Sequence
from unittest import mock

from benchmarks.figure import print_figure
from benchmarks.learning.digit_site import DigitSite, train_alone
from benchmarks.learning.late_links import TABLES, train_together
from p2pcodistill.core.config import codistillation
from p2pcodistill.federated.global_model import unequal_steps

NUM_ROWS = (400, 300, 200, 100)
MOST_STEPS = (48, 96)
"""Of the largest site. The others make three quarters, half and a quarter as many."""


def _train(way: str, seed: int, most_steps: int) -> list[DigitSite]:
    make, (kind, _, is_free) = functools.partial(DigitSite, seed, NUM_ROWS, most_steps), way.partition("-")
    if kind == "alone":
        return train_alone(make, len(NUM_ROWS))
    with contextlib.ExitStack() as patches:
        for module in (codistillation, unequal_steps) if is_free else ():
            patches.enter_context(mock.patch.object(module, "MIN_INTERVAL_STEPS", 1))
        return train_together(make, len(NUM_ROWS), TABLES[kind], seed)[0]


def main(arguments: Sequence[str]) -> None:
    """Make the runs with each seed."""
    ways = ("alone", "averaged", "averaged-free", "global", "global-free")
    for seed, most_steps, way in itertools.product(map(int, arguments or "01234"), MOST_STEPS, ways):
        error = statistics.fmean(site.error() for site in _train(way, seed, most_steps))
        on = f"digits, {len(NUM_ROWS)} sites with {most_steps // 4} to {most_steps} steps"
        print_figure(
            "short_runs", round(error, 4), "test error", on=on, case=f"{way}-{most_steps} seed {seed}"
        )


if __name__ == "__main__":
    main(sys.argv[1:])
