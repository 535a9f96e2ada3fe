"""What every member has to know before it trusts a result: how many rows had gaps, and which columns mean something else at
some site.

Only a site can hold its own rows against the rest of the cohort. So one sum counts the sites that find a column doubtful,
and says neither which sites these are nor what their figures are.

Axes of arrays: N rows, M columns, S sets of codes, C classes, G groups (all rows, and then each class).
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from itertools import islice

import numpy as np

from p2pcodistill.core.words import counted
from p2pcodistill.errors import DataError
from p2pcodistill.training.regression.cohort import GAP, OTHER, Cohort, Numbers, describe_site
from p2pcodistill.training.regression.columns import Columns
from p2pcodistill.training.regression.summing import Array, Summing, add_up
from p2pcodistill.training.regression.table_one import without
from p2pcodistill.training.regression.thresholds import Thresholds, Verdict
from p2pcodistill.training.tasks.table.drift import MIN_OTHER_SHARE, ColumnMoments
from p2pcodistill.training.tasks.table.exact_rows import TIME, ExactRows
from p2pcodistill.training.tasks.table.statistics import difference_of

_REST = "the other sites"
_CODES = (
    (-1, 1),
    *(tuple(range(first, first + count)) for count in range(2, 7) for first in (0, 1)),
)
"""The usual ways to number two to six categories."""
_MIN_BINARY_ROWS = 30
"""If so many rows of a site have only 0 and 1, while many of another site's rows have other values, it is no chance."""
_MAX_COMPARED_CATEGORIES = 12
_MIN_LABEL_SKEW, _MIN_CLASS_ROWS = 0.2, 20
"""If that share of a site's rows would have to change class to match the rest, columns are compared within the classes."""
_MAX_NAMED = 3


@dataclass(frozen=True, slots=True)
class Review:
    """Of the pooled cohort, and the same at all sites. `gaps` is a phrase on the rows that had any."""

    gaps: str
    unlike: dict[str, str]
    """By the site's name for each column that means something else at some sites, a phrase on what it has."""

    def require_alike(self) -> None:
        """Raise DataError if there are such columns, since no figure of the pooled rows would be right."""
        if self.unlike:
            found = "; ".join(
                f"the column {name!r} {what}" for name, what in islice(self.unlike.items(), _MAX_NAMED)
            )
            more = (
                f"; and so do {len(self.unlike) - _MAX_NAMED} more" if len(self.unlike) > _MAX_NAMED else ""
            )
            raise DataError(
                f"{found}{more}, so the rows are not pooled: see each site's values with `p2pcodistill node FILE --check`, "
                "and correct them or map them in task.format.values. If they are right, set task.may_differ = "
                f"{json.dumps([*self.unlike], ensure_ascii=False)} at all sites"
            )


@dataclass(frozen=True, slots=True)
class _Gaps:
    """What a site adds to the counts_2 of the rows that are left out and of those that are filled in, and the `verdict` on
    both. A count that is few is not summed."""

    counts_2: Array
    verdict: Verdict
    is_rough: bool

    def in_words(self, totals_2: Array, min_rows: int) -> str:
        is_few_2, is_empty_2, phrases = self.verdict.is_few_C, self.verdict.is_empty_C, []
        few = f"fewer than {min_rows} people"
        if is_few_2[0]:
            phrases.append(f"incomplete rows of {few} left out")
        elif not is_empty_2[0]:
            phrases.append(f"{counted(totals_2[0], 'incomplete row')} left out")
        if is_few_2[1]:
            phrases.append(f"missing values filled in for {few}")
        elif not is_empty_2[1]:
            about = "about " if self.is_rough else ""
            phrases.append(
                f"missing values filled in for {about}{counted(max(min_rows, totals_2[1]), 'row')}"
            )
        return ", and ".join(phrases) or "no missing values"


def review(own: Columns, rows: ExactRows, cohort: Cohort) -> Summing[Review]:
    """The review of the `cohort`, to which the site with these `rows` has added `own`, which are all of them or none."""
    gaps = yield from _judge_gaps(own, rows, cohort.thresholds)
    names = [*own.numbers, *own.categories] if cohort.num_sites > 1 else []
    here = describe_site(own, cohort)
    doubts = doubts_of(here, without(cohort, here), rows) if len(own) else {}
    counts_2, *totals = yield from add_up(
        "review",
        gaps.counts_2,
        [_codes_of(own, name, cohort.min_rows) for name in names],
        [name in doubts for name in names],
        [_has_half_of_the_categories(here, cohort, name) for name in names],
    )
    unlike = {}
    for name, codes_S, num_doubts, num_halves in zip(
        names, *(each.astype(int) for each in totals), strict=True
    ):
        if rows.config.lets_differ(column := rows.name_of(name)):
            continue
        if name == TIME and rows.config.time_column:  # Cox's model only compares times within a site
            continue
        if mixed := _mixed_codes(codes_S):
            unlike[column] = f"has {mixed}"
        elif num_doubts or num_halves == cohort.num_sites:
            what = "units or codes" if name in own.numbers else "categories or spellings"
            unlike[column] = f"seems to have other {what} at some sites than at the others"
    return Review(gaps.in_words(counts_2, cohort.min_rows), unlike)


def gaps_of(own: Columns) -> Array:
    """Which cells_NM are gaps."""
    columns = [np.isnan(values_N) for values_N in own.numbers.values()]
    columns += [
        np.array([name == GAP for name in each.names], bool)[each.index_N] for each in own.categories.values()
    ]
    return np.column_stack(columns)


def _judge_gaps(own: Columns, rows: ExactRows, thresholds: Thresholds) -> Summing[_Gaps]:
    """Beside the gaps of each column, the count of the rows with any gap would tell how many rows have a gap in a column
    that has only a few, and how many have several gaps. So where a site's rows are among these few, it does not count the
    former, and counts the latter once for each gap."""
    is_gap_NM = gaps_of(own)
    num_left_out, people_left_out = (rows.num_left_out, rows.num_people_left_out) if len(own) else (0, 0)
    people_M = np.array([own.people_in(is_gap_N) for is_gap_N in is_gap_NM.T])
    people = np.array([people_left_out, own.people_in(is_gap_NM.sum(axis=1) > 0), *people_M])
    verdict = yield from thresholds.judge("gaps", people, subtracts_C=np.arange(len(people)) >= 2)
    is_few_M, has_few_overlaps = verdict.is_few_C[2:], False
    num_gaps_N = is_gap_NM[:, ~is_few_M | (people_M >= thresholds.min_rows)].sum(axis=1)
    num_filled, people_with_several = np.count_nonzero(num_gaps_N), own.people_in(num_gaps_N > 1)
    if np.count_nonzero(~verdict.is_empty_C[2:]) > 1:
        overlaps = yield from thresholds.judge("several-gaps", np.array([people_with_several]))
        has_few_overlaps = bool(overlaps.is_few_C[0])
    if has_few_overlaps and people_with_several < thresholds.min_rows:
        num_filled = num_gaps_N.sum()
    counts_2 = np.array([num_left_out, num_filled]) * ~verdict.is_few_C[:2]
    return _Gaps(counts_2, verdict[:2], has_few_overlaps or bool(is_few_M.any()))


def doubts_of(own: Cohort, rest: Cohort, rows: ExactRows) -> dict[str, str]:
    """By column, why it seems to mean something else in this site's `own` rows than in the `rest`. The warnings have the
    site's own figures, and stay there."""
    doubts = {}
    for name, here in own.numbers.items():
        column, there = f"the column {rows.name_of(name)!r}", rest.numbers[name]
        if here.is_thin(rest.min_rows) or there.is_thin(rest.min_rows):
            continue
        warning = difference_of(column, _moments_of(here, 0), _moments_of(there, 0), _REST)
        if warning and not (_has_label_skew(own, rest) and _agree_within_classes(here, there, rest.min_rows)):
            doubts[name] = warning
    for name in own.categories:
        ours, theirs = (_categories_of(each, name, rest.min_rows) for each in (own, rest))
        if ours and theirs and len(ours & theirs) <= min(len(ours), len(theirs)) / 2:
            doubts[name] = (
                f"the column {name!r} has other categories here than at {_REST}: check that all spell them alike, map them "
                "in task.format.values, or leave it out with task.ignored_columns"
            )
    return {name: doubt for name, doubt in doubts.items() if not rows.config.lets_differ(rows.name_of(name))}


def _moments_of(column: Numbers, group: int) -> ColumnMoments:
    """The `group` 0 has all rows, and each later one a class."""
    return ColumnMoments(1.0, *(float(figure_G[group]) for figure_G in column.mean_and_deviation()))


def _has_label_skew(own: Cohort, rest: Cohort) -> bool:
    """Whether the classes have far other shares here than in the `rest`. False if their counts are withheld."""
    ours_C, theirs_C = (each.count_G[1:] / each.num_rows for each in (own, rest))
    return bool(np.abs(ours_C - theirs_C).sum() / 2 >= _MIN_LABEL_SKEW)


def _agree_within_classes(here: Numbers, there: Numbers, min_rows: int) -> bool:
    """Whether a column is alike in each class that has enough rows on both sides, of which there has to be one. Another
    unit would show there, too."""
    has_enough_G = np.minimum(here.count_G, there.count_G) >= max(min_rows, _MIN_CLASS_ROWS)
    groups = [
        group
        for group in range(1, len(has_enough_G))
        if has_enough_G[group] and np.isfinite(there.sum_G[group])
    ]
    return bool(groups) and not any(
        difference_of("", _moments_of(here, group), _moments_of(there, group), _REST) for group in groups
    )


def _categories_of(cohort: Cohort, name: str, min_rows: int) -> set[str]:
    return {level for level, count_G in cohort.categories[name].items() if count_G[0] >= min_rows} - {
        GAP,
        OTHER,
    }


def _has_half_of_the_categories(own: Cohort, cohort: Cohort, name: str) -> bool:
    """If all sites have, they fall into groups that each have a spelling, and no site is unlike all others."""
    if name not in own.categories:
        return False
    num_all = len(_categories_of(cohort, name, cohort.min_rows))
    has_two = len(_categories_of(own, name, cohort.min_rows)) >= 2
    return has_two and 2 * len(_categories_of(own, name, 1)) <= num_all <= _MAX_COMPARED_CATEGORIES


def _codes_of(own: Columns, name: str, min_rows: int) -> list[bool]:
    """For each of `_CODES`, whether these are the values of a column. Then whether it clearly has only 0 and 1, and whether
    it clearly has other values. Nothing is told that fewer than `min_rows` people stand behind."""
    if name in own.numbers:
        values_N = own.numbers[name]
    else:
        coded = own.categories[name]
        numbers = {str(code): float(code) for codes in _CODES for code in codes} | {GAP: np.nan}
        values_N = np.array([numbers.get(level, np.inf) for level in coded.names])[coded.index_N]
    known_N = values_N[~np.isnan(values_N)]
    values, is_other_N = tuple(np.unique(known_N)[: len(_CODES[-1]) + 1].tolist()), ~np.isin(values_N, (0, 1))
    is_other_N &= ~np.isnan(values_N)

    def has_enough(is_in_N: Array) -> bool:
        return own.people_in(is_in_N) >= min_rows

    is_told = values in _CODES and has_enough(values_N == values[0]) and has_enough(values_N == values[-1])
    return [
        *(is_told and values == codes for codes in _CODES),
        is_told and values == (0, 1) and len(known_N) >= _MIN_BINARY_ROWS,
        has_enough(is_other_N) and bool(is_other_N.sum() >= MIN_OTHER_SHARE * len(known_N)),
    ]


def _mixed_codes(num_sites_S: Array) -> str:
    """From the totals of `_codes_of`, as in `the codes 0 and 1 at 2 sites, but 1 and 2 at 1 site`; empty if they agree."""
    *counts, num_binary, num_other = num_sites_S.tolist()
    for size in sorted({*map(len, _CODES)}):
        used = [
            f"{codes[0]} {'and' if size == 2 else 'to'} {codes[-1]} at {counted(count, 'site')}"
            for codes, count in zip(_CODES, counts, strict=True)
            if count and len(codes) == size
        ]
        if len(used) > 1:
            return f"the codes {', but '.join(used)}"
    if num_binary and num_other:
        binary, other = counted(num_binary, "site"), counted(num_other, "site")
        return f"only the codes 0 and 1 at {binary}, but many other values at {other}"
    return ""
