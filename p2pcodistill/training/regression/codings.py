"""How a site's columns were coded when it summed them, over all stages of a run.

The same rows give other totals if a rare category joins another one than before, or if a value is rounded, recoded or filled
in differently. If that only concerns a few people, the difference of the totals is their rows.

Axes of arrays: N rows, V names in a column of categories.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence

import numpy as np
from pydantic import FiniteFloat

from p2pcodistill.core.config.strict import StrictModel
from p2pcodistill.training.regression.columns import Columns
from p2pcodistill.training.regression.grids import Grid, recoded
from p2pcodistill.training.regression.summing import Array, Summing
from p2pcodistill.training.regression.tally import hashed
from p2pcodistill.training.regression.thresholds import Thresholds, count_people

DIFFERS = (
    "an earlier sum coded a few people differently, whom the difference would show; if [sums] has changed since, you can "
    "restore it"
)


def id_of(hash_of_name: Sequence[int]) -> str:
    """What stands for a category, from its `hashed` name. The sites group categories before they know the names."""
    return "{:06x}{:06x}".format(*hash_of_name)


class NumberCoding(StrictModel):
    """Of a `column` in which the site had `num_rows`. Only if it `is_term` of a model are `codes` and `fill` known."""

    column: str
    num_rows: int
    grid: tuple[FiniteFloat, FiniteFloat, FiniteFloat] | None = None
    is_term: bool = False
    codes: tuple[FiniteFloat, FiniteFloat] | None = None
    fill: FiniteFloat | None = None

    def count_differing(self, earlier: Coding, own: Columns) -> int:
        """The people whose value was another `earlier`. Gaps that had a term of their own hid nothing."""
        if not isinstance(earlier, NumberCoding) or earlier.num_rows != self.num_rows:
            return 0
        as_term = self.is_term and earlier.is_term
        now_N, before_N = (each._values_of(own, as_term) for each in (self, earlier))
        return own.people_in(np.abs(now_N - before_N) > 0)

    def _values_of(self, own: Columns, as_term: bool) -> Array:
        values_N = own.numbers[self.column]
        if self.grid:
            values_N = Grid(*self.grid).rounded(values_N)
        if as_term:
            values_N = recoded(values_N, self.codes)
        if as_term and self.fill is not None:
            values_N = np.nan_to_num(values_N, nan=self.fill)
        return values_N


class CategoryCoding(StrictModel):
    """The `groups` that categories were counted in, by their `id_of`. All others were in the group `rest`. A model only
    takes such groups together, which shows nothing further."""

    column: str
    num_rows: int
    min_rows: int
    groups: dict[str, int]
    rest: int

    def count_differing(self, earlier: Coding, own: Columns) -> int:
        """The fewest people who have left a group for another. A whole group that joins or leaves has a total in any case.

        New rows may all be in other groups, so they do not hide those whom another threshold moves.
        """
        if not isinstance(earlier, CategoryCoding):
            return 0
        if earlier.num_rows != self.num_rows and earlier.min_rows == self.min_rows:
            return 0

        def move_of(category: str) -> tuple[int, int]:
            return earlier.groups.get(category, earlier.rest), self.groups.get(category, self.rest)

        moves = {(earlier.rest, self.rest), *map(move_of, earlier.groups | self.groups)}
        num_from, num_to = map(Counter, zip(*moves, strict=True))
        of_parts = [move for move in moves if num_from[move[0]] > 1 and num_to[move[1]] > 1]
        if not of_parts:
            return 0
        places = {move: place for place, move in enumerate(of_parts)}
        coded = own.categories[self.column]
        move_V = np.array([places.get(move_of(id_of(hashed(name))), -1) for name in coded.names])
        return _least(count_people(move_V[coded.index_N], len(places), own.groups_N).tolist())


Coding = NumberCoding | CategoryCoding


class History:
    """The `codings` that a site has summed. It calls `keep` with all of them before a new one is used."""

    def __init__(
        self, codings: Iterable[Coding] = (), keep: Callable[[Sequence[Coding]], None] = lambda _: None
    ) -> None:
        self._codings = [*codings]
        self._keep = keep

    def fills(self, own: Columns) -> dict[str, float]:
        """What the gaps in these rows last counted as, by column."""
        return {
            each.column: each.fill
            for each in self._codings
            if isinstance(each, NumberCoding) and each.num_rows == len(own) and each.fill is not None
            if np.isnan(own.numbers.get(each.column, 0.0)).any()
        }

    def hosts(self, own: Columns) -> dict[str, set[str]]:
        """The categories that the rare ones in these rows were last counted with, by column."""
        return {
            each.column: {category for category, group in each.groups.items() if group == each.rest}
            for each in self._codings
            if isinstance(each, CategoryCoding) and each.num_rows == len(own)
        }

    def find_differing(
        self, name: str, own: Columns, codings: Sequence[Coding], thresholds: Thresholds
    ) -> Summing[list[str]]:
        """The columns whose `codings` of the rows `own` differ from earlier ones in a few people."""
        if not thresholds.has_readers:
            return []
        counts = []
        for coding in codings:
            earlier = [each for each in self._codings if each.column == coding.column and len(own)]
            counts.append(_least(coding.count_differing(each, own) for each in earlier))
        verdict = yield from thresholds.judge(name, np.minimum(counts, thresholds.min_rows))
        # At each site, other categories may have moved.
        has_categories = [isinstance(each, CategoryCoding) for each in codings]
        is_few = np.where(has_categories, verdict.is_few_at_a_site_C, verdict.is_few_C)
        return [codings[place].column for place in np.flatnonzero(is_few).tolist()]

    def note(self, codings: Iterable[Coding]) -> None:
        """Remember those that are about to be summed."""
        if new := [each for each in codings if each.num_rows and each not in self._codings]:
            self._codings += new
            self._keep(self._codings)


def _least(counts: Iterable[int]) -> int:
    return min(filter(None, counts), default=0)
