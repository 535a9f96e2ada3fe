"""Decides how much of each member's log of sparse steps is kept."""

from __future__ import annotations

import math
from typing import NamedTuple

from p2pcodistill.core.checkpoint.chain import MAX_SERIES_CHAIN_FRAMES
from p2pcodistill.federated.global_model.sparse.entries import MAX_SHARED_BYTES

_SHORT_INTERVALS = 16
"""At a density of 0.03, the steps of seven members in this time are about as large as a checkpoint."""
_LONG_INTERVALS = 128
"""Unless a member serves its sum, a site that has missed steps can only catch up from the logs, so these reach back
further."""
_NEGLIGIBLE_BYTES = 64 << 20
_MAX_FRAMES = MAX_SERIES_CHAIN_FRAMES // 2


class Retention(NamedTuple):
    """How many versions of each log a site keeps: `short` while a member serves checkpoints, and otherwise `long`."""

    short: int
    long: int

    @classmethod
    def of(cls, density: float, num_weights: int, num_turns: int) -> Retention:
        """A step takes about a byte for each weight that it changes."""
        short = max(_SHORT_INTERVALS // 2, round(_SHORT_INTERVALS * min(1.0, 0.03 / density)))
        long = max(_LONG_INTERVALS, int(_NEGLIGIBLE_BYTES / (density * num_weights)))
        frames_per_version = math.ceil(density * num_weights / num_turns / MAX_SHARED_BYTES)
        max_versions = _MAX_FRAMES // frames_per_version
        return cls(min(short * num_turns, max_versions), min(long * num_turns, max_versions))
