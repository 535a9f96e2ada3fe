"""A small network on a site's share of scikit-learn's digits, with skewed labels."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence

import numpy as np
import torch
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.nn import functional

from p2pcodistill.assembly.joining import Join, make_codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig

NUM_HELD_OUT, NUM_TEST = 40, 400


@functools.cache
def _digits() -> tuple[Tensor, Tensor]:
    digits = load_digits()
    return torch.tensor(digits.data, dtype=torch.float32) / 16, torch.tensor(digits.target)


def _deal(seed: int, sizes: Sequence[int]) -> list[Tensor]:
    """The rows of each site, and then those of the test."""
    rng, labels_N = np.random.default_rng(seed), _digits()[1].numpy()
    test, left = np.split(rng.permutation(len(labels_N)), [NUM_TEST])
    shares = []
    for num_rows in sizes:
        chances = rng.dirichlet(np.full(10, 0.5))[labels_N[left]] + 1e-9
        shares.append(rng.choice(left, num_rows + NUM_HELD_OUT, replace=False, p=chances / chances.sum()))
    return [torch.tensor(rng.permutation(each)) for each in (*shares, test)]


class DigitSite:
    """The training loop of the site `index`. `sizes` has the rows of each site, and the first makes `most_steps`."""

    def __init__(self, seed: int, sizes: Sequence[int], most_steps: int, index: int, join: Join) -> None:
        shares = _deal(seed, sizes)
        self._held_out, self._rows = shares[index].split([NUM_HELD_OUT, sizes[index]])
        self._test, self._num_steps = shares[-1], most_steps * sizes[index] // sizes[0]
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

    @torch.no_grad()
    def test_loss(self) -> float:
        """On the same rows."""
        inputs_NF, labels_N = (each[self._test] for each in _digits())
        return float(functional.cross_entropy(self._model(inputs_NF), labels_N))


def train_alone(make: Callable[[int, Join], DigitSite], num_sites: int) -> list[DigitSite]:
    """The sites that `make` has made for each index, trained without exchanges."""
    join = functools.partial(make_codistiller, config=CodistillationConfig(), exchange=None, teachers=())
    sites = [make(index, join) for index in range(num_sites)]
    for site in sites:
        while site.update():
            pass
    return sites
