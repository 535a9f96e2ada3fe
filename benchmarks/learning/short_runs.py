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

import numpy as np
import torch
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.figure import print_figure
from benchmarks.learning.late_links import TABLES, train_together
from p2pcodistill.assembly.joining import Join, make_codistiller
from p2pcodistill.core.config import codistillation
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.federated.global_model import unequal_steps

NUM_ROWS = (400, 300, 200, 100)
NUM_HELD_OUT, NUM_TEST = 40, 400
MOST_STEPS = (48, 96)
"""Of the largest site. The others make three quarters, half and a quarter as many."""


@functools.cache
def _digits() -> tuple[Tensor, Tensor]:
    digits = load_digits()
    return torch.tensor(digits.data, dtype=torch.float32) / 16, torch.tensor(digits.target)


def _deal(seed: int) -> list[Tensor]:
    """The rows of each site, and then those of the test."""
    rng, labels_N = np.random.default_rng(seed), _digits()[1].numpy()
    test, left = np.split(rng.permutation(len(labels_N)), [NUM_TEST])
    shares = []
    for num_rows in NUM_ROWS:
        chances = rng.dirichlet(np.full(10, 0.5))[labels_N[left]] + 1e-9
        shares.append(rng.choice(left, num_rows + NUM_HELD_OUT, replace=False, p=chances / chances.sum()))
    return [torch.tensor(rng.permutation(each)) for each in (*shares, test)]


class Site:
    """One site's training loop."""

    def __init__(self, seed: int, most_steps: int, index: int, join: Join) -> None:
        shares = _deal(seed)
        self._held_out, self._rows = shares[index].split([NUM_HELD_OUT, NUM_ROWS[index]])
        self._test, self._num_steps = shares[-1], most_steps * NUM_ROWS[index] // NUM_ROWS[0]
        torch.manual_seed(seed)
        self._model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
        self._optimizer = torch.optim.Adam(self._model.parameters(), 0.01)
        self._generator = torch.Generator().manual_seed(100 * seed + index)
        self._codistiller = join(
            self._model,
            optimizer=self._optimizer,
            validate=self._validate,
            weight=len(self._rows),
            num_steps=self._num_steps,
        )

    def _validate(self, model: nn.Module) -> Tensor:
        inputs_NF, labels_N = _digits()
        return functional.cross_entropy(model(inputs_NF[self._held_out]), labels_N[self._held_out])

    def update(self) -> bool:
        """Returns False after the last."""
        if self._codistiller.skip_published_steps() == self._num_steps:
            self._codistiller.finish()
            return False
        rows_B = self._rows[torch.randint(len(self._rows), (32,), generator=self._generator)]
        inputs_BF, labels_B = (each[rows_B] for each in _digits())
        logits_BK = self._model(inputs_BF)
        loss = functional.cross_entropy(logits_BK, labels_B)
        self._optimizer.zero_grad()
        (loss + self._codistiller.loss(logits_BK, inputs_BF, labels_B)).backward()
        self._optimizer.step()
        self._codistiller.step()
        return True

    @torch.no_grad()
    def error(self) -> float:
        """On test rows of all classes."""
        inputs_NF, labels_N = (each[self._test] for each in _digits())
        return float((self._model(inputs_NF).argmax(1) != labels_N).float().mean())


def _train(way: str, seed: int, most_steps: int) -> list[Site]:
    make, (kind, _, is_free) = functools.partial(Site, seed, most_steps), way.partition("-")
    if kind == "alone":
        join = functools.partial(make_codistiller, config=CodistillationConfig(), exchange=None, teachers=())
        sites = [make(index, join) for index in range(len(NUM_ROWS))]
        for site in sites:
            while site.update():
                pass
        return sites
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
