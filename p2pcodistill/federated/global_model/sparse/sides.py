"""How long logs are kept, and which side gives way when members cannot add each other's steps. Everything here is pure."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import NamedTuple

from p2pcodistill.core.checkpoint.chain import MAX_SERIES_CHAIN_FRAMES
from p2pcodistill.federated.global_model.contribution import Metadata
from p2pcodistill.federated.global_model.history import Apart
from p2pcodistill.federated.global_model.latecomers import num_heard
from p2pcodistill.federated.global_model.sparse.entries import MAX_SHARED_BYTES

LATE_INTERVALS = 2
"""A member's steps may be so late while it still counts as training along."""
_SHORT_INTERVALS = 16
"""At a density of 0.03, the steps of seven members in this time are about as large as a checkpoint."""
_LONG_INTERVALS = 128
_NEGLIGIBLE_BYTES = 64 << 20
_MAX_FRAMES = MAX_SERIES_CHAIN_FRAMES // 2
_TIE_RATIO = 1.25
"""Each side hears of the other's work late. So between sides that differ by less than this, their names decide."""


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


def is_estranged(name: str, told: Metadata, num_added: int, side: Mapping[str, Metadata], limit: int) -> bool:
    """Whether the member `name` and one of this `side` have trained apart for more than `limit` exchanges, so that their
    logs no longer have the steps to scale back. The side's sum has `num_added` exchanges of that member."""
    for other, metadata in side.items():
        theirs = told.history.apart.get(other, Apart())
        ours = metadata.history.apart.get(name, Apart())
        have_not_met = theirs.num_own > ours.num_settled and ours.num_own > theirs.num_settled
        are_apart = 0 < theirs.num_open <= told.num_exchanges - num_added and ours.num_open > 0
        if have_not_met and are_apart and max(theirs.num_open, ours.num_open) > limit:
            return True
    return False


def is_lighter(site: str, counted: Mapping[str, Metadata], lacked: Mapping[str, Metadata]) -> bool:
    """Whether `site`, whose sum has the `counted` versions, has to take the sum of the members whose newest steps it has
    `lacked`. It does unless they lack more of its own side's work."""
    theirs = sum(
        _work(told, told.num_exchanges - counted.get(name, Metadata()).num_exchanges)
        for name, told in lacked.items()
    )
    ours = {
        name: _work(metadata, _num_unheard(name, metadata, lacked.values()))
        for name, metadata in counted.items()
        if name not in lacked
    }
    comes_first = min([site, *(name for name, work in ours.items() if work)]) < min(lacked)
    return theirs >= sum(ours.values()) * (_TIE_RATIO if comes_first else 1 / _TIE_RATIO)


def _num_unheard(name: str, metadata: Metadata, listeners: Collection[Metadata]) -> int:
    """Listeners that have trained along with the member `name` are taken to get its next steps, too."""
    if not all(each.history.apart.get(name, Apart()).num_open for each in listeners):
        return 0
    return metadata.num_exchanges - max(num_heard(each, name) for each in listeners)


def _work(metadata: Metadata, num_exchanges: int) -> float:
    """The tokens of so many exchanges, or their steps if the member counts no tokens."""
    num_in_all = max(1, metadata.work.num_tokens or metadata.step)
    return max(0, num_exchanges) * num_in_all / max(1, metadata.num_exchanges)


def reverted(own: Metadata, kept: Metadata) -> Metadata:
    """`own` without its steps after the version that is `kept`. It tells its history as if it had been offline.
    Its count of exchanges goes on, or members that have added those steps would take it for a restored backup."""
    before = kept.history
    num_tokens = kept.work.num_tokens if before.stage == own.history.stage else 0
    work = replace(own.work, num_tokens=num_tokens, spent_tokens=0)
    return replace(own, work=work, digest="").with_history(
        heard=before.heard or {},
        apart={name: Apart(each.num_own, 0, each.num_settled) for name, each in before.apart.items()},
        tokens_apart={},
    )
