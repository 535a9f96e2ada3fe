"""A site's rows, as the statistics take them.

Axes of arrays: N rows, G groups of rows (all of them, and then each class).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np

from p2pcodistill.training.regression.grids import Grid
from p2pcodistill.training.regression.summing import Array
from p2pcodistill.training.regression.thresholds import count_people


@dataclass(frozen=True, slots=True)
class Coded:
    """A column of categories: each row's index in `names`."""

    index_N: Array
    names: Sequence[str]


@dataclass(frozen=True, slots=True)
class Columns:
    """Rows by their columns, in the same order at all sites. Gaps in numbers are NaN. Without classes, `class_N` is all
    0. `groups_N` numbers the rows' people from 0; without it, each row is a person."""

    numbers: Mapping[str, Array]
    categories: Mapping[str, Coded]
    class_N: Array
    num_classes: int = 0
    groups_N: Array | None = None

    def __len__(self) -> int:
        return len(self.class_N)

    @property
    def num_people(self) -> int:
        """What thresholds are held against."""
        return len(self) if self.groups_N is None else len(np.unique(self.groups_N))

    def take(self, chosen: Array | slice) -> Columns:
        """The `chosen` rows."""
        return replace(
            self,
            numbers={name: values_N[chosen] for name, values_N in self.numbers.items()},
            categories={
                name: Coded(each.index_N[chosen], each.names) for name, each in self.categories.items()
            },
            class_N=self.class_N[chosen],
            groups_N=None if self.groups_N is None else self.groups_N[chosen],
        )

    def rounded(self, grids: Mapping[str, Grid | None]) -> Columns:
        """With some columns of numbers on these `grids`."""
        changed = {name: grid.rounded(self.numbers[name]) for name, grid in grids.items() if grid}
        return replace(self, numbers={**self.numbers, **changed})

    def by_group(self, values_N: Array) -> Array:
        """The sums_G of `values_N`."""
        sums = np.bincount(self.class_N, values_N, self.num_classes or 1)
        return np.concatenate([[sums.sum()], sums[: self.num_classes]])

    def people_in(self, is_in_N: Array) -> int:
        """How many have any of these rows."""
        return int(is_in_N.sum()) if self.groups_N is None else len(np.unique(self.groups_N[is_in_N]))

    def people_by_group(self, is_in_N: Array) -> Array:
        """The same as counts_G."""
        counts = count_people(np.where(is_in_N, self.class_N, -1), self.num_classes or 1, self.groups_N)
        return np.array([self.people_in(is_in_N), *counts[: self.num_classes]])
