"""Random histories that have never found a fault are mostly left to `make soak`."""

from collections.abc import Container
from typing import Any

import pytest


def seeds(num_seeds: int, *, in_ci: Container[int]) -> list[Any]:
    """Parameters of a test: `range(num_seeds)`, of which all but those `in_ci` are marked `soak`."""
    return [pytest.param(seed, marks=[pytest.mark.soak] * (seed not in in_ci)) for seed in range(num_seeds)]
