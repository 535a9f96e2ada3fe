"""What a site measures of its columns, so that all sites can scale them alike, and notice where they differ.

A column's *moments* are the means of three things over all rows: whether there is a value, the value, and its square, with 0
for gaps. The mean of several sites' moments, weighted by their rows, is therefore that of their pooled data.

Axes of tensors: M columns of numbers (with the label last, if it is one), C columns of categories.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from p2pcodistill.assembly.config.tasks.table_format import simplified
from p2pcodistill.errors import DataError
from p2pcodistill.training.config.table import TableConfig
from p2pcodistill.training.tasks.table.data import SiteRows
from p2pcodistill.training.tasks.table.drift import (
    ColumnMoments,
    has_other_unit,
    other_codes,
    seem_other_units,
)
from p2pcodistill.training.tasks.table.features import Features

MIN_ROWS = 5
"""Nothing is told of a column or a category that fewer people have. Without a `group_column`, each row is one."""
_NUM_FREQUENT = 8
_BATCH_CELLS = 1 << 18
_SAMPLE_ROWS = 100_000


@dataclass(frozen=True, slots=True)
class Statistics:
    """`frequent_CF` has 15 bits of the hashes of each column's most frequent categories, and 0 where there are fewer."""

    moments_3M: Tensor
    frequent_CF: Tensor

    @classmethod
    def unknown(cls, features: Features, config: TableConfig) -> Statistics:
        """Those of no rows."""
        num_scaled = len(features.numbers) + (not config.classes)
        return cls(
            torch.zeros(3, num_scaled, dtype=torch.float64, device="cpu"),
            torch.zeros(len(features.categories), _NUM_FREQUENT, dtype=torch.int32, device="cpu"),
        )


def measure(site: SiteRows, features: Features, config: TableConfig, gap_codes: Sequence[int]) -> Statistics:
    """The statistics of the training rows. Of columns that `config` describes, nothing is measured."""
    statistics, rows, train = Statistics.unknown(features, config), site.rows, site.train
    sums_3M = statistics.moments_3M.numpy()
    batch_rows = max(1, _BATCH_CELLS // max(1, sums_3M.shape[1]))
    for start in range(0, len(train), batch_rows):
        chosen = train[start : start + batch_rows]
        values_BM = rows.numbers_ND.take(chosen, axis=0)
        if not config.classes:
            values_BM = np.column_stack([values_BM, rows.labels_N[chosen]])
        # Along this axis, sums are several times as fast.
        values_MB = np.ascontiguousarray(values_BM.T, np.float64)
        is_gap_MB = np.isnan(values_MB)
        values_MB[is_gap_MB] = 0
        sums_3M += [
            len(chosen) - is_gap_MB.sum(axis=1),
            values_MB.sum(axis=1),
            np.square(values_MB).sum(axis=1),
        ]
    sums_3M *= (_people_with_values(site, sums_3M[0]) >= MIN_ROWS) / len(train)
    scales = {simplified(name): scale for name, scale in config.scales.items()}
    for place, name in enumerate([*features.numbers, simplified(config.label_column)][: sums_3M.shape[1]]):
        if name in scales:
            mean, deviation = scales[name]
            sums_3M[:, place] = 1, mean, mean**2 + deviation**2
    sample = slice(None, None, 1 + len(train) // _SAMPLE_ROWS)
    for place, values in enumerate(features.categories.values()):
        if not values:
            codes = rows.codes_NC[train[sample], place].tolist()
            if rows.groups_N is not None:
                people = rows.groups_N[train[sample]].tolist()
                codes = [code for code, _ in dict.fromkeys(zip(codes, people, strict=True))]
            counts = Counter(codes)
            del counts[gap_codes[place]]
            frequent = sorted(
                1 + code % 32749 for code, count in counts.most_common(_NUM_FREQUENT) if count >= MIN_ROWS
            )
            statistics.frequent_CF.numpy()[place, : len(frequent)] = frequent
    return statistics


def _people_with_values(site: SiteRows, num_rows_M: NDArray[np.float64]) -> NDArray[np.float64]:
    """For each column with values in so many rows, whose these are. Only counts below `MIN_ROWS` have to be exact."""
    if (groups := site.groups) is None:
        return num_rows_M
    size_G = np.unique(groups, return_counts=True)[1]
    people_M, most_rows_of_few = num_rows_M.copy(), np.sort(size_G)[1 - MIN_ROWS :].sum()
    columns = [*site.rows.numbers_ND.T, site.rows.labels_N]
    for place in np.flatnonzero(num_rows_M <= most_rows_of_few).tolist():
        people_M[place] = len(np.unique(groups[~np.isnan(columns[place][site.train])]))
    return people_M


def mean_and_deviation(moments_3M: Tensor) -> tuple[Tensor, Tensor]:
    """Of each column. The standard deviation is 0 if it has no values, or if they differ by no more than rounding does."""
    mean_M, square_M = moments_3M[1:] / moments_3M[0].clamp(min=1e-300)
    variance_M = square_M - mean_M.square()
    return mean_M, torch.where(variance_M > 1e-13 * square_M, variance_M, 0).sqrt()


def differences(
    own: Statistics, theirs: Statistics, features: Features, config: TableConfig, member: str
) -> Iterator[str]:
    """A warning for each column that seems to mean something else at the site `member`, where the rows may just be others.
    Raises DataError for numbers that clearly do, unless the sites have shards of the same rows."""
    here, there = (
        [ColumnMoments.of(*column) for column in each.moments_3M.T.tolist()] for each in (own, theirs)
    )
    for name, one, other in zip([*features.numbers, config.label_column], here, there, strict=False):
        if config.lets_differ(name) or not (one.share and other.share):
            continue
        if warning := difference_of(f"the column {name!r}", one, other, member):
            if config.num_shards == 1 and (other_codes(one, other) or has_other_unit(one, other)):
                raise DataError(
                    f"{warning}. After a correction, all have to begin a new run. If the values are right, all list the "
                    "column in task.may_differ"
                )
            yield warning
    for name, ours, others in zip(
        features.categories, own.frequent_CF.tolist(), theirs.frequent_CF.tolist(), strict=True
    ):
        # No stop: each site may have its own, such as wards, and the model learns each spelling from the rows that have it.
        if _seem_other_categories({*ours} - {0}, {*others} - {0}) and not config.lets_differ(name):
            yield (
                f"the column {name!r} has other categories here than at {member}: check that both sites spell them alike, "
                "map them in task.format.values, or leave it out with task.ignored_columns"
            )


def difference_of(name: str, one: ColumnMoments, other: ColumnMoments, member: str) -> str | None:
    """A warning if the column that is called `name` seems to mean something else at `member`, where it is like `other`."""
    if codes := other_codes(one, other):
        return (
            f"{name} has the codes {codes[0]} here, but {codes[1]} at {member}: one of the two sites has to map them "
            "in task.format.values"
        )
    if seem_other_units(one, other):
        return (
            f"{name} is {one} here, but {other} at {member}: check that both sites use the same unit, and no number "
            "for a missing value"
        )
    return None


def changes_since(then: Statistics, now: Statistics, features: Features) -> Iterator[str]:
    """A warning for each column of numbers that meant something else when a training checkpoint was written."""
    before, after = (
        [ColumnMoments.of(*column) for column in each.moments_3M.T.tolist()] for each in (then, now)
    )
    for name, one, other in zip([*map(repr, features.numbers), "the label"], before, after, strict=False):
        if one.share and other.share and (other_codes(one, other) or seem_other_units(one, other)):
            yield (
                f"{name} is {other} now, but was {one} when training began, and the model keeps what it has learnt from "
                "that: if it was wrong, start a new run at all sites"
            )


def _seem_other_categories(ours: set[int], others: set[int]) -> bool:
    """Of long lists, only the most frequent are known, and these may differ by chance."""
    fewer, more = sorted([len(ours), len(others)])
    num_common = len(ours & others)
    return fewer > 0 and (num_common == 0 or (more < _NUM_FREQUENT and num_common <= fewer / 2))
