"""Chooses a site's validation data so that its figure does not mislead: every class is in it, and nothing of it is trained
on. numpy is imported only when a split is made, since nodes import this module, too."""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Callable, Hashable, Sequence
from typing import TYPE_CHECKING, TypeAlias

from p2pcodistill.assembly.config.tasks.table_format import category_of
from p2pcodistill.errors import DataError

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import ArrayLike, NDArray

VALIDATION_SHARE = 1 / 8
Pieces: TypeAlias = list[tuple[int, bytes]]
"""Of running text that is held out. Each lies in one file, and comes after a number by which it is found there again."""
Keep: TypeAlias = Callable[[Pieces, Callable[[Pieces], Pieces]], Pieces]
"""Given the pieces that a split has chosen, and a function that picks those which the files have: the ones to hold out."""


def key_of(value: object) -> int:
    """64 bits that stand for a group, such as a patient's id, or for a row's content; the same on every machine.

    A whole number has the key of its text, so 7, 7.0 and "7" are one patient. Collect many in an `array("Q")`.
    """
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    data = value if isinstance(value, bytes) else str(value).strip().encode(errors="replace")
    return int.from_bytes(hashlib.blake2b(data, digest_size=8).digest(), "little")


def group_key(text: str) -> int:
    """`key_of` a group's id, however a spreadsheet has spelt it: `P01` and `p01` are one patient, and so are 17 and 17.0."""
    return key_of(category_of(text))


def split_validation(
    keys: ArrayLike,
    labels: ArrayLike | None = None,
    *,
    share: float = VALIDATION_SHARE,
    max_rows: int | None = None,
) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Ascending indices of the rows to train on, and of those to validate on: about `share` of them, or about `max_rows`.

    `keys` has `key_of` each row's group, or of its content. Rows with equal keys stay together, and the order of the rows
    does not matter. With `labels`, the index of each row's class, the split is stratified: a group counts for its rarest
    class, and each class that has two groups is on both sides. Raises DataError if there are no two groups.
    """
    import numpy as np

    _, group_N, size_G = np.unique(np.asarray(keys, dtype=np.uint64), return_inverse=True, return_counts=True)
    if len(size_G) < 2:
        raise DataError(
            f"{len(group_N)} row(s) in {len(size_G)} group(s) are too few to hold some out: add more data, or list "
            "validation data in task.held_out"
        )
    share = min(share, (max_rows or len(group_N)) / len(group_N))
    stratum_G = np.zeros(len(size_G), np.int32)
    if labels is not None:
        label_N = np.asarray(labels)
        rarity_C = np.bincount(label_N).argsort(kind="stable").argsort().astype(np.int32)
        stratum_G += len(rarity_C)
        np.minimum.at(stratum_G, group_N, rarity_C[label_N])
        if np.bincount(stratum_G).max() < 2:  # each class is one group
            stratum_G[:] = 0
    is_held_G = np.zeros(len(size_G), bool)
    order_G = stratum_G.argsort(kind="stable")  # within a stratum, by key, which is as good as random
    for groups in np.split(order_G, np.bincount(stratum_G).cumsum()[:-1]):
        if len(groups) > 1:
            sizes = size_G[groups]
            num_wanted = share * sizes.sum()
            # A group that is far larger than the whole share, such as many copies of a row, stays for training.
            groups = groups[sizes <= max(2 * num_wanted, sizes.min())]
            ends = size_G[groups].cumsum()
            num_held = max(1, int(np.searchsorted(ends - size_G[groups] / 2, num_wanted)))
            is_held_G[groups[: min(num_held, len(sizes) - 1)]] = True
    is_held_N = is_held_G[group_N]
    return np.flatnonzero(~is_held_N), np.flatnonzero(is_held_N)


def sample_of_classes(labels: Sequence[Hashable], max_rows: int | None) -> list[int]:
    """Ascending indices of at most `max_rows` rows, among which each class has its share, and one row if there is room.

    The first rows of a file would not do: it may be sorted by class or by day.
    """
    if max_rows is None or max_rows >= len(labels):
        return list(range(len(labels)))
    rows_by_class = defaultdict(list)
    for row, label in enumerate(labels):
        rows_by_class[label].append(row)
    chosen: list[int] = []
    num_left = len(labels)
    for rows in sorted(rows_by_class.values(), key=len):
        room = max_rows - len(chosen)
        count = min(room, max(1, round(room * len(rows) / num_left)))
        chosen += (rows[index * len(rows) // count] for index in range(count))
        num_left -= len(rows)
    return sorted(chosen)
