"""Finds the training rows that are copies of held-out ones, which would make every held-out figure too good.

Rows are known by their `validation.key_of`. Axes of arrays: N training rows, H held-out rows, V different keys in training.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np
from numpy.typing import ArrayLike, NDArray

from p2pcodistill.core.diagnostics import warn
from p2pcodistill.errors import DataError, escaped

MIN_DISTINCT_SHARE = 0.25
"""If fewer rows are distinct, the data have few and coarse values, and equal rows are no copies of each other."""
_CHANCE = 1e-3
_STOCK_PHRASE_ROWS = 5

Mask = NDArray[np.bool_]


def shared(keys_N: ArrayLike, held_out_keys_H: ArrayLike) -> Mask:
    """The training rows whose key is held out, for keys that never agree by chance, such as those of patients."""
    return np.isin(np.asarray(keys_N, np.uint64), np.asarray(held_out_keys_H, np.uint64), kind="sort")


def copies_beyond_chance(keys_N: ArrayLike, held_out_keys_H: ArrayLike) -> Mask:
    """For keys that may agree by chance: one training row for each held-out row that equals it, or none at all.

    A new row has its like in training as often as a training row has another there. More such rows than that are copies.
    """
    from scipy.special import bdtrc

    keys_N, keys_H = np.asarray(keys_N, np.uint64), np.sort(np.asarray(held_out_keys_H, np.uint64))
    is_copy_N = np.zeros(len(keys_N), bool)
    rows = np.flatnonzero(shared(keys_N, keys_H))
    if not len(rows):
        return is_copy_N
    num_single = int(np.count_nonzero(np.unique(keys_N, return_counts=True)[1] == 1))
    # The rate is an estimate, and its variance counts twice, since rows repeat in pairs.
    rate = 1 - num_single / (len(keys_N) + 2)
    rate = min(1.0, rate + 2 * (2 * rate * (1 - rate) / len(keys_N)) ** 0.5)
    if bdtrc(np.count_nonzero(np.isin(keys_H, keys_N[rows])) - 1, len(keys_H), rate) < _CHANCE:
        rows = rows[keys_N[rows].argsort(kind="stable")]
        keys = keys_N[rows]
        num_wanted = keys_H.searchsorted(keys, "right") - keys_H.searchsorted(keys)
        is_copy_N[rows[np.arange(len(rows)) - keys.searchsorted(keys) < num_wanted]] = True
    return is_copy_N


def copied_texts(keys_N: ArrayLike, held_out_keys_H: ArrayLike) -> Mask:
    """The training texts that are held out. One that many rows have, such as "no findings", may be there by chance."""
    _, index_N, count_V = np.unique(np.asarray(keys_N, np.uint64), return_inverse=True, return_counts=True)
    is_copy_N = copies_beyond_chance(keys_N, held_out_keys_H)
    if len(count_V) >= MIN_DISTINCT_SHARE * len(index_N):
        is_copy_N |= shared(keys_N, held_out_keys_H) & (count_V[index_N] < _STOCK_PHRASE_ROWS)
    return is_copy_N


def keep_apart(
    find: Callable[[ArrayLike, ArrayLike], Mask],
    keys_N: ArrayLike,
    held_out_keys_H: ArrayLike,
    held_out: Sequence[Path],
    *,
    by: str | None = None,
    is_private: bool = False,
) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """The indices of the training rows that stay, and those of the rows in `held_out`. The user is told of the copies that
    `find` finds, whose keys may be those of the column `by`. Raises DataError if a side has nothing else.

    Copies leave training. If the site `is_private`, they leave the held-out side, on which nothing that it sends depends:
    other rows decide what is a copy, so one unit could add or remove many. A group is the unit of such a site, and leaving
    it out changes no other.
    """
    keys_N, keys_H = np.asarray(keys_N, np.uint64), np.asarray(held_out_keys_H, np.uint64)
    is_copy_N, rows_H = find(keys_N, keys_H), np.arange(len(keys_H))
    if not (num_copies := np.count_nonzero(is_copy_N)):
        return np.arange(len(keys_N)), rows_H
    source = ", ".join(map(str, held_out))
    what = "are held out there" if by is None else f"have a {by!r} that is held out there"
    if num_copies == len(keys_N):
        raise DataError(
            f"{source}: all rows of task.data {what}: hold out other rows, or remove task.held_out"
        )
    if is_private and by is None:
        rows_H = rows_H[~shared(keys_H, keys_N[is_copy_N])]
        if not len(rows_H):
            raise DataError(f"{source}: all its rows are also in task.data: remove them there")
        is_copy_N[:] = False
    warn(
        f"{escaped(source)}: {num_copies} of the {len(keys_N)} rows of task.data {what}, and are not trained on"
        + ("" if by else " (with [privacy]: not evaluated on)")
    )
    return np.flatnonzero(~is_copy_N), rows_H
