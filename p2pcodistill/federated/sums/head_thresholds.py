"""Which rows may go into the sums of a classifier's head, so that no total is about a few people.

A member can subtract its own part from a total. So each threshold has to hold for the rows of the other members.
Nothing here sums: `sums/head.py` does.

Axes of tensors: N rows of one site, P its people, D features, K classes.
"""

from __future__ import annotations

import bisect
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

THRESHOLDS = (*range(1, 100), *(round(100 * 1.1**power) for power in range(200)))
"""Members tell each other their thresholds as places in this list, so these are rounded up from 100 on."""


def place_of_threshold(min_rows: int) -> int:
    """The first of `THRESHOLDS` that is at least `min_rows`. No site has as many rows as the last."""
    return min(bisect.bisect_left(THRESHOLDS, min_rows), len(THRESHOLDS) - 1)


def people_of(groups: Sequence[int], num_rows: int) -> Tensor:
    """For each row, the index of its person. Without `groups`, the keys of `group_column`, each row is a person."""
    if not len(groups):
        return torch.arange(num_rows, device="cpu")
    return torch.from_numpy(np.unique(np.asarray(groups, np.uint64), return_inverse=True)[1])


def people_by_class(labels_N: Tensor, people_N: Tensor, num_classes: int) -> Tensor:
    """How many people have a row of each class. With several labels, `labels_N` has a row of zeros and ones for each."""
    if labels_N.ndim == 2:
        rows_N, labels_N = labels_N.nonzero(as_tuple=True)
        people_N = people_N[rows_N]
    return torch.bincount(
        torch.unique(people_N * num_classes + labels_N) % num_classes, minlength=num_classes
    )


def sizes_of_cells(people_K: Tensor, min_rows: int) -> Tensor:
    """A site's part in place of its counts: for each class, whether it has enough people, and whether it has a few."""
    return torch.stack([people_K >= min_rows, (people_K > 0) & (people_K < min_rows)]).long()


def summed_classes(people_K: Tensor, sizes_2K: Tensor, min_rows: int) -> Tensor:
    """The classes whose rows this site adds, given the total of `sizes_of_cells`.

    A site with a few people of a class only adds them if, whichever member looks, the others have `min_rows` for certain.
    """
    num_enough_K, num_few_K = sizes_2K[0], sizes_2K[1]
    return (people_K >= min_rows) | (num_enough_K >= 2) | (num_enough_K + num_few_K > min_rows)


def rows_of_common_labels(labels_NK: Tensor, people_N: Tensor, min_rows: int) -> Tensor:
    """With several labels: whether each row only has labels that `min_rows` people have."""
    is_rare_K = people_by_class(labels_NK, people_N, labels_NK.shape[1]) < min_rows
    return ~labels_NK[:, is_rare_K].bool().any(1)


def rows_in_a_crowd(labels_NK: Tensor, people_N: Tensor, min_rows: int) -> Tensor:
    """With several labels: the rows among which no combination of labels picks out fewer than `min_rows` people.

    Two labels that differ in one row would give that row away, as the difference of their totals. If a linear combination
    of the labels and a constant is zero for all but s people, one of them has a leverage of at least 1 / s. People with
    such a leverage are left out, until none remains.
    """
    is_kept_N = torch.ones_like(people_N, dtype=torch.bool)
    limit = 1 / max(min_rows - 1, 0.5) - 1e-9
    while is_kept_N.any():
        design_NK = torch.nn.functional.pad(labels_NK[is_kept_N].double(), (1, 0), value=1.0)
        values_K, vectors_KK = torch.linalg.eigh(design_NK.T @ design_NK)
        is_used_K = values_K > 1e-11 * values_K[-1]
        basis_NK, whose_N = design_NK @ (vectors_KK / values_K.sqrt())[:, is_used_K], people_N[is_kept_N]
        # The sum over a person's rows is the leverage of a single row, and otherwise an upper bound.
        leverages_P = whose_N.bincount(basis_NK.square().sum(1), minlength=len(people_N))
        for person in (leverages_P >= limit).nonzero()[:, 0].tolist():
            leverages_P[person] = torch.linalg.matrix_norm(basis_NK[whose_N == person], 2).square()
        if not (leverages_P >= limit).any():
            break
        is_kept_N &= leverages_P[people_N] < limit
    return is_kept_N


def keys_of_features(features_ND: Tensor) -> Tensor:
    """A number for each row that is the same for copies of a text, which span no more than one of them does."""
    chance = torch.Generator().manual_seed(0)
    factors_D = torch.randint(1 << 31, (features_ND.shape[1],), generator=chance, device="cpu")
    return (features_ND.half().view(torch.int16).long() * factors_D).sum(1)
