"""Upper bounds on the norm of an update that training can plausibly produce. A site applies them to its own
pseudo-gradients, and to the others' contributions.

A member's bound only depends on what the other members report of themselves, never on its own counters.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Collection

from p2pcodistill.federated.global_model.contribution import ContributionMetadata

MAX_PROGRESS_RATIO = 10.0
"""A member whose weights move this many times as far in an interval as those of any other has diverged."""
MAX_RATIO_TO_FEW = 100.0
"""The same if the others together are smaller than it: then they may well be the slow ones."""
MAX_UNVETTED_RATIO = 3.0
"""While there is nothing to compare it with, an interval moves the weights by at most this many times their own size."""
_SPARE_INTERVALS = 2


def progress_limit(
    own: ContributionMetadata, others: Collection[ContributionMetadata], *, start_rms: float
) -> float:
    """How far (rms) a site's weights may move in its next interval; infinite if there is nothing to compare with.

    Members far behind do not count, since they may still be warming up. If most have speeded up, as by a schedule, then that
    is usual now. Less than the size of the initial weights is never too far.
    """
    level = [
        metadata
        for metadata in others
        if 2 * metadata.num_exchanges > own.num_exchanges or metadata.discarded_progress
    ]
    of_most = statistics.median_low([metadata.discarded_progress for metadata in level] or [0.0])
    of_others = max([of_most, *(metadata.largest_progress for metadata in level)])
    limit = max(_ratio(own, level) * of_others, MAX_PROGRESS_RATIO * own.largest_progress)
    return max(limit, start_rms) if limit else math.inf


def size_limit(
    judged: ContributionMetadata,
    others: Collection[ContributionMetadata],
    *,
    start_rms: float,
    num_turns: int = 1,
) -> float:
    """The size (rms) that a contribution of `judged` cannot reach by sound intervals in the time that the `others` have
    trained; infinite before they have. An interval has `num_turns` exchanges."""
    reach = max(
        (
            metadata.largest_progress * (metadata.num_exchanges / num_turns + _SPARE_INTERVALS)
            for metadata in others
        ),
        default=0.0,
    )
    return max(_ratio(judged, others) * reach, MAX_PROGRESS_RATIO * start_rms) if reach else math.inf


def _ratio(judged: ContributionMetadata, others: Collection[ContributionMetadata]) -> float:
    return (
        MAX_PROGRESS_RATIO
        if sum(metadata.weight for metadata in others) >= judged.weight
        else MAX_RATIO_TO_FEW
    )
