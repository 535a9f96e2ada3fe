"""The size of the validation set behind a verdict, and whether sampling error could explain a gap in the loss."""

from __future__ import annotations

import bisect
import math
from collections.abc import Mapping
from typing import Any

from p2pcodistill.core.words import counted

CONFIDENCE = 0.95
_SPREAD = 2.0
"""A validation only tells its mean. So two models' losses on an example are taken to differ with this standard deviation, in
units of that mean. Classifiers of digits that share training rows have 1.3 to 2."""


def rows_needed(loss: float, other: float) -> int:
    """The fewest examples or tokens on which a one-sided t-test tells these two different losses apart."""
    from scipy.special import stdtrit  # late: most reports do without

    gap = abs(loss - other) / (abs(loss) + abs(other)) * 2

    def is_enough(count: int) -> bool:
        return count > 1 and bool(gap > stdtrit(count - 1, CONFIDENCE) * _SPREAD / math.sqrt(count))

    return bisect.bisect(range(1 << 30), False, key=is_enough)


def sample_in_words(sample: Mapping[str, Any]) -> str:
    """Such as `15 examples`, for the `sample` of a verdict."""
    unit = "example" if sample["unit"] == "row" else sample["unit"]
    return ("at least " if sample["is_partial"] else "") + counted(sample["count"], unit)


def lone_advice(entry: Mapping[str, Any] | None) -> str | None:
    """The words that advise the lone model, given an entry of `against_alone`; None if it gives no reason for that."""
    if entry is None or not entry["verdict"].endswith(("worse", "diverged")):
        return None
    if entry["verdict"] == "diverged":
        return "the local-only baseline"
    needed = rows_needed(entry["together"]["val_loss"], entry["alone"]["val_loss"])
    if entry["sample"] is None:
        return f"the local-only baseline if the validation set has at least {needed:,} examples or tokens"
    return "the local-only baseline" if entry["sample"]["count"] >= needed else None
