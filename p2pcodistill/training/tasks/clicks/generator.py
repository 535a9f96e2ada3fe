"""Generates clicks with known probabilities, so that the excess of a log loss over the lowest possible one is known exactly.

They resemble Criteo's: the same columns, power-law categories with up to a thousand values per column, counts that span
orders of magnitude, missing values, and one click in four examples. A random function of all this, the *world*, decides
clicks: it has a weight for each category, products of factors for pairs of categories, and waves over the logarithms of the
integers.

Axes of arrays: N examples, I integers, K categories, F factors of a pair.
"""

from __future__ import annotations

import functools
from typing import TypeAlias

import numpy as np
from numpy.typing import NDArray

from p2pcodistill.training.tasks.clicks.files import (
    Clicks,
    bucket_of,
    transform_integers,
)
from p2pcodistill.training.tasks.clicks.rows import NUM_CATEGORIES, NUM_INTEGERS

CLICK_RATE = 0.256
"""Share of examples that are clicked, as in Criteo's data."""
LOGIT_SPREAD = 2.0
"""Standard deviation of the true logit. The true probabilities then have an entropy of 0.38 nats, and a small network that
has seen 70,000 examples has a log loss of 0.45, like large ones on Criteo's data (Anil et al. 2018, Table 1)."""

_NUM_VALUES_K = tuple(int(number) for number in np.geomspace(3, 1000, NUM_CATEGORIES))
_POWER = 1.1
_MAX_MISSING_SHARE = 0.5
_NUM_PAIRS, _NUM_FACTORS = 24, 4
# Shares of the logit's variance: weights of categories, pairs of categories, waves over integers.
_SHARES = (0.6, 0.25, 0.15)
_NUM_CALIBRATION_EXAMPLES = 20_000

_Floats: TypeAlias = NDArray[np.float64]
_Values: TypeAlias = NDArray[np.int64]


def generate_clicks(num_examples: int, *, seed: int, num_buckets: int) -> Clicks:
    """Generate `num_examples` in the world of `seed`, with categories hashed into `num_buckets` per column.

    The same arguments yield the same examples with every numpy of the same version.
    """
    world = _world_of(seed)
    rng = np.random.default_rng([seed, 1])
    integers_NI, values_NK = world.draw(num_examples, rng)
    truth_N = world.probability(integers_NI, values_NK)
    labels_N = (rng.random(num_examples) < truth_N).astype(np.uint8)
    buckets_NK = np.empty(values_NK.shape, np.int32)
    for column, num_values in enumerate(_NUM_VALUES_K):
        names = [b"", *(b"%d" % value for value in range(1, num_values + 1))]
        table = np.array([bucket_of(name, column, num_buckets) for name in names], np.int32)
        buckets_NK[:, column] = table[values_NK[:, column]]
    return Clicks(transform_integers(integers_NI), buckets_NK, labels_N, truth_N)


@functools.lru_cache(maxsize=8)
def _world_of(seed: int) -> _World:
    """All sites of a simulation share a world, and making it takes as long as drawing 20,000 examples."""
    return _World(np.random.default_rng([seed, 0]))


class _World:
    """The distribution of examples, and the function that decides clicks."""

    def __init__(self, rng: np.random.Generator) -> None:
        # Most columns are nearly complete; a few are not.
        self._missing_share_I = _MAX_MISSING_SHARE * rng.random(NUM_INTEGERS) ** 2
        self._missing_share_K = _MAX_MISSING_SHARE * rng.random(NUM_CATEGORIES) ** 2
        self._log_mean_I = rng.uniform(0.5, 5, NUM_INTEGERS)
        self._log_spread_I = rng.uniform(0.5, 2, NUM_INTEGERS)
        self._weights_K = [rng.standard_normal(1 + num_values) for num_values in _NUM_VALUES_K]
        self._pairs = [rng.permutation(NUM_CATEGORIES)[:2].tolist() for _ in range(_NUM_PAIRS)]
        self._factors = [
            [rng.standard_normal((1 + _NUM_VALUES_K[column], _NUM_FACTORS)) for column in pair]
            for pair in self._pairs
        ]
        self._frequency_I = rng.uniform(0.5, 2, NUM_INTEGERS)
        self._phase_I = rng.uniform(0, 2 * np.pi, NUM_INTEGERS)
        self._missing_weight_I = rng.standard_normal(NUM_INTEGERS)
        parts = self._parts(*self.draw(_NUM_CALIBRATION_EXAMPLES, rng))
        self._scale = np.sqrt(_SHARES) * LOGIT_SPREAD / parts.std(axis=1)
        self._bias = _bias_for(CLICK_RATE, self._scale @ parts)

    def draw(self, num_examples: int, rng: np.random.Generator) -> tuple[_Floats, _Values]:
        """Draw (integers_NI, values_NK). Missing integers are NaN; values count from 1, and missing ones are 0."""
        integers_NI = np.empty((num_examples, NUM_INTEGERS))
        for i in range(NUM_INTEGERS):
            logs_N = self._log_mean_I[i] + self._log_spread_I[i] * rng.standard_normal(num_examples)
            is_missing_N = rng.random(num_examples) < self._missing_share_I[i]
            integers_NI[:, i] = np.where(is_missing_N, np.nan, np.floor(np.exp(logs_N)))
        values_NK = np.empty((num_examples, NUM_CATEGORIES), np.int64)
        for k, num_values in enumerate(_NUM_VALUES_K):
            cumulated = np.cumsum(np.arange(1, num_values + 1) ** -_POWER)
            places_N = rng.random(num_examples) * cumulated[-1]
            values_NK[:, k] = 1 + np.searchsorted(cumulated[:-1], places_N, side="right")
            values_NK[rng.random(num_examples) < self._missing_share_K[k], k] = 0
        return integers_NI, values_NK

    def probability(self, integers_NI: _Floats, values_NK: _Values) -> _Floats:
        """The probability of a click for each example."""
        return _sigmoid(self._bias + self._scale @ self._parts(integers_NI, values_NK))

    def _parts(self, integers_NI: _Floats, values_NK: _Values) -> _Floats:
        """The unscaled contributions of weights, pairs and waves to the logits of N examples: an array of 3 x N."""
        weights_N, pairs_N, waves_N = parts = np.zeros((3, len(values_NK)))
        for k, weights in enumerate(self._weights_K):
            weights_N += weights[values_NK[:, k]]
        for (first, second), (factors, other_factors) in zip(self._pairs, self._factors, strict=True):
            pairs_N += np.einsum(
                "nf,nf->n", factors[values_NK[:, first]], other_factors[values_NK[:, second]]
            )
        logs_NI = np.log1p(np.nan_to_num(integers_NI))
        waves_NI = np.sin(self._frequency_I * logs_NI + self._phase_I)
        waves_N += np.where(np.isnan(integers_NI), self._missing_weight_I, waves_NI).sum(axis=1)
        return parts


def _bias_for(rate: float, logits_N: _Floats) -> float:
    """The number to add to the logits for a mean probability of `rate`, by bisection."""
    low, high = -50.0, 50.0
    for _ in range(60):
        middle = (low + high) / 2
        if _sigmoid(middle + logits_N).mean() < rate:
            low = middle
        else:
            high = middle
    return low


def _sigmoid(logits_N: _Floats) -> _Floats:
    return 1 / (1 + np.exp(-logits_N))
