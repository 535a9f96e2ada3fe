"""The metrics of a model that predicts a relative hazard."""

from __future__ import annotations

import numpy as np

from p2pcodistill.errors import DataError
from p2pcodistill.metrics.intervals import Array
from p2pcodistill.metrics.scores import Estimate, Scores, on_log_odds


def estimate_concordance(hazards_N: Array, times_N: Array, is_event_N: Array) -> Estimate | None:
    """Harrell's C-index: of the pairs in which one row is known to have its event first, the share in which that row has the
    higher hazard. Equal hazards count half. None without such a pair.

    The interval is from the infinitesimal jackknife, on the scale of log odds.
    """
    # Censoring comes after an event of its time.
    order_N = 2 * np.unique(times_N, return_inverse=True)[1] + ~is_event_N
    rank_N = np.unique(hazards_N, return_inverse=True)[1]
    pairs_N, lead_N = _pairs(order_N, rank_N, np.ones(len(rank_N), bool)) * is_event_N
    num_pairs, num_events = int(pairs_N.sum()), int(is_event_N.sum())
    if not num_pairs:
        return None
    mean_lead = float(lead_N.sum()) / num_pairs
    later_N, lag_N = _pairs(order_N.max() - order_N, rank_N, is_event_N)
    influence_N = lead_N - lag_N - mean_lead * (pairs_N + later_N)
    return on_log_odds((1 + mean_lead) / 2, float(np.linalg.norm(influence_N)) / num_pairs / 2, num_events)


def score_survival(hazards_N: Array, times_N: Array, is_event_N: Array) -> Scores:
    """The C-index of these rows. Raises DataError if no two of them can be compared."""
    index = estimate_concordance(hazards_N, times_N, is_event_N)
    if index is None:
        raise DataError(
            "no row has an event while another is still followed, so there is no C-index: name other data"
        )
    note = f"{index.num_rows:,} of the rows have the event. All rows are compared with each other, as if from one site."
    return Scores(len(times_N), {"c_index": index}, notes=(note,))


def _pairs(order_N: Array, rank_N: Array, counts_N: Array) -> Array:
    """For each row, how many of the rows that `counts_N` come later in the order, and how many more of these have a lower
    rank than a higher one. Two ranks are compared at the highest bit in which they differ."""
    span = int(order_N.max(initial=0)) + 1
    later_N = counts_N.sum() - np.searchsorted(np.sort(order_N[counts_N]), order_N, side="right")
    lead_N = np.zeros(len(rank_N), np.int64)
    for bit in range(int(rank_N.max(initial=0)).bit_length()):
        block_N = rank_N >> bit
        keys, other_N = np.sort((block_N * span + order_N)[counts_N]), (block_N ^ 1) * span
        found_N = np.searchsorted(keys, other_N + span) - np.searchsorted(
            keys, other_N + order_N, side="right"
        )
        lead_N += np.where(block_N & 1, found_N, -found_N)
    return np.stack([later_N, lead_N])
