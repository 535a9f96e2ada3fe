"""Partitions a data set among sites, for `site().partition` and for `compare`."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np

from p2pcodistill.errors import ConfigError

MIN_SITE_EXAMPLES = 10
"""A draw that leaves a site fewer is repeated, as in Flower Datasets."""
_MIN_SHARE_OF_MEAN = 0.25
"""With few examples for each site, hardly any draw would pass, so this share of the mean is enough then."""
_MAX_DRAWS = 100


def partition(labels: Iterable[Any], num_sites: int, seed: int, alpha: float | None) -> list[list[int]]:
    """The shuffled indices of each site: IID and of equal sizes, or with `alpha`, by `dirichlet_partition`.

    Raises ConfigError."""
    try:
        values = [*_plain(labels)]
    except TypeError:
        raise ConfigError(
            f"partition() needs the label of each example, such as dataset.targets, and not a {type(labels).__name__}"
        ) from None
    if len(values) < num_sites:
        raise ConfigError(
            f"partition() has {len(values)} labels for {num_sites} sites: pass one for each example, or take fewer sites"
        )
    random = np.random.default_rng(seed)
    order: list[int] = random.permutation(len(values)).tolist()
    if alpha is None:
        return [order[number::num_sites] for number in range(num_sites)]
    if type(_plain(alpha)) not in (int, float) or not 0 < alpha < math.inf:
        raise ConfigError(
            f"dirichlet= is {alpha!r}: give a number above 0, such as 0.5, or leave it out for IID"
        )
    least = max(1, min(MIN_SITE_EXAMPLES, int(_MIN_SHARE_OF_MEAN * len(values) / num_sites)))
    parts = dirichlet_partition(
        [_class_of(values[index]) for index in order], num_sites, alpha, random, least
    )
    if parts is None:
        raise ConfigError(
            f"no draw gave each of {num_sites} sites {least} of the {len(values)} examples: take fewer sites, or a "
            f"larger dirichlet= than {alpha}"
        )
    return [[order[index] for index in part] for part in parts]


def dirichlet_partition(
    labels: Sequence[str], num_sites: int, alpha: float, random: np.random.Generator, min_examples: int
) -> list[list[int]] | None:
    """The shuffled indices of each site. Each class is divided by a draw of its own (Hsu et al. 2019), so the `labels`
    should be shuffled. None if no draw gives every site `min_examples`."""
    by_label: dict[str, list[int]] = defaultdict(list)
    for index, label in enumerate(labels):
        by_label[label].append(index)
    for _ in range(_MAX_DRAWS):
        parts: list[list[int]] = [[] for _ in range(num_sites)]
        for _, of_label in sorted(by_label.items()):
            ends = (
                (random.dirichlet([alpha] * num_sites).cumsum() * len(of_label)).round().astype(int).tolist()
            )
            for part, start, end in zip(parts, [0, *ends], ends, strict=False):
                part += of_label[start:end]
        if min(map(len, parts)) >= min_examples:
            return [[part[index] for index in random.permutation(len(part))] for part in parts]
    return None


def _plain(value: Any) -> Any:
    """Tensors, arrays and their scalars as Python objects."""
    return value.tolist() if hasattr(value, "tolist") else value


def _class_of(label: Any) -> str:
    match _plain(label):
        case str(name):
            return name
        case int(number):
            return str(number)
        case float(number) if number.is_integer():
            return str(int(number))
        case [only]:
            return _class_of(only)
        case other:
            raise ConfigError(
                f"dirichlet= needs a class for each example, as a whole number or a string, and got {other!r:.40}: "
                "pass class indices, or bin continuous targets"
            )
